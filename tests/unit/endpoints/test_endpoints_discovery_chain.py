"""Chains over ``DiscoveryChain.Get`` and HTTP, and writes that would break them."""

from __future__ import annotations

import json

import pytest
from endpoints_fakes import Cluster, run, settle, waits
from entry_writes import write

from pyconsul.endpoints.context import ConnectOptions
from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.routing import Response
from pyconsul.mesh.chain_records import DiscoveryChainRequest
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import ConsulError

ON = ConnectOptions(enabled=True)


def test_who_waits_for_a_chain_hears_of_its_own_entries_alone():
    async def main() -> None:
        cluster = Cluster(connect=ON)
        await write(cluster, "service-defaults", "api", Protocol="http")
        first = await cluster.ask(
            "DiscoveryChain.Get", DiscoveryChainRequest(name="api")
        )
        wait = DiscoveryChainRequest(
            name="api", min_query_index=first.index, max_query_time=10**10
        )
        waiting = waits(cluster.call("DiscoveryChain.Get", wait))
        await write(cluster, "service-defaults", "other", Protocol="http")
        await settle()
        assert not waiting.done()
        split = {"Weight": 100, "Service": "other"}
        await write(cluster, "service-splitter", "api", Splits=[split])
        chain = (await waiting).value.chain
        assert chain.start_node == "splitter:api.default"

    run(main)


def test_http_names_the_entries_that_decided_in_a_header():
    async def main() -> None:
        cluster = Cluster(connect=ON)
        await write(cluster, "service-resolver", "old web", Redirect={"Service": "web"})
        app = HttpApp(cluster.server, build_routes(HttpOptions()), HttpOptions())
        path = b"/v1/discovery-chain/old%20web"
        answer = app.handle(app.open("GET", path, {}, "127.0.0.1"))
        assert isinstance(answer, Response)
        assert b"X-Consul-Config-Entries: service-resolver/old%20web\r\n" in (
            answer.headers
        )
        assert json.loads(answer.body)["Chain"]["StartNode"].startswith("resolver:web.")

    run(main)


def test_an_ingress_gateway_and_its_services_keep_one_protocol():
    async def main() -> None:
        cluster = Cluster(connect=ON)
        service = {"Name": "api", "Hosts": None}
        listener = {"Port": 80, "Protocol": "http", "Services": [service]}
        with pytest.raises(ConsulError, match='"api" has protocol "tcp", which does'):
            await write(cluster, "ingress-gateway", "edge", Listeners=[listener])
        await write(cluster, "service-defaults", "api", Protocol="http")
        await write(cluster, "ingress-gateway", "edge", Listeners=[listener])
        with pytest.raises(ConsulError, match='defined listener protocol "http"'):
            await write(cluster, "service-defaults", "api", Protocol="grpc")
        api = ConfigEntryRequest(entry=ConfigEntry(kind="service-defaults", name="api"))
        with pytest.raises(ConsulError, match='defined listener protocol "http"'):
            await cluster.ask("ConfigEntry.Delete", api)

    run(main)
