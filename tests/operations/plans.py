"""A seed chooses the steps of a day. A step has one action, or two at once."""

import itertools
import random
from typing import NamedTuple

from operations.host import CLIENTS

ACTIONS = 10
MAX_COST_S = 100
"""A plan is chosen again if its estimated duration is longer."""
REMOTE_COST_S = 25

OTHERS = ("c2", "c3", "c4")
TARGETS = ("leader", "follower", *OTHERS)
SCALING = ("joins-early", "joins-late", "leaves-early", "leaves-late")
PHASES = ("before", "waiting", "drain", "command", "checks", "finished")
DEPARTURES = list(itertools.product(("leaves", "dies"), PHASES, ("skip", "default")))
# The weight, the estimated seconds, and the choices for each argument.
CHOICES = {
    "drain": (5, 2, ("c1", "c1", *OTHERS), ("node", "service")),
    "maintenance": (2, 1, ("c1", *OTHERS)),
    "patch": (2, 3, ("c1", "c1", *OTHERS)),
    "restart_agents": (8, 6, ("servers", "servers", "all", "leader", "c1", *OTHERS)),
    "power_off": (4, 16, OTHERS, ("drained", "maintenance")),
    "add_host": (1, 10),
    "replace_host": (1, 7, OTHERS),
    "fill_disk": (2, 12, OTHERS),
    "kill": (3, 15, TARGETS),
    "cut_off": (5, 22, TARGETS, ("survives", "fails")),
    "switch_versions": (2, 2),
    "weight_canary": (1, 2),
    "deploy": (5, 15, ("25%", "50%", "50%", "75%", "75%")),
    "deploy_and_scale": (6, 20, SCALING),
    "deploy_badly": (8, 18, ("broken", "fragile"), ("repeat", "repair")),
    "interrupt_deploy": (3, 20, ("ctrl-c", "hangup")),
    "change_key": (3, 20),
    "change_key_badly": (6, 18, ("crash", "errors"), ("revert", "fix", "urgent")),
    "change_timeout": (1, 2, ("good", "bad")),
    "add_cache": (2, 4),
}
EXTRA_COST_S = {"servers": 14, "all": 30, "25%": 10, "fragile": 12}
ROLLOUT_ACTIONS = {"change_key", "change_key_badly"}
ANYWHERE = {"switch_versions", "weight_canary", "change_timeout", "add_cache"}
DEPLOYMENTS = {"deploy", "deploy_badly", "interrupt_deploy"}
ON_ONE_HOST = {"drain", "maintenance", "power_off", "replace_host", "fill_disk"}
ON_ONE_HOST |= {"kill", "cut_off", "restart_agents", "patch"}
SERVER_TARGETS = {"leader", "follower", "servers"}


class SetUp(NamedTuple):
    app: str
    fleet: int
    link: str | None
    """The link to the second datacenter, if there is one."""

    def __str__(self):
        return ", ".join(filter(None, (self.app, f"{self.fleet} hosts", self.link)))


