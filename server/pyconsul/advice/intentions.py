"""Propose intentions from declared upstreams and observed connections."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from pyconsul.advice.uses import CONNECTION, MESH_LOOKUP, Subject, Table, format_day
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.types.advice import IntentionAdvice
from pyconsul.types.intentions import WILDCARD

SERVICE_WRITE = "service:write"
"""The recorded permission that shows which service a proxy's token belongs to."""
Pair = tuple[str, str]


def propose_intentions(
    declared: Iterable[Pair], subjects: Iterable[Subject], today: int, window: int
) -> SlicedWork[list[IntentionAdvice]]:
    """Propose an ``allow`` intention for each pair of services that communicate.

    The pairs come from two sources. ``declared`` holds the upstreams that proxies
    declare. ``subjects`` holds token usage records, which show the connections that
    were authorized in the last ``window`` days. A service discovery query alone does
    not add a pair, because any token that may read a service can look it up.

    The list ends with a ``deny`` intention. If there are no pairs, it is empty.
    """
    authorized: dict[Pair, int] = {}
    lookups: dict[str, list[tuple[int, Table]]] = defaultdict(list)
    for subject in subjects:
        tables = subject.tables
        for name, use in tables.get(CONNECTION, Table()).names.items():
            if use.days_until(today, window):
                source, _, destination = name.partition("/")
                pair = source, destination
                authorized[pair] = max(authorized.get(pair, 0), use.last_day)
        for name, use in tables.get(MESH_LOOKUP, Table()).names.items():
            if use.days_until(today, window) and SERVICE_WRITE in tables:
                lookups[name].append((use.last_day, tables[SERVICE_WRITE]))
        yield
    declared = set(declared)
    advice: list[IntentionAdvice] = []
    for pair in sorted({*declared, *authorized}):
        source, destination = pair
        days = [
            day
            for day, writes in lookups[destination]
            if source in writes.names or writes.find_fold(source)
        ]
        evidence = {
            "authorized": pair in authorized,
            "declared": pair in declared,
            "looked up": bool(days),
        }
        last_day = max([authorized.get(pair, 0), *days])
        advice.append(
            IntentionAdvice(
                source_name=source,
                destination_name=destination,
                evidence=[name for name, holds in evidence.items() if holds],
                marks=[] if last_day else ["unused"],
                last_seen=format_day(last_day) if last_day else "",
            )
        )
        yield
    if advice:
        advice.append(
            IntentionAdvice(
                source_name=WILDCARD, destination_name=WILDCARD, action="deny"
            )
        )
    return advice
