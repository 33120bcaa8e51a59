"""A seed chooses the steps of a day. A step has one action, or two at once."""

import random

from operations.day import SET_UPS

ACTIONS = 10
MAX_COST_S = 100
"""A plan is chosen again if its estimated duration is longer."""

OTHERS = ("c2", "c3", "c4")
TARGETS = ("leader", "follower", *OTHERS)
# The weight, the estimated seconds, and the choices for each argument.
CHOICES = {
    "drain": (5, 2, ("c1", "c1", *OTHERS), ("node", "service")),
    "maintenance": (2, 1, ("c1", *OTHERS)),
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
ON_ONE_HOST |= {"kill", "cut_off", "restart_agents"}


def set_up_of(seed):
    return SET_UPS[seed % len(SET_UPS)]


def can_overlap(first, second):
    """Return whether a careful operator could start ``second`` during ``first``."""
    (outer, *a), (inner, *b) = first, second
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
            return b[0] in ("servers", "leader", "follower")
        return a != ["75%"] and inner in {"change_key", *ANYWHERE}
    # The first run has left hosts drained or broken.
    if outer in DEPLOYMENTS:
        return inner in ANYWHERE - {"switch_versions", "add_cache"}
    if outer in ON_ONE_HOST and inner in ON_ONE_HOST:
        hosts = {a[0], b[0]}
        if len(hosts) == 1:
            return (outer, inner) == ("drain", "maintenance")
        if inner == "restart_agents" and outer in ("kill", "cut_off"):
            return False
        servers = {"leader", "follower", "servers"}
        return "all" not in hosts and not hosts <= servers
    return True


def choose(generator, seed, preferred=()):
    names = [n for n in CHOICES if seed % 2 or n not in ROLLOUT_ACTIONS]
    weights = [CHOICES[name][0] * (4 if name in preferred else 1) for name in names]
    [name] = generator.choices(names, weights)
    return (name, *map(generator.choice, CHOICES[name][2:]))


def cost(steps):
    return sum(
        CHOICES[name][1] + sum(EXTRA_COST_S.get(word, 0) for word in arguments)
        for step in steps
        for name, *arguments in step
        if name in CHOICES
    )


def generate(seed):
    generator = random.Random(seed)
    while True:
        steps = []
        while sum(map(len, steps)) < ACTIONS:
            step = [first := choose(generator, seed)]
            if first[0] == "deploy" and generator.random() < 0.1:
                step.append(("deploy_again", first[1]))
            elif generator.random() < 0.8:
                # These actions depend the most on the state of the cluster.
                preferred = ("deploy", "change_key_badly", "restart_agents")
                choices = (choose(generator, seed, preferred) for _ in range(3))
                step += [c for c in choices if can_overlap(first, c)][:1]
            steps.append(step)
        if cost(steps) <= MAX_COST_S:
            return steps


def to_text(steps):
    return " ".join("+".join(map(":".join, step)) for step in steps)


def parse(text):
    return [[tuple(a.split(":")) for a in step.split("+")] for step in text.split()]
