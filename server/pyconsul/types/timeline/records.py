"""Records of the change history, the health timeline and the servers' charts.

Times are Unix nanoseconds.
"""

from __future__ import annotations

import msgspec

from pyconsul.types.durations import SECOND
from pyconsul.types.messages import QueryOptions
from pyconsul.types.records import Record

FLAP_INTERVAL = 600 * SECOND
"""The longest time between two status changes of a flapping check."""
FLAP_CHANGES_MIN = 3
"""The fewest status changes that count as flapping.

One failure and its recovery are only two changes. The first result of a new check
does not count, and neither does the step from a first warning to critical.
"""

KINDS = {
    "health": ("check",),
    "deployments": ("service", "node", "override"),
    "kv": ("key", "lock"),
    "elections": ("leader",),
}
"""The categories of the history, with the ``Change.kind`` values of each."""

LEVELS = "cfdwmup-"
"""The health of a service or instance in one slot of a timeline, worst first."""
DOWN, FLAPPING, DEGRADED, WARNING, MAINTENANCE, UNKNOWN, PASSING, ABSENT = LEVELS


class Change(Record, frozen=True, kw_only=True):
    """One entry in a server's history of cluster changes.

    - ``kind`` says what changed: ``check``, ``service``, ``node``, ``override``,
      ``key``, ``lock`` or ``leader``.
    - ``state`` is a check's new status, or says what happened: ``registered``,
      ``updated``, ``removed``, ``written``, ``deleted``, ``taken``, ``released`` or
      ``elected``.
    - ``after`` is how long the previous state lasted, or 0 if that is unknown.
    - ``index`` is the Raft index of the change, or the term of an election.
    """

    at: int = 0
    kind: str = ""
    state: str = ""
    name: str = ""
    node: str = ""
    service: str = ""
    after: int = 0
    check_id: str = msgspec.field(name="CheckID", default="")
    index: int = 0
    previous: str = ""
    """The earlier status of a check, or the earlier version of an instance."""
    version: str = ""
    """The ``version`` metadata of an instance."""
    count: int = 1
    """The number of changes that the entry combines, from ``first_at`` to ``at``."""
    first_at: int = 0
    run: int = 0
    """The number of the check's status changes in quick succession so far."""
    is_prefix: bool = False
    """Whether the entry combines the writes of many keys that start with ``name``."""
    is_implied: bool = False
    """Whether another entry implies this one, which only the health timeline needs.

    Examples are the first status of a check and the instances of a removed node.
    """


class Changes(Record, frozen=True, kw_only=True):
    """Reply of ``Internal.Changes``: a server's most recent changes, newest first.

    ``started`` is the time since which the history is complete. ``since`` maps
    ``NODE/CHECK`` to the time at which that health check last changed its status. A
    check that is not listed has not changed since ``started``.
    """

    started: int = 0
    since: dict[str, int] = msgspec.field(default_factory=dict[str, int])
    changes: list[Change] = msgspec.field(default_factory=list[Change])


class Gap(Record, frozen=True, kw_only=True):
    """A period for which a server has no history; ``end`` is 0 while it lasts.

    ``reason`` is ``start``, ``restart``, ``lag``, ``snapshot`` or ``limit``. A gap with
    a ``category`` lacks only the changes of that category.
    """

    start: int = 0
    end: int = 0
    reason: str = ""
    category: str = ""
    first_index: int = 0
    last_index: int = 0


class HistoryOptions(QueryOptions, frozen=True, kw_only=True):
    """The options common to the reads of the history."""

    shows_overrides: bool = False
    """Whether the caller supports that kind; older agents show it as an election."""


class ChangesRequest(HistoryOptions, frozen=True, kw_only=True):
    """Request for ``Internal.Changes``.

    With one of the fields that start with ``only``, the reply can omit everything else.
    """

    only_checks: list[str] | None = None
    """The ``NODE/CHECK`` paths that are needed in ``since``."""
    only_keys: list[str] | None = None
    """The keys whose last writes are needed, in addition to the oldest such write."""


class TimelineRequest(HistoryOptions, frozen=True, kw_only=True):
    """Request for the changes from ``since`` to just before ``until``, unless it is 0.

    ``limit`` is the most changes to list. With ``slots``, the period is divided into
    that many equal parts, and the reply has the health and the marks of each.
    """

    since: int = 0
    until: int = 0
    service: str = ""
    category: str = ""
    limit: int = 0
    slots: int = 0
    ago: int = 0
    """A duration before the server's present time, which replaces ``since``."""
    wants_now: bool = False
    """Whether to set ``Timeline.now``, whose changes do not raise the index."""
    shows_maintenance: bool = False
    """Whether the caller can draw ``MAINTENANCE``; older agents get ``DOWN``."""


class Lane(Record, frozen=True, kw_only=True):
    """The health of a service or an instance over time."""

    name: str = ""
    node: str = ""
    levels: str = ""
    """The worst of ``LEVELS`` in each slot."""
    level: str = ""
    """The current level."""
    changed_at: int = 0
    """The time at which the current level began, or 0 if it is unknown."""
    flapped_at: int = 0
    """The time of the last status change of a flapping check, or 0."""
    deployments: list[int] = msgspec.field(default_factory=list[int])
    """The slots in which an instance was registered, updated or removed."""


class Timeline(Record, frozen=True, kw_only=True):
    """Reply of ``Internal.Timeline``."""

    changes: list[Change] = msgspec.field(default_factory=list[Change])
    """The changes, newest first."""
    next_until: int = 0
    """The ``until`` of the request for the older changes, or 0 if there are none."""
    gaps: list[Gap] = msgspec.field(default_factory=list[Gap])
    total: Lane | None = None
    """The health of the requested service, or the worst health of any service."""
    lanes: list[Lane] = msgspec.field(default_factory=list[Lane])
    """The service's instances, or the services that had a problem, worst first."""
    omitted_lanes: int = 0
    marks: dict[str, list[int]] = msgspec.field(default_factory=dict[str, list[int]])
    """The number of changes in each slot, for each category except ``health``."""
    now: int = 0
    """The present time on the clock of all these times, or 0 if it is unknown."""


class HistoryCopyRequest(QueryOptions, frozen=True, kw_only=True):
    """A server's request for a peer's history, and the peer's request to confirm it."""

    server_id: str = msgspec.field(name="ServerID", default="")
    nonce: str = ""


class HistoryCopy(Record, frozen=True, kw_only=True):
    """A server's whole history, in the format of ``timeline/archive.py``."""

    pieces: list[bytes] = msgspec.field(default_factory=list[bytes])


class ChartsRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for the servers' metrics in ``slots`` equal parts of a period."""

    since: int = 0
    until: int = 0
    slots: int = 0
    is_local: bool = False
    """Whether the receiving server reports only its own metrics."""


class ServerCharts(Record, frozen=True, kw_only=True):
    """The mean of a server's metrics in each slot, or -1 if there was no sample."""

    node: str = ""
    error: str = ""
    requests_per_s: list[float] = msgspec.field(default_factory=list[float])
    commit_ms: list[float] = msgspec.field(default_factory=list[float])
    memory_bytes: list[float] = msgspec.field(default_factory=list[float])
