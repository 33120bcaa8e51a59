"""Decide which alerts exist, without I/O.

A *subject* is what an alert is about, such as one service. Its ID is ``KIND/NAME``. A
source observes the ``Condition`` of its subjects, and a ``Tracker`` turns the
conditions that last into alerts.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

LISTED_CHECKS = 10
CRITICAL = "critical"
RESOLVED = "resolved"
ENDED_MAX = 10_000
RESUME_GAP_MAX_S = 600.0
"""After a longer time without a sender, a failure is probably a new one."""


class Kind(NamedTuple):
    """How the alerts of one kind are worded."""

    alertname: str
    label: str
    """The Alertmanager label that holds the subject's name."""
    firing: str
    recovered: str


_FIRING = "{kind} {name} is {status} ({details})"
_RECOVERED = "{kind} {name} has no failing checks"
KINDS = {
    "service": Kind("ConsulServiceFailing", "service", _FIRING, _RECOVERED),
    "node": Kind("ConsulNodeFailing", "node", _FIRING, _RECOVERED),
    "rollout": Kind(
        "ConsulRolloutHalted",
        "prefix",
        "rollout {name} has failed: {details}",
        "rollout {name} has recovered",
    ),
    "cluster": Kind(
        "ConsulClusterUnavailable",
        "instance",
        "the cluster is unavailable to {name}: {details}",
        "the cluster is available to {name} again",
    ),
}


class Failure(msgspec.Struct, frozen=True):
    """A failing check of an alert."""

    node: str
    service_id: str
    check_id: str
    status: str
    output: str


class Condition(msgspec.Struct, frozen=True, kw_only=True):
    """What is wrong with one subject now."""

    checks: tuple[Failure, ...] = ()
    problem: str = ""
    """A critical problem of the whole subject, such as ``no instances``."""
    passing: frozenset[tuple[str, str]] = frozenset()
    """The instances without failing checks, as ``(node, service ID)``."""


