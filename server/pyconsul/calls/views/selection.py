"""Filter a service's instances by the arguments of a health query, such as tags."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable, Hashable, Mapping

from msgspec.structs import replace

from pyconsul.filter import compile_filter
from pyconsul.filter.schema import CHECK_SERVICE_NODE
from pyconsul.types.catalog_keys import node_key
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply, Row, ServiceSpecificRequest
from pyconsul.types.records import CheckServiceNode
from pyconsul_support.limits import Limit

InstanceKey = tuple[str, str, str]
Predicate = Callable[[CheckServiceNode], bool]

_NO_ARGUMENTS = ServiceSpecificRequest()

FILTER_COMPLEXITY_MAX = Limit(200, "view_filter_complexity")
"""Comparisons and pattern characters in a filter that a client agent evaluates itself;
queries with a larger filter go to a server.

Each change of a service is tested against all its filters without interruption.
"""
FILTER_MS_MAX = Limit(25, "view_filter_ms")
"""Milliseconds of CPU time that a client agent uses to apply a new filter to a service;
the query then goes to a server.

A server evaluates filters in time slices.
"""


def instance_key(instance: CheckServiceNode) -> InstanceKey:
    """Return the key that identifies an instance and sorts it as the servers do."""
    service_id = instance.service.id
    return node_key(instance.node.node), service_id.lower(), service_id


def is_selectable(args: ServiceSpecificRequest) -> bool:
    """Return whether a health query can be answered from the service's instances alone.

    The query may set only the supported arguments, such as tags and a filter
    expression. Any other argument needs a server. An example is ``source``, which sorts
    by RTT. An argument that is added to the request type later is unsupported by
    default.
    """
    return (
        replace(
            args,
            datacenter="",
            token="",
            min_query_index=0,
            max_query_time=0,
            allow_stale=False,
            max_stale_duration=0,
            known_permissions="",
            service_name="",
            peer_name="",
            connect=False,
            filter="",
            service_tags=None,
            tag_filter=False,
            node_meta_filters=None,
            passing_only=False,
        )
        == _NO_ARGUMENTS
    )


def selection_key(args: ServiceSpecificRequest) -> Hashable:
    """Return a value that is equal for queries that select the same instances."""
    return (
        args.passing_only,
        args.filter,
        tuple(args.service_tags or ()) if args.tag_filter else (),
        tuple(args.node_meta_filters.items()) if args.node_meta_filters else (),
    )


def _predicate(args: ServiceSpecificRequest) -> Predicate:
    tags = {tag.lower() for tag in args.service_tags or () if args.tag_filter}
    meta = (args.node_meta_filters or {}).items()
    passing_only = args.passing_only
    matches = compile_filter(args.filter, CHECK_SERVICE_NODE) if args.filter else None
    if matches and FILTER_COMPLEXITY_MAX.is_below(matches.complexity):
        raise ConsulError("the filter is too complex for a view")

    def selects(instance: CheckServiceNode) -> bool:
        if tags and not tags <= {tag.lower() for tag in instance.service.tags or ()}:
            return False
        if meta and not meta <= (instance.node.meta or {}).items():
            return False
        if passing_only and any(check.status != "passing" for check in instance.checks):
            return False
        return matches is None or matches(instance)

    return selects


def _with_deadline(selects: Predicate) -> Predicate:
    """Wrap a predicate so that it fails when it has used too much CPU time."""
    limit_s = FILTER_MS_MAX / 1000
    deadline, check_at = time.thread_time() + limit_s, time.perf_counter() + limit_s

    def selects_in_time(instance: CheckServiceNode) -> bool:
        # The CPU clock is slow to read, and cannot run faster than the other clock.
        if time.perf_counter() > check_at and time.thread_time() > deadline:
            FILTER_MS_MAX.reached()
            raise ConsulError("the filter is too slow for a view")
        return selects(instance)

    return selects_in_time


class Selection:
    """The sorted instances that match a query, updated one instance at a time.

    The constructor and ``update`` raise ``ConsulError`` for a filter that is
    invalid or too expensive. A server then answers the query.
    """

    __slots__ = ("_keys", "_rows", "_selects", "is_changed", "reply")

    def __init__(
        self, args: ServiceSpecificRequest, rows: Mapping[InstanceKey, Row]
    ) -> None:
        selects = self._selects = _predicate(args)
        if args.filter:
            selects = _with_deadline(selects)
        self._keys = sorted(key for key, row in rows.items() if selects(row.record))
        self._rows = [rows[key] for key in self._keys]
        self.reply: Reply | None = None
        """The latest reply, which also holds the encoded response."""
        self.is_changed = True
        """Whether the instances differ from those in ``reply``."""

    def __len__(self) -> int:
        return len(self._rows)

    def update(self, key: InstanceKey, row: Row | None) -> None:
        """Apply a change of one service instance to the results of this health query.

        ``key`` identifies the instance, and ``row`` is its new data, or ``None`` if it
        was deregistered. An instance that no longer matches the query is removed.
        """
        at = bisect_left(self._keys, key)
        was_selected = at < len(self._keys) and self._keys[at] == key
        if row is not None and self._selects(row.record):
            self._keys[at : at + was_selected] = (key,)
            self._rows[at : at + was_selected] = (row,)
        elif was_selected:
            del self._keys[at], self._rows[at]
        else:
            return
        self.is_changed = True

    def rows(self) -> list[Row]:
        """Return a copy of the instances, which later updates do not affect."""
        return self._rows.copy()
