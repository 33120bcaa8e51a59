"""Derive the health of services and instances over time from the change history.

The history has only changes. The status of a check at any time follows from its
changes, or from the catalog if it has none.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from operator import itemgetter

import msgspec

from pyconsul.lib.timeslice import SlicedWork, for_each
from pyconsul.state.tables.catalog import Catalog
from pyconsul.types.catalog_keys import node_key, service_key
from pyconsul.types.durations import SECOND
from pyconsul.types.records import HealthCheck, is_maintenance
from pyconsul.types.timeline.records import (
    ABSENT,
    DEGRADED,
    DOWN,
    FLAP_CHANGES_MIN,
    FLAPPING,
    LEVELS,
    MAINTENANCE,
    PASSING,
    UNKNOWN,
    WARNING,
    Change,
    Gap,
    Lane,
)

LANES_MAX = 10
STARTUP = 60 * SECOND
"""A new check is critical until it first runs, which is not a failure for this long."""
_END = 1 << 63
_NO_CHANGE = Change()
_SIDECAR = "connect-proxy"
_PROBLEMS = frozenset((DOWN, FLAPPING, DEGRADED, WARNING, MAINTENANCE))

Span = tuple[int, int, str]
"""The start, the end and the level of a period."""
Step = tuple[int, str]
"""The time at which a level begins."""
Place = tuple[str, str]
"""A node's key and the lowercase ID of an instance, or ``""`` for the node itself."""


class Slots(msgspec.Struct, frozen=True):
    """A period that is divided into equal parts."""

    since: int
    until: int
    count: int

    def of(self, at: int) -> int:
        """Return the slot of a time, or the nearest slot."""
        slot = (at - self.since) * self.count // (self.until - self.since)
        return min(max(slot, 0), self.count - 1)

    def has(self, at: int) -> bool:
        """Return whether a time is in the period."""
        return self.since <= at < self.until


class _Instance(msgspec.Struct):
    name: str
    node: str
    is_registered: bool = False
    changes: list[Change] = msgspec.field(default_factory=list[Change])


