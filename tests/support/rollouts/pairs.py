"""Run one history on two simulated fleets, of which only one has a ``rollout``."""

from __future__ import annotations

from collections import Counter
from itertools import groupby
from random import Random

from msgspec.structs import replace

from pyconsul_toolkit.rollout.rules import Rules, Step
from rollouts.fleet import Fleet
from rollouts.judge import Judge
from rollouts.tools import COUNTED, SEALED, VERSIONED, EnvconsulProcess, TemplateProcess

OUTAGE_S = 10
"""How much longer than without the rollout all hosts may be down."""
DELAYS_S = {10: 100, 60: 150}
"""By timeout, for how long after an event one host may be down while others serve."""
QUIET_S = 120


class OutageError(AssertionError):
    """Hosts are down that are healthy without the rollout."""


class AdoptionError(AssertionError):
    """An outage has left hosts on a failed change that they do not need."""


class NoJudge(Judge):
    """Checks nothing, because these histories make hosts run changes early."""

    def _ignore(self, *_):
        pass

    began = accepted = started_early = each_second = ledger_written = _ignore


class World:
    """A fleet, and what happens to it. No event depends on the state of a host."""

    def __init__(self, seed, *, has_rollout, **given):
        random = self.random = Random(seed)
        bake_s = given.pop("bake_s", random.choice([15, 3600, 3600]))
        steps = (Step(1, bake_s=bake_s), Step(50, True, bake_s))[: 2 - seed % 5 // 2]
        # A wait for the default timeout cannot hide within ``OUTAGE_S``.
        timeout_s = given.pop("timeout_s", random.choice([*DELAYS_S]))
        self.delay_s = DELAYS_S[timeout_s]
        limit = given.pop("limit", random.randint(1, 2))
        rules = Rules(limit=limit, steps=steps, timeout_s=timeout_s, stable_s=2)
        rules = replace(rules, has_probe=bool(steps))
        rules = replace(rules, starts_early=given.pop("starts_early", True))
        self.secret = random.choice([VERSIONED, VERSIONED, COUNTED])
        options = {
            "has_history": random.random() < 0.5,
            "has_caches": random.choice([True, True, SEALED, False]),
            "tools": [(EnvconsulProcess, TemplateProcess)[seed % 2]],
            "secrets": (self.secret,),
            "restart_s": (1, 1),
            "keys": {"app/SITE0": "on", "port/SITE0": "80", "app/NEED0": "set"},
        }
        size = given.pop("size", 3)
        self.fleet = Fleet(
            size, rules, seed, has_rollout=has_rollout, judge=NoJudge, **options | given
        )
        self.fleet.fleet_probe = lambda: "errors" * bool(self._with_errors())
        self.live = [*self.fleet.hosts]
        self.need, self.site = "NEED0", "SITE0"
        self.mode, self.password = "good 0", "0"
        for host in self.live:
            host.needs = self.need
        self.events, self.health = [], []
        self.errors = set()
        """The values whose errors only the fleet-wide probe sees."""
        self.misled = set()
        """The seconds in which the session of a killed host had yet to expire."""

    def play(self, events):
        """Perform each named event, and let each number of seconds pass."""
        for event in events:
            if isinstance(event, str):
                self.events.append((self.fleet.now, event))
                getattr(self, event)()
            else:
                self.fleet.run(event, self._observe)
        return self

    def settle(self):
        self.events.pop()  # The delay still counts from the last real event.
        self.play([self.delay_s + 20])

    def _observe(self):
        names = {host.name for host in self.live if host.is_healthy}
        self.health.append((len(self.events), names))
        running = {host.core.session for host in self.live if host.core}
        if any(r.is_healthy for s, r in self.fleet.records.items() if s not in running):
            self.misled.add(len(self.health) - 1)

    def _with_errors(self):
        return {h.name for h in self.live if h.running and h.runs_any(self.errors)}

    def _new(self, word):
        return f"{word}{len(self.events)}"

    def _break(self, value):
        self.random.choice([self.fleet.broken, self.fleet.crashing]).add(value)
        for host in self.live:
            if host.running and host.cannot_run:
                host.crash_child()

    # The events

    def good_key(self):
        self.mode = self._new("good")
        self.fleet.put(self.mode)

    def bad_key(self):
        self._break(value := self._new("wrong"))
        self.fleet.put(value)

    def undo(self):
        self.fleet.put(self.mode)

    def database_moves(self):
        self._break(self.mode)
        self.play([self.random.choice([0, 15]), "good_key"])

    def database_outage(self):
        for is_sick, seconds in ((True, self.random.choice([8, 30])), (False, 0)):
            for host in self.live:
                host.is_sick = is_sick
            self.play([seconds])

    def outage_after_failure(self):
        """Let the database fail after the fleet-wide probe has failed a change."""
        fleet = self.fleet
        self.errors.add(value := self._new("errors"))
        fleet.put(value)
        self.play([20])
        is_protected = not self._with_errors() and fleet.overview.halt
        is_protected = is_protected and all(host.is_healthy for host in self.live)
        self.play(["database_outage", self.delay_s])
        if is_protected and (names := self._with_errors()):
            raise AdoptionError(sorted(names), self.events)

    def rotation(self):
        old, self.password = self.password, self._new("password")
        self.fleet.put_secret(self.secret, self.password)
        self.play([self.random.choice([0, 30])])
        self._break(old)

    def sudden_rotation(self):
        """Revoke the password before the new one is written."""
        self._break(self.password)
        self.play([self.random.choice([0, 2, 20])])
        self.password = self._new("password")
        self.fleet.put_secret(self.secret, self.password)

    def mistyped_rotation(self):
        self._break(self.password)
        self._break(typo := self._new("typo"))
        self.fleet.put_secret(self.secret, typo)
        self.play([self.random.choice([5, 20])])
        self.password = self._new("password")
        self.fleet.put_secret(self.secret, self.password)

    def key_with_secret(self):
        """Write a user and its password, neither of which works without the other."""
        self.fleet.put(user := self._new("user"), "extra")
        self.password = self._new("password")
        self.fleet.logins[user] = self.password
        self.play([self.random.choice([0, 25])])
        self.fleet.put_secret(self.secret, self.password)

    def added_key(self):
        self.need = self._new("NEED")
        self.fleet.put("set", f"app/{self.need}")

    def renamed_key(self):
        self.fleet.put(None, f"app/{self.need}")
        self.added_key()

    def nested_key(self):
        old, self.site = self.site, self._new("SITE")
        for folder in ("port", "app"):
            self.fleet.put("on", f"{folder}/{self.site}")
            self.fleet.put(None, f"{folder}/{old}")

    def deploy(self):
        """Replace every instance by a build that needs the newest key."""
        old, random = [*self.live], self.random
        exits, is_graceful = random.random() < 0.6, random.random() < 0.7
        batches = random.choice([[old], [[host] for host in old]])
        for batch in batches:
            for _ in batch:
                self.live.append(new := self.fleet.add())
                new.needs, new.exits_without = self.need, exits
            self.play([10])
            for host in batch:
                self.live.remove(host)
                host.is_retired = True
                host.stop(is_graceful=is_graceful)

    def reboot(self):
        host = self.random.choice(self.live)
        host.stop(is_graceful=self.random.random() < 0.5, back_in=2)


def random_events(seed):
    random = Random(f"events {seed}")
    singles = "good_key bad_key undo database_moves database_outage rotation deploy"
    stories = [[name] for name in (*singles.split(), "key_with_secret", "reboot")]
    stories += [[key, "deploy"] for key in ("added_key", "renamed_key", "nested_key")]
    during_bake = "database_outage", "rotation", "sudden_rotation", "mistyped_rotation"
    stories += [["good_key", name] for name in during_bake]
    stories += [["bad_key", "database_outage"], ["sudden_rotation"]]
    stories += [["outage_after_failure"]]
    events = []
    for story in random.choices(stories, k=5):
        for name in story:
            events += name, random.choice([1, 8, 25])
        events.append(random.choice([0, 0, QUIET_S]))
    return events


def compare(seed, events, **options):
    """Return the fleet with the rollout; raise OutageError if that has done harm."""
    without, world = (
        World(seed, has_rollout=has_rollout, **options).play([*events, "settle"])
        for has_rollout in (False, True)
    )
    seconds = [
        (count, expected, found)
        for (count, expected), (_, found) in zip(
            without.health, world.health, strict=True
        )
    ]
    for is_up, period in groupby(enumerate(seconds), key=lambda s: bool(s[1][2])):
        extra = [
            n for at, (n, expected, _) in period if expected and at not in world.misled
        ]
        if not is_up and len(extra) > OUTAGE_S:
            problem = f"no host is healthy for {len(extra)} s more"
            raise OutageError(problem, world.events[: extra[-1]])
    lost = Counter(
        (count, name) for count, expected, found in seconds for name in expected - found
    )
    if down := [each for each, seconds in lost.items() if seconds > world.delay_s]:
        raise OutageError(down, world.events[: down[0][0]])
    return world.fleet
