"""A server with the records of ``named_records.py``, and requests about them."""

from __future__ import annotations

import asyncio
import re

from endpoints_fakes import Cluster
from named_records import enable_history, id_of, secret_of, writes
from random_writes import ROOT, RandomWrites

from pyconsul.endpoints.context import AclOptions, ConnectOptions
from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.routing import Response
from pyconsul.state.tables.declared import POLICIES, TOKENS
from pyconsul.types.acl import ACLPolicy

ID = id_of("mine")
ARGUMENTS = {
    **dict.fromkeys(("name", "node", "service", "datacenter"), "mine"),
    "id_or_name": "nearest",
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