class Health:
    """The health history of the checks and instances that one token can read.

    ``can_read`` takes the name of a node, and that of a service or ``""``. Create the
    object together with the copy of the history, because checks change between slices.
    """

    def __init__(
        self,
        catalog: Catalog,
        gaps: Sequence[Gap],
        can_read: Callable[[str, str], bool],
        *,
        shows_maintenance: bool = False,
    ) -> None:
        self._shows_maintenance = shows_maintenance
        self._catalog = catalog
        ended = (gap for gap in gaps if gap.end and gap.category in ("", "health"))
        self._gaps = sorted(ended, key=lambda gap: gap.end)
        self._can_read = can_read
        self._failing: list[HealthCheck] = [
            row.record
            for rows in catalog.check_index.by_status.values()
            for row in rows.values()
        ]
        drained = {key[0] for key in catalog.check_index.drained}
        keys = sorted(drained.union(catalog.overrides.nodes))
        for node in filter(None, map(catalog.nodes.get, keys)):
            self._failing += (row.record for row in node.drains())
        self._spans: dict[Place, list[Span]] = defaultdict(list)
        self._flapped_at: dict[Place, int] = {}
        self._deployed: dict[str, list[Change]] = defaultdict(list)
        self._affected: dict[str, str] = {}
        """The names of the services that a failing check might affect, by their key."""

    def load(
        self, checks: Sequence[Change], deployments: Sequence[Change]
    ) -> SlicedWork[None]:
        """Read the catalog and the readable changes, which are sorted oldest first."""
        by_check: dict[tuple[str, str], list[Change]] = defaultdict(list)
        yield from for_each(
            checks, lambda c: by_check[c.node.lower(), c.check_id.lower()].append(c)
        )
        statuses: dict[tuple[str, str], str] = {}

        def add_failing(check: HealthCheck) -> None:
            key = check.node.lower(), check.check_id.lower()
            statuses[key] = check.status
            if key not in by_check and self._can_read(check.node, check.service_name):
                place = self._place(check.node, check.service_id, check.service_name)
                spans = self._between(0, _END, "", check.status)
                self._add_spans(place, check.check_id, spans)

        yield from for_each(self._failing, add_failing)
        for key, changes in by_check.items():
            self._add_changed_check(changes, statuses.get(key, "passing"))
            yield

        def add_deployment(change: Change) -> None:
            if change.kind == "service":
                self._deployed[service_key(change.service)].append(change)
                if (node_key(change.node), "") in self._spans:
                    self._affect(change.service)

        yield from for_each(deployments, add_deployment)
        keys = [node_key(node) for node, service_id in self._spans if not service_id]
        yield from for_each(
            (
                instance.svc
                for node in filter(None, map(self._catalog.nodes.get, keys))
                for instance in list(node.instances.values())
            ),
            lambda service: service.kind == _SIDECAR or self._affect(service.service),
        )

    def _affect(self, service: str) -> None:
        self._affected.setdefault(service_key(service), service)

    def _place(self, node: str, service_id: str, service: str) -> Place:
        """Return the place that a check affects; a sidecar affects its instance."""
        key = node_key(node)
        if not service:
            return key, ""
        owner = self._catalog.get_service(key, service_id)
        if owner is not None and owner.kind == _SIDECAR:
            proxied = owner.proxy_config.destination_service_id
            instance = self._catalog.get_service(key, proxied)
            if instance is not None and owner.is_proxy_for(instance.service):
                service_id, service = instance.id, instance.service
        self._affect(service)
        return key, service_id.lower()

    def _add_changed_check(self, changes: list[Change], current: str) -> None:
        last = changes[-1]
        place = self._place(last.node, last.name, last.service)
        can_flap = not self._is_maintenance(last.check_id)
        spans = self._between(last.at, _END, last.state, current)
        is_flapping = False
        for change, earlier in pairwise([*reversed(changes), _NO_CHANGE]):
            if can_flap and change.run >= FLAP_CHANGES_MIN and not is_flapping:
                is_flapping = True
                self._flapped_at[place] = max(self._flapped_at.get(place, 0), change.at)
            is_flapping = is_flapping and change.run > 1
            is_starting = (
                earlier.is_implied
                and change.state == "passing"
                and change.at - earlier.at <= STARTUP
            )
            if is_flapping:
                start = earlier.at or change.first_at or change.at - change.after
                is_adjacent = spans and spans[-1][::2] == (change.at, FLAPPING)
                end = spans.pop()[1] if is_adjacent else change.at
                spans.append((start, end, FLAPPING))
            elif not is_starting:
                spans += self._between(
                    earlier.at, change.at, earlier.state, change.previous
                )
        self._add_spans(place, last.check_id, spans)

    def _is_maintenance(self, check_id: str) -> bool:
        return self._shows_maintenance and is_maintenance(check_id)

    def _add_spans(self, place: Place, check_id: str, spans: list[Span]) -> None:
        if self._is_maintenance(check_id):
            spans = [(*span[:2], span[2].replace(DOWN, MAINTENANCE)) for span in spans]
        self._spans[place] += spans

    def _between(self, start: int, end: int, first: str, last: str) -> list[Span]:
        """Return the failures in a period for which a check has no recorded change.

        The status was ``first`` at the start, or ``""`` if that is unknown, and
        ``last`` at the end. It can have changed during a gap.
        """
        level = _level(last)
        if first != last:
            for gap in reversed(self._gaps):
                if start <= gap.end <= end:
                    earlier = _level(first) if first else level and UNKNOWN
                    spans = (start, gap.end, earlier), (gap.end, end, level)
                    return [span for span in spans if span[2]]
        return [(start, end, level)] if level else []

    def instances(self, service: str) -> dict[Place, _Instance]:
        """Return the current and the former instances of a service."""
        instances: dict[Place, _Instance] = {}
        key = service_key(service)
        group = self._catalog.groups.get(key)
        for member in group.members.values() if group else ():
            node = member.node_entry.node.node
            if self._can_read(node, member.svc.service):
                place = node_key(node), member.svc.id.lower()
                instances[place] = _Instance(member.svc.id, node, True)
        for change in self._deployed.get(key, ()):
            place = node_key(change.node), change.name.lower()
            instance = instances.setdefault(place, _Instance(change.name, change.node))
            instance.changes.append(change)
        return instances

    def service_lanes(self, slots: Slots) -> SlicedWork[tuple[Lane, list[Lane]]]:
        """Return the worst health of any service, and the services with problems."""
        lanes: list[Lane] = []
        for name in self._affected.values():
            lane, _ = yield from self.instance_lanes(name, slots, is_detailed=False)
            if _PROBLEMS.intersection(lane.levels):
                lanes.append(lane)
            yield
        worst = ""
        for levels in zip(
            PASSING * slots.count, *{lane.levels for lane in lanes}, strict=True
        ):
            worst += next(filter(set(levels).__contains__, LEVELS))
            yield
        level = min((lane.level for lane in lanes), key=LEVELS.index, default=PASSING)
        total = Lane(levels=worst, level=_worse(level, PASSING))
        return total, sorted(lanes, key=_urgency)

    def instance_lanes(
        self, service: str, slots: Slots, *, is_detailed: bool = True
    ) -> SlicedWork[tuple[Lane, list[Lane]]]:
        """Return the health of a service and, if ``is_detailed``, of its instances."""
        lanes: list[Lane] = []
        histories: list[list[Step]] = []
        deployments: set[int] = set()
        flapped_at = 0
        for place, instance in self.instances(service).items():
            places = place, (place[0], "")
            spans = [span for at in places for span in self._spans.get(at, ())]
            steps = _instance_steps([*_lifetime(instance), *spans])
            histories.append(steps)
            deployed = {slots.of(c.at) for c in instance.changes if slots.has(c.at)}
            deployments |= deployed
            flapped = max(self._flapped_at.get(at, 0) for at in places)
            flapped_at = max(flapped_at, flapped if instance.is_registered else 0)
            if is_detailed:
                lane = self._lane(
                    instance.name, instance.node, steps, slots, flapped, deployed
                )
                if lane.levels.strip(ABSENT):
                    lanes.append(lane)
            yield
        steps = yield from _service_steps(histories)
        total = self._lane(service, "", steps, slots, flapped_at, deployments)
        return total, sorted(lanes, key=_urgency)

    def _lane(
        self,
        name: str,
        node: str,
        steps: Sequence[Step],
        slots: Slots,
        flapped_at: int,
        deployments: Iterable[int],
    ) -> Lane:
        levels = [ABSENT] * slots.count
        ends = [at for at, _ in steps[1:]]
        for (start, level), end in zip(steps, [*ends, _END], strict=True):
            if end > slots.since and start < slots.until:
                first, last = slots.of(start), slots.of(end - 1)
                levels[first] = _worse(levels[first], level)
                levels[first + 1 : last + 1] = level * (last - first)
        changed_at, level = steps[-1]
        is_guess = any(gap.end == changed_at for gap in self._gaps)
        return Lane(
            name=name,
            node=node,
            levels="".join(levels),
            level=level,
            changed_at=0 if is_guess else changed_at,
            flapped_at=flapped_at,
            deployments=sorted(deployments),
        )


