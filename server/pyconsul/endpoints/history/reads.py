"""``Internal.Changes`` and ``Internal.Timeline``: the history, filtered by ACL."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain, islice

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import Level
from pyconsul.endpoints.context import Context
from pyconsul.lib.timeslice import LazyValue, SlicedWork, for_each, mapped, run_to_end
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.catalog import Catalog
from pyconsul.timeline.change_log import size_of
from pyconsul.timeline.history import BY_TIME
from pyconsul.timeline.lanes import LANES_MAX, Health, Slots
from pyconsul.types.catalog_keys import LOCAL, node_key, service_key
from pyconsul.types.errors import BadRequestError
from pyconsul.types.records import is_maintenance
from pyconsul.types.timeline.records import (
    KINDS,
    Change,
    Changes,
    ChangesRequest,
    Gap,
    HistoryOptions,
    Timeline,
    TimelineRequest,
)
from pyconsul_client.override_names import DRAIN_CHECK_PREFIX, NODE_DRAIN_CHECK
from pyconsul_support.limits import Limit

PAGE_BYTES = Limit(512 << 10, "history_page_bytes")
"""Estimated size of the changes in one timeline response; the response has a cursor for
the older changes.
"""
SLOTS_MAX = Limit(288, "history_slots")
"""Parts into which a timeline or chart divides its period; the request is rejected."""
_SMALL = 500
"""A timeline of up to this many changes and nodes is computed in one step."""


def changes(server: Context, args: ChangesRequest, authz: Authorizer) -> Read:
    """``Internal.Changes``: return the readable recent changes, newest first."""
    history = server.history
    can_read = _change_filter(server, authz)
    if args.only_checks is None and args.only_keys is None:
        recent = [change for change in history.recent() if _is_listed(args, change)]
        since = history.since
    else:
        recent = _last_writes(history.last_writes, args.only_keys or (), can_read)
        paths = filter(history.since.__contains__, args.only_checks or ())
        since = {path: history.since[path] for path in paths}
    if not authz.allows_all:
        recent = [_redacted(authz, change) for change in recent if can_read(change)]
        since = {
            path: at
            for path, at in since.items()
            if _can_read_path(server, authz, path)
        }
    value = Changes(started=history.started, since=since, changes=recent)
    return Read(value, history.index, (history.cell,))


def _last_writes(
    writes: Mapping[str, Change],
    keys: Sequence[str],
    can_read: Callable[[Change], bool],
) -> list[Change]:
    """Return the last writes of some keys and the oldest readable write."""
    oldest = islice(filter(can_read, writes.values()), 1 if keys else 0)
    wanted = {*keys, *(change.name for change in oldest)}
    return sorted(filter(None, map(writes.get, wanted)), key=BY_TIME, reverse=True)


def _is_listed(args: HistoryOptions, change: Change) -> bool:
    return not change.is_implied and (args.shows_overrides or change.kind != "override")


def timeline(server: Context, args: TimelineRequest, authz: Authorizer) -> Read:
    """``Internal.Timeline``: return the readable changes and health of a period."""
    if args.category and args.category not in KINDS:
        raise BadRequestError(f"Invalid category: use one of {', '.join(KINDS)}")
    now = server.history.now()
    if args.ago > 0:
        args = replace(args, since=max(now - args.ago, 0))
    slots = slots_of(args.since, args.until, args.slots) if args.slots else None
    history, catalog = server.history, server.state.catalog(LOCAL)
    # Each UI page asks only for the time, which needs no changes.
    is_listed = args.limit or slots is not None
    logs = {name: history.changes(name) if is_listed else [] for name in KINDS}
    gaps, health = history.missing(), None
    if slots is not None:
        health = Health(
            catalog,
            gaps,
            partial(_can_read_instance, authz),
            shows_maintenance=args.shows_maintenance,
        )
    can_read = _change_filter(server, authz)
    work = mapped(
        _timeline(logs, gaps, catalog, args, slots, health, authz, can_read),
        lambda result: replace(result, now=now if args.wants_now else 0),
    )
    is_small = sum(map(len, logs.values())) + len(catalog.nodes) <= _SMALL
    value = run_to_end(work) if is_small else LazyValue(work)
    read = catalog.table_read(value, "nodes", "services", "checks")
    read.index = max(read.index, history.index)
    read.cells += (history.cell,)
    # The filter of a large history runs after the reply's metadata is built.
    read.filtered = not is_small and any(
        authz.decide_prefix(resource, "").level < needed
        for resource, needed in (
            ("key", _key_level(server)),
            ("node", Level.READ),
            ("service", Level.READ),
        )
    )
    # The same HTTP request, such as "?since=1h", means another period each time.
    read.cacheable = False
    return read


def slots_of(since: int, until: int, count: int) -> Slots:
    """Return the slots of a request; raises ``BadRequestError``."""
    if count < 1 or SLOTS_MAX.is_below(count):
        raise BadRequestError(f"Invalid slots: use 1 to {SLOTS_MAX}")
    if not 0 <= since < until:
        raise BadRequestError("Invalid period: since must be before until")
    return Slots(since, until, count)


def _timeline(
    logs: dict[str, list[Change]],
    gaps: list[Gap],
    catalog: Catalog,
    args: TimelineRequest,
    slots: Slots | None,
    health: Health | None,
    authz: Authorizer,
    can_read: Callable[[Change], bool],
) -> SlicedWork[Timeline]:
    if args.service:
        key = service_key(args.service)
        own = yield from _select(
            logs["deployments"], lambda c: c.service.lower() == key and can_read(c)
        )
        is_related = _related_to(args.service, catalog, own, authz)
        for name in ("health", "deployments"):
            logs[name] = yield from _select(logs[name], is_related)
    if not authz.allows_all:
        for name, log in logs.items():
            logs[name] = yield from _select(log, can_read)
    until = args.until or 1 << 63
    shown: dict[str, list[Change]] = {}
    for name, log in logs.items():
        shown[name] = yield from _select(
            log,
            lambda change: args.since <= change.at < until and _is_listed(args, change),
        )
    listed = [shown[args.category]] if args.category else shown.values()
    page, next_until = _page(list(chain(*listed)) if args.limit else [], args.limit)
    result = Timeline(
        changes=[_redacted(authz, change) for change in page],
        next_until=next_until,
        gaps=[
            replace(gap, first_index=0, last_index=0)
            for gap in gaps
            if gap.start < until and (not gap.end or gap.end > args.since)
        ],
    )
    if slots is None or health is None:
        return result
    marks: dict[str, list[int]] = {}
    for name in ("deployments", "kv", "elections"):
        marks[name] = yield from _count(shown[name], slots)
    yield from health.load(logs["health"], logs["deployments"])
    total, lanes = yield from (
        health.instance_lanes(args.service, slots)
        if args.service
        else health.service_lanes(slots)
    )
    return replace(
        result,
        total=total,
        lanes=lanes[:LANES_MAX],
        omitted_lanes=len(lanes[LANES_MAX:]),
        marks=marks,
    )


def _select(
    changes: Sequence[Change], predicate: Callable[[Change], bool]
) -> SlicedWork[list[Change]]:
    selected: list[Change] = []
    for at in range(0, len(changes), 256):
        selected += filter(predicate, changes[at : at + 256])
        yield
    return selected


def _count(changes: Sequence[Change], slots: Slots) -> SlicedWork[list[int]]:
    counts = [0] * slots.count

    def add(change: Change) -> None:
        counts[slots.of(change.at)] += change.count

    yield from for_each(changes, add)
    return counts


def _page(changes: list[Change], limit: int) -> tuple[list[Change], int]:
    """Return the newest changes, and the ``until`` of the next page or 0."""
    changes.sort(key=BY_TIME, reverse=True)
    size = 0
    for count, change in enumerate(changes):
        size += size_of(change)
        if count and (count >= limit or PAGE_BYTES.is_below(size)):
            return changes[:count], changes[count - 1].at
    return changes, 0


def _related_to(
    service: str, catalog: Catalog, deployments: Sequence[Change], authz: Authorizer
) -> Callable[[Change], bool]:
    """Return a test for the changes of a service, its sidecars and its nodes.

    ``deployments`` has the service's own changes, which name its former nodes.
    """
    key = service_key(service)
    nodes = {change.node.lower() for change in deployments}
    names = {str(key)}
    for groups in (catalog.groups, catalog.connect):
        for member in groups[key].members.values() if key in groups else ():
            if _can_read_instance(
                authz, member.node_entry.node.node, member.svc.service
            ):
                nodes.add(member.node_entry.key)
                names.add(member.svc.service.lower())

    def is_related(change: Change) -> bool:
        if change.service:
            return change.service.lower() in names
        return (change.node or change.name).lower() in nodes

    return is_related


def _can_read_path(server: Context, authz: Authorizer, path: str) -> bool:
    """Return whether the check ``NODE/ID`` exists and the token may read it."""
    node, _, check_id = path.partition("/")
    check = server.state.get_check(node_key(node), check_id)
    entry = server.state.catalog(LOCAL).nodes.get(node_key(node))
    if check is None and entry and is_maintenance(check_id):
        service_id = check_id.removeprefix(DRAIN_CHECK_PREFIX)
        owner = entry if check_id == NODE_DRAIN_CHECK else entry.instance(service_id)
        drain = owner.shown_drain() if owner else None
        check = drain.record if drain else None
    return check is not None and _can_read_instance(
        authz, check.node, check.service_name
    )


def _redacted(authz: Authorizer, change: Change) -> Change:
    """Hide the name of a lock's holder or a new leader if the token cannot read it."""
    if (change.kind == "lock" and not authz.session_read(change.node)) or (
        change.kind == "leader" and not authz.node_read(change.node)
    ):
        return replace(change, node="")
    return change


def _key_level(server: Context) -> Level:
    """Return the access that a token needs to learn the name of a key."""
    return Level.LIST if server.options.acl.key_list_policy else Level.READ


def _change_filter(server: Context, authz: Authorizer) -> Callable[[Change], bool]:
    return partial(_can_read, authz, _key_level(server))


def _can_read(authz: Authorizer, key_level: Level, change: Change) -> bool:
    if change.is_prefix:
        return authz.decide_prefix("key", change.name).level >= key_level
    if change.kind in ("key", "lock"):
        is_allowed = authz.key_list if key_level is Level.LIST else authz.key_read
        return is_allowed(change.name)
    if change.kind == "leader":
        return True
    if change.kind == "override" and not change.node:
        return authz.service_read(change.service)
    if change.kind == "node":
        return authz.node_read(change.name)
    return _can_read_instance(authz, change.node, change.service)


def _can_read_instance(authz: Authorizer, node: str, service: str) -> bool:
    return authz.node_read(node) and (not service or authz.service_read(service))


HANDLERS = {"Internal.Changes": changes, "Internal.Timeline": timeline}
