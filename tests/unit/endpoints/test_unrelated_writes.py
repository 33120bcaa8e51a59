"""A write wakes only the queries whose result it can change, at any size of the state.

Each route that supports blocking holds a query about the records named ``mine``, while
records of another name are created, changed and deleted. ``test_read_indexes.py``
checks the opposite rule, that no query misses a change.
"""

from __future__ import annotations

import asyncio
import re

import pytest
from call_counter import CallCounter
from endpoints_fakes import Cluster, run
from named_records import deletions, enable_history, id_of, secret_of, writes
from random_writes import ROOT, RandomWrites
from whole_table_routes import AGENT_ROUTES, BETWEEN_QUERIES, WHOLE_TABLES

from generators.endpoints import endpoints
from pyconsul.endpoints.context import AclOptions, ConnectOptions
from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.routing import Response
from pyconsul.state.tables.declared import POLICIES, TOKENS
from pyconsul.types.acl import ACLPolicy

OTHERS = 40
ID = id_of("mine")
ARGUMENTS = {
    **dict.fromkeys(("name", "node", "service", "datacenter"), "mine"),
    **dict.fromkeys(("id", "accessor_id"), ID),
    "secret": secret_of("mine"),
    "gateway": "mine-exit",
    "kind": "service-defaults",
    "key": "mine/key",
    "state": "critical",
}
NOT_PASSING = "filter=Status!%3Dpassing"
TARGETS = {
    "/v1/acl/explain": ["?resource=key&segment=a&access=read"],
    "/v1/catalog/node/{node}": ["", f"/v1/catalog/node/{ID}", "/v1/catalog/node/no"],
    "/v1/connect/ca/trust-bundles": ["?service=mine"],
    "/v1/connect/intentions/exact": ["?source=mine-caller&destination=mine"],
    "/v1/connect/intentions/match": [
        "?by=destination&name=mine",
        "?by=source&name=mine-caller",
    ],
    "/v1/health/state/{state}": [
        "",
        "?node-meta=a:b",
        "/v1/health/state/warning",
        "/v1/health/state/passing",
        "/v1/health/state/any",
        f"/v1/health/state/any?{NOT_PASSING}",
    ],
    "/v1/internal/ui/exported-services": ["?peer=mine"],
    "/v1/internal/ui/service-topology/{service}": ["?kind="],
    "/v1/internal/ui/timeline": ["?since=1h"],
    "/v1/kv/{key}": ["", "/v1/kv/mine/?recurse", "/v1/kv/mine/?keys"],
    "/v1/kv-history/diff/{key}": ["?from=2100-01-01T00:00:00Z"],
    "/v1/kv-history/entries/{key}": ["?at=2100-01-01T00:00:00Z"],
    "/v1/kv-history/point/{key}": ["?at=2100-01-01T00:00:00Z"],
}
"""The query strings or whole targets of a route, unless its path is sufficient."""


def blocking_requests():
    """Yield the method and target of each request, from the table of routes."""
    for endpoint in endpoints():
        if "blocking" in endpoint.shared and endpoint.path not in AGENT_ROUTES:
            for target in TARGETS.get(endpoint.path, [""]):
                prefix = "" if target.startswith("/") else endpoint.path
                yield endpoint.method, prefix + target


REQUESTS = [*blocking_requests()]


class Site:
    """A server with the records named ``mine``, which counts its evaluations."""

    def __init__(self):
        self.cluster = Cluster(
            acl=AclOptions(enabled=True, default_allow=False),
            connect=ConnectOptions(enabled=True),
        )
        server = self.cluster.server
        server.history.on_leader_change(server.address, 0, 1)
        options = HttpOptions(node_name="n1", datacenter="dc1", acl_enabled=True)
        self.app = HttpApp(server, build_routes(options, ui_path="/ui/"), options)
        self.evaluations, evaluate = 0, server.evaluate

        def counted(*args, **options):
            self.evaluations += 1
            return evaluate(*args, **options)

        server.evaluate = counted
        other = RandomWrites(0, self.cluster.state)
        management, anonymous = "00000000-0000-0000-0000-000000000001", "anonymous"
        self.apply(other.write(POLICIES, ACLPolicy(id=management, name="management")))
        self.apply(other.write(TOKENS, other.token(ROOT, [management], [])))
        self.apply(other.write(TOKENS, other.token(anonymous, [], [])))
        self.apply(other.ca("set-roots-config"))
        self.apply(enable_history())
        self.fill("mine")

    def apply(self, command):
        log = self.cluster.log
        log.index = log.applied_index = log.index + 1
        result = self.cluster.state.apply(log.index, command)
        assert not isinstance(result, Exception), command

    def fill(self, name):
        for _, command in writes(name, 1):
            self.apply(command)

    def send(self, method, target, index=0):
        url = target.format_map(ARGUMENTS)
        if index:
            url += f"{'&' if '?' in url else '?'}index={index}"
        headers = {b"x-consul-token": ROOT.encode()}
        request = self.app.open(method, url.encode(), headers, "127.0.0.1")
        request.body = b"{}"
        return self.app.handle(request)

    async def read_index(self, method, target):
        response = self.send(method, target)
        response = response if isinstance(response, Response) else await response
        assert response.status == 200, response.body
        return int(re.findall(rb"X-Consul-Index: (\d+)", response.headers)[0])

    async def hold(self, method, target, index):
        """Return a waiting query, or ``None`` if it has returned immediately."""
        query = self.send(method, target, index)
        await asyncio.sleep(0.01)
        return None if isinstance(query, Response) or query.done() else query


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


def test_a_read_costs_the_same_beside_many_unrelated_records():
    async def calls(site, method, target):
        await site.read_index(method, target)  # This fills the caches of rows.
        with CallCounter() as counter:
            await site.read_index(method, target)
        return counter.count

    async def scenario():
        small, large = Site(), Site()
        for number in range(OTHERS):
            large.fill(f"other-{number}")
        growth = {
            target: await calls(large, method, target)
            - await calls(small, method, target)
            for method, target in REQUESTS
            if target not in WHOLE_TABLES
        }
        for site in (small, large):
            site.cluster.server.stop()
        return {target: more for target, more in growth.items() if more >= OTHERS}

    assert run(scenario) == {}


def test_every_listed_route_exists_and_has_a_reason():
    assert WHOLE_TABLES.keys() <= {target for _, target in REQUESTS}
    assert all(reason for _, reason in WHOLE_TABLES.values())
    assert AGENT_ROUTES.keys() <= {endpoint.path for endpoint in endpoints()}