def _level(status: str) -> str:
    """Return the level of a check's status, or ``""`` if it is not a failure."""
    if status in ("passing", "removed", ""):
        return ""
    return WARNING if status == "warning" else DOWN


def _worse(first: str, second: str) -> str:
    return first if LEVELS.index(first) <= LEVELS.index(second) else second


def _urgency(lane: Lane) -> tuple[int, bool, int, str, str]:
    """Sort current outages first, and then by the most recent problem."""
    last_problem = max(lane.levels.rfind(level) for level in _PROBLEMS)
    is_flapping = FLAPPING in lane.levels[-2:]
    level = _worse(lane.level, FLAPPING if is_flapping else PASSING)
    is_removed = lane.level == ABSENT and last_problem < 0
    return LEVELS.index(level), is_removed, -last_problem, lane.name, lane.node


def _lifetime(instance: _Instance) -> Iterator[Span]:
    """Yield the periods in which an instance was registered."""
    start = 0
    for change in instance.changes:
        if change.state != "registered":
            yield start, change.at, PASSING
        start = change.at
    if instance.is_registered:
        yield start, _END, PASSING


def _add_step(steps: list[Step], at: int, level: str) -> None:
    if steps[-1][0] == at:
        steps.pop()
    if not steps or steps[-1][1] != level:
        steps.append((at, level))


def _instance_steps(spans: Sequence[Span]) -> list[Step]:
    """Return the worst level at each time; ``PASSING`` spans are the lifetime."""
    edges = [(start, 1, level) for start, _, level in spans]
    edges += [(end, -1, level) for _, end, level in spans if end < _END]
    edges.sort(key=itemgetter(0))
    counts: dict[str, int] = dict.fromkeys(LEVELS, 0)
    steps = [(0, ABSENT)]
    for at, change, level in edges:
        counts[level] += change
        is_registered = counts[PASSING] > 0
        worst = next(filter(counts.get, counts)) if is_registered else ABSENT
        if is_registered and counts[MAINTENANCE] > 0:
            worst = MAINTENANCE
        _add_step(steps, at, worst)
    return steps


def _service_steps(histories: Sequence[list[Step]]) -> SlicedWork[list[Step]]:
    """Return a service's level at each time, from the levels of its instances."""
    if len(histories) == 1:
        return histories[0]
    edges = [
        (at, number, level)
        for number, steps in enumerate(histories)
        for at, level in steps
    ]
    edges.sort(key=itemgetter(0))
    current = [ABSENT] * len(histories)
    counts = dict.fromkeys(LEVELS, 0) | {ABSENT: len(histories)}
    steps = [(0, ABSENT)]

    def apply(edge: tuple[int, int, str]) -> None:
        at, number, level = edge
        counts[current[number]] -= 1
        counts[level] += 1
        current[number] = level
        worst = next(filter(counts.get, counts))
        unavailable = counts[DOWN] + counts[MAINTENANCE] + counts[ABSENT]
        if worst == DOWN and unavailable < len(current):
            worst = FLAPPING if counts[FLAPPING] else DEGRADED
        _add_step(steps, at, worst)

    yield from for_each(edges, apply)
    return steps