class Alert(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one subject."""

    kind: str
    name: str
    status: str
    """``warning``, ``critical`` or ``resolved``."""
    previous_status: str = ""
    """The status that the receiver last got, or ``""`` for a new alert."""
    summary: str = ""
    since: int = 0
    """The Unix time at which the failure was first seen."""
    checks: tuple[Failure, ...] = ()
    fingerprint: str = ""
    """Changes with the set of failing checks, but not with their output."""

    @property
    def id(self) -> str:
        """The kind and name, which identify the subject."""
        return f"{self.kind}/{self.name}"


class Pending(msgspec.Struct, frozen=True, array_like=True):
    """A failure that has not yet lasted long enough to be reported."""

    since: float
    """The Unix time at which the failure was first seen."""
    passing: str
    """A digest of the passing instances, which changes in a rolling deployment."""


def worst(statuses: Iterable[str]) -> str:
    """Return the most severe of some failing statuses."""
    return CRITICAL if CRITICAL in statuses else "warning"


def recovery_of(id: str) -> Alert:
    """Return the alert that reports the recovery of a subject."""
    kind, _, name = id.partition("/")
    summary = KINDS[kind].recovered.format(kind=kind, name=name)
    return Alert(kind=kind, name=name, status=RESOLVED, summary=summary)


_Key = tuple[str, str, str]
_PROBLEM: _Key = ("", "", "")
"""The key under which a condition's ``problem`` is timed like a check."""
_DOWN: _Key = ("", "", "down")
"""The key under which the time without any passing instance is counted."""
_HEALTHY = Condition()


def _digest(keys: Iterable[tuple[str, ...]]) -> str:
    return hashlib.sha256(msgspec.json.encode(sorted(keys))).hexdigest()[:12]


class _Subject:
    """The timers of one subject. They count only while its condition is known."""

    def __init__(self, id: str) -> None:
        self._kind, _, self._name = id.partition("/")
        self.alert: Alert | None = None
        self.is_reported = False
        self.is_known = False
        self._condition = _HEALTHY
        self._observed: dict[_Key, Failure] = {}
        self._confirmed: dict[_Key, Failure] = {}
        self._changing: dict[_Key, float] = {}
        """For how long each key has been in only one of the two dictionaries."""
        self._failing_s = 0.0
        self._healthy_s = 0.0
        self._since = 0
        self._has_news = False
        self._excess_s: dict[_Key, float] = {}
        """For how much longer each key has recently failed than it has passed."""
        self._counted: set[_Key] = set()
        """The keys whose excess is growing."""
        self.is_critical = False
        self.failed_at = 0.0
        """The Unix time at which a failure was last observed."""
        self.pending: Pending | None = None
        self.inherited: Pending | None = None
        """What an earlier process saw, until the next observation."""

    @property
    def is_resting(self) -> bool:
        """Whether it is healthy, and is tracked only in case it soon fails again."""
        is_open = self._observed or self.is_reported or self.inherited
        return bool(self._excess_s) and not is_open

    def observe(self, condition: Condition) -> None:
        self.is_known = True
        if condition == self._condition:
            return
        observed = {(c.node, c.service_id, c.check_id): c for c in condition.checks}
        if condition.problem:
            observed[_PROBLEM] = Failure(*_PROBLEM, CRITICAL, condition.problem)
        # The instances of a rolling deployment also fail one after another, but unlike
        # those of a crash loop, they then pass.
        if not observed or not condition.passing <= self._condition.passing:
            self._failing_s = 0.0
        self._counted, self.pending = set(observed), None
        if observed:
            self._healthy_s = 0.0
            if not condition.passing:
                self._counted.add(_DOWN)
        self._condition, self._observed, self._has_news = condition, observed, True
        self._changing = {
            key: self._changing.get(key, 0.0)
            for key in observed.keys() ^ self._confirmed.keys()
        }
        for key in observed.keys() & self._confirmed.keys():
            # A check that alternates between the statuses must not alert each time.
            status = worst((self._confirmed[key].status, observed[key].status))
            self._confirmed[key] = replace(observed[key], status=status)

    def interrupt(self) -> None:
        """Pause the timers of failures, and restart those of recoveries."""
        self.is_known, self._healthy_s = False, 0.0
        for key in self._changing.keys() & self._confirmed.keys():
            self._changing[key] = 0.0

    def elapse(self, seconds: float) -> None:
        if self._observed:
            self._failing_s += seconds
        else:
            self._healthy_s += seconds
        for key in self._changing:
            self._changing[key] += seconds
        for key in self._counted | self._excess_s.keys():
            change = seconds if key in self._counted else -seconds
            if (excess := self._excess_s.pop(key, 0.0) + change) > 0:
                self._excess_s[key] = excess

    def decide(self, duration: float, wall: float) -> bool:
        """Update ``alert``; return whether the subject must still be tracked."""
        inherited, self.inherited = self.inherited, None
        if self._observed:
            self._since, self.failed_at = self._since or int(wall), wall
            self._date_failure(inherited, duration, wall)
        elif not self.is_reported:
            return bool(self._excess_s)
        elif self._healthy_s >= duration:
            return False
        for key in [key for key, age in self._changing.items() if age >= duration]:
            del self._changing[key]
            if self._confirmed.pop(key, None) is None:
                self._confirmed[key] = self._observed[key]
            self._has_news = True
        # Twice the duration, so that two brief failures in a row are not a crash loop.
        is_lasting = bool(self._observed) and (
            self._failing_s >= duration
            or any(self._excess_s.get(key, 0) >= 2 * duration for key in self._counted)
        )
        if self._has_news and (self._confirmed or is_lasting):
            self.alert, self.is_reported, self._has_news = self._alert(), True, False
            self.is_critical = self.alert.status == CRITICAL
        return True

    def _date_failure(
        self, inherited: Pending | None, duration: float, wall: float
    ) -> None:
        """Set ``pending``, and continue the timers of an earlier process."""
        if self.pending is None:
            since = round(wall - self._failing_s, 1)
            self.pending = Pending(since, _digest(self._condition.passing))
        if inherited is None or inherited.passing != self.pending.passing:
            return
        age = wall - inherited.since
        if self._failing_s < age <= duration + RESUME_GAP_MAX_S:
            self.pending, self._failing_s = inherited, age
            self._since = int(inherited.since)
            self._changing |= dict.fromkeys(
                self._observed.keys() - self._confirmed, age
            )

    def _alert(self) -> Alert:
        # In a crash loop, no check lives long enough to be confirmed.
        failures = self._confirmed or self._observed
        statuses = [failure.status for failure in failures.values()]
        if self.alert is not None and not self._confirmed:
            statuses.append(self.alert.status)
        checks = [failures[key] for key in sorted(failures) if key != _PROBLEM]
        is_service = self._kind == "service"
        names = [*dict.fromkeys(c.node if is_service else c.check_id for c in checks)]
        more = f" and {len(names) - 3} more" if names[3:] else ""
        details = [", ".join(names[:3]) + more] if names else []
        if _PROBLEM in failures:
            details.append(failures[_PROBLEM].output)
        kind, name, status = self._kind, self._name, worst(statuses)
        keys = [(kind, name, *key) for key in self._confirmed]
        checks.sort(key=lambda check: check.status != CRITICAL)
        return Alert(
            kind=kind,
            name=name,
            status=status,
            summary=KINDS[kind].firing.format(
                kind=kind, name=name, status=status, details="; ".join(details)
            ),
            since=self._since,
            checks=tuple(checks[:LISTED_CHECKS]),
            fingerprint=_digest(keys),
        )


class Tracker:
    """Confirms a failure or a recovery once it has lasted ``duration`` seconds.

    A subject is firing, recovered or undecided. Only an observation makes it recovered.
    """

    def __init__(self, duration: float) -> None:
        self.alerts: dict[str, Alert] = {}
        """The firing alerts by ID. They remain while their subjects are unknown."""
        self.ended: dict[str, tuple[Alert, float]] = {}
        """The last alert of each recovered subject, and when it last failed."""
        self._duration = duration
        self._subjects: dict[str, _Subject] = {}
        self._observed_at: float | None = None

    @property
    def open(self) -> Collection[str]:
        """The IDs of the subjects that are firing or undecided."""
        return [id for id, subject in self._subjects.items() if not subject.is_resting]

    @property
    def pending(self) -> dict[str, Pending]:
        """The failures that a later process needs to ``resume``."""
        return {
            id: pending
            for id, subject in self._subjects.items()
            if not subject.is_reported
            and (pending := subject.inherited or subject.pending)
        }

    def observe(
        self, conditions: Mapping[str, Condition | None], now: float, wall: float
    ) -> None:
        """Record the current conditions; call this regularly, even without a change.

        A subject that is not listed is healthy, and ``None`` means unknown. ``now`` is
        monotonic time, and ``wall`` is Unix time.
        """
        elapsed = 0.0 if self._observed_at is None else now - self._observed_at
        self._observed_at = now
        for id in conditions:
            self._track(id)
        for id, subject in list(self._subjects.items()):
            condition = conditions.get(id, _HEALTHY)
            if condition is None:
                subject.interrupt()
                continue
            if subject.is_known:
                subject.elapse(elapsed)
            subject.observe(condition)
            if not subject.decide(self._duration, wall):
                del self._subjects[id]
                if alert := self.alerts.pop(id, None):
                    self._end(alert, subject.failed_at)
            elif subject.alert is not None:
                self.alerts[id] = subject.alert

    def interrupt(self) -> None:
        """Record that the conditions of all subjects are unknown."""
        self._observed_at = None
        for subject in self._subjects.values():
            subject.interrupt()

    def adopt(self, id: str, status: str = CRITICAL) -> None:
        """Track a subject that an earlier sender reported, until it recovers."""
        subject = self._track(id)
        subject.is_reported = True
        if subject.alert is None:
            subject.is_critical |= status == CRITICAL

    def resume(self, id: str, pending: Pending) -> None:
        """Count a failure from when an earlier process saw it, if it continues."""
        self._track(id).inherited = pending

    def is_critical(self, id: str) -> bool:
        """Return whether a subject has a critical alert."""
        return id in self._subjects and self._subjects[id].is_critical

    def is_recovered(self, id: str) -> bool:
        """Return whether a subject is known to be healthy."""
        return self._observed_at is not None and id not in self._subjects

    def _end(self, alert: Alert, failed_at: float) -> None:
        self.ended.pop(alert.id, None)
        self.ended[alert.id] = replace(alert, checks=()), failed_at
        if len(self.ended) > ENDED_MAX:
            del self.ended[next(iter(self.ended))]

    def _track(self, id: str) -> _Subject:
        if id not in self._subjects:
            self._subjects[id] = _Subject(id)
        return self._subjects[id]
