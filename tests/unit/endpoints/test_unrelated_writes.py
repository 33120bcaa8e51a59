"""A write wakes only the queries whose result it can change, at any size of the state.

Each route that supports blocking holds a query about the records named ``mine``, while
records of another name are created, changed and deleted. ``test_read_indexes.py``
checks the opposite rule, that no query misses a change.
"""

from __future__ import annotations

import asyncio

import pytest
from endpoints_fakes import run
from named_records import deletions, writes
from named_site import TARGETS, Site
from whole_table_routes import AGENT_ROUTES, BETWEEN_QUERIES, WHOLE_TABLES

from generators.endpoints import endpoints


def blocking_requests():
    """Yield the method and target of each request, from the table of routes."""
    for endpoint in endpoints():
        if "blocking" in endpoint.shared and endpoint.path not in AGENT_ROUTES:
            for target in TARGETS.get(endpoint.path, [""]):
                prefix = "" if target.startswith("/") else endpoint.path
                yield endpoint.method, prefix + target


REQUESTS = [*blocking_requests()]


async def waking_tables(method, target):
    """Return the tables whose unrelated writes evaluate or answer a query."""
    site, found, query = Site(), set(), None
    first_index = await site.read_index(method, target)
    for table, command in (*writes("x", 1), *writes("x", 2), *deletions("x")):
        if query is None or query.done():
            query = await site.hold(
                method, target, await site.read_index(method, target)
            )
        before = site.evaluations
        site.apply(command)
        await asyncio.sleep(0.01)
        if site.evaluations > before or query.done():
            found.add(table)
    # A client has no open query while it handles a response.
    if not found and await site.hold(method, target, first_index) is None:
        found.add(BETWEEN_QUERIES)
    site.cluster.server.stop()
    return found


@pytest.mark.parametrize(("method", "target"), REQUESTS)
def test_an_unrelated_write_neither_evaluates_nor_answers_a_query(method, target):
    tables, _ = WHOLE_TABLES.get(target, ((), ""))
    found = run(lambda: waking_tables(method, target))
    assert found == set(tables)


def test_every_listed_route_exists_and_has_a_reason():
    assert WHOLE_TABLES.keys() <= {target for _, target in REQUESTS}
    assert all(reason for _, reason in WHOLE_TABLES.values())
    assert AGENT_ROUTES.keys() <= {endpoint.path for endpoint in endpoints()}