def set_up_of(seed):
    return SetUp(
        app=("plain", "envconsul", "plain", "template")[seed % 4],
        fleet=(4, 3, 2, 3, 2)[seed % 5],
        link=None if seed % 3 else ("regions", "overseas")[seed // 12 % 2],
    )


def hosts_taken(action, set_up):
    """Return how many instances of ``web`` an action takes out of service at once."""
    name, *arguments = action
    if name in ON_ONE_HOST:
        return int(arguments[0] not in SERVER_TARGETS)
    if name in DEPLOYMENTS:
        percent = int(arguments[0][:-1]) if name == "deploy" else 50
        return max(set_up.fleet * percent // 100, 1)
    return int(
        name in ROLLOUT_ACTIONS or (name, set_up.app) == ("add_cache", "template")
    )


def spares_an_instance(first, second, set_up):
    """Return whether an instance remains, or the second action has a rule for that."""
    if hosts_taken(first, set_up) + hosts_taken(second, set_up) < set_up.fleet:
        return True
    # Different tools share no lock, and no rule protects a service's only instance.
    if first[0] in ("deploy", "change_key", "replace_host"):
        return False
    return second[0] in {"patch", "change_key", *DEPLOYMENTS}


def can_overlap(first, second, set_up):
    """Return whether a careful operator could start ``second`` during ``first``."""
    (outer, *a), (inner, *b) = first, second
    if "deploy_and_scale" in (outer, inner):
        return outer in ("change_timeout", "change_key_badly", "weight_canary")
    if not spares_an_instance(first, second, set_up):
        return False
    # A new host has no cache of the other datacenter's key.
    if outer == "cut_link":
        return inner not in ("add_host", "replace_host")
    if outer == inner or {outer, inner} <= DEPLOYMENTS:
        return False
    if {outer, inner} <= ROLLOUT_ACTIONS:
        return False
    # These commands still run, so the second action must leave their hosts alone.
    if outer == "restart_agents":
        with_servers = {"drain", "maintenance", "deploy", "change_key", *ANYWHERE}
        return a == ["servers"] and inner in with_servers
    if outer in ("deploy", "change_key"):
        if inner in ("restart_agents", "kill"):
            return b[0] in SERVER_TARGETS
        return inner in {"change_key", *ANYWHERE}
    # The first run has left hosts drained or broken.
    if outer in DEPLOYMENTS:
        if inner in ("restart_agents", "kill"):
            return b[0] in SERVER_TARGETS
        return inner in ("patch", "change_key", "change_timeout", "weight_canary")
    if outer in ON_ONE_HOST and inner in ON_ONE_HOST:
        hosts = {a[0], b[0]}
        if len(hosts) == 1:
            return (outer, inner) == ("drain", "maintenance")
        if inner == "restart_agents" and outer in ("kill", "cut_off"):
            return False
        return "all" not in hosts and not hosts <= SERVER_TARGETS
    return True


def choose(generator, set_up, preferred=()):
    names = [n for n in CHOICES if set_up.app != "plain" or n not in ROLLOUT_ACTIONS]
    weights = [CHOICES[name][0] * (4 if name in preferred else 1) for name in names]
    [name] = generator.choices(names, weights)
    missing = CLIENTS[set_up.fleet :]
    choices = ([c for c in each if c not in missing] for each in CHOICES[name][2:])
    return (name, *map(generator.choice, choices))


def cost(steps):
    return sum(
        CHOICES[name][1] + sum(EXTRA_COST_S.get(word, 0) for word in arguments)
        for step in steps
        for name, *arguments in step
        if name in CHOICES
    )


def step_with(first, generator, set_up):
    if first[0] == "deploy" and generator.random() < 0.1:
        return [first, ("deploy_again", first[1])]
    if generator.random() < 0.2:
        return [first]
    # These actions depend the most on the state of the cluster.
    preferred = ("deploy", "patch", "restart_agents", *ROLLOUT_ACTIONS)
    choices = (choose(generator, set_up, preferred) for _ in range(3))
    return [first, *[c for c in choices if can_overlap(first, c, set_up)][:1]]


def with_restart(step, generator, set_up):
    """Add a restart in place, mostly to the steps that run commands on the hosts."""
    names = {name for name, *_ in step}
    is_long = bool(names & {*DEPLOYMENTS, *ROLLOUT_ACTIONS})
    # That loop stops the same agents at moments that the restart cannot know.
    stops_clients = any(
        action[0] == "restart_agents" and action[1] not in SERVER_TARGETS
        for action in step
    )
    if stops_clients or generator.random() > (0.8 if is_long else 0.25):
        return step
    which = generator.choice([*CLIENTS[: set_up.fleet], *["all"] * 2 * is_long])
    return [
        *step,
        ("restart_in_place", which, str(generator.randrange(1 + 6 * is_long))),
    ]


def generate(seed):
    generator, set_up = random.Random(seed), set_up_of(seed)
    while True:
        steps = []
        if set_up.link:
            choices = ("short", "long"), ("runs", "restarts")
            cut = ("cut_link", *map(generator.choice, choices))
            steps = [[("deploy_remotely",)], step_with(cut, generator, set_up)]
        while sum(map(len, steps)) < ACTIONS:
            steps.append(step_with(choose(generator, set_up), generator, set_up))
        if cost(steps) <= MAX_COST_S - REMOTE_COST_S * bool(set_up.link):
            generator.shuffle(steps)
            steps = [with_restart(step, generator, set_up) for step in steps]
            return [*departure_steps(seed), *steps, *crash_steps(seed)]


def departure_steps(seed):
    """Give every third seed a departure, so that seeds 1 to 70 have each kind once."""
    if seed % 3 != 1:
        return []
    steps = [[("deploy_and_depart", *DEPARTURES[seed // 3 % len(DEPARTURES)])]]
    return steps + [[("deploy_at_once",)]] * (seed % 9 == 1)


def crash_steps(seed):
    return [[("deploy_and_crash",)]] * (seed % 3 == 2)


def to_text(steps):
    return " ".join("+".join(map(":".join, step)) for step in steps)


def parse(text):
    return [[tuple(a.split(":")) for a in step.split("+")] for step in text.split()]
