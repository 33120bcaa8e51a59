"""Proxies with what config entries say of them."""

from __future__ import annotations

from typing import Any

from endpoints_fakes import Cluster, run

from pyconsul.mesh.proxy_settings import configured, service_config_request
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.gomsgpack import pack, unpack
from pyconsul.types.mesh import OpaqueUpstreamConfig, ServiceConfig, ServiceID
from pyconsul.types.proxy_config import ExposeConfig, MeshGatewayConfig
from pyconsul.types.records import NodeService


def proxy(**block: Any) -> NodeService:
    block = {"DestinationServiceName": "web", **block}
    return NodeService(kind="connect-proxy", id="p", service="web-proxy", proxy=block)


def settings(name: str, **config: Any) -> OpaqueUpstreamConfig:
    return OpaqueUpstreamConfig(upstream=ServiceID(id=name), config=config)


def test_an_upstreams_protocol_overrides_the_central_one_in_any_spelling():
    given = proxy(Upstreams=[{"DestinationName": "db", "Config": {"Protocol": "tcp"}}])
    config = ServiceConfig(upstream_id_configs=[settings("db", protocol="http")])
    [upstream] = configured(given, config).proxy["Upstreams"]
    assert upstream["Config"] == {"Protocol": "tcp"}


def test_a_registration_counts_more_than_entries():
    given = proxy(
        Config={"x": 2},
        MeshGateway={"Mode": "remote"},
        Upstreams=[{"DestinationName": "db", "Config": {"limits": {"a": 1}}}],
    )
    config = ServiceConfig(
        proxy_config={"x": {"y": 1}, "protocol": "http"},
        mode="direct",
        mesh_gateway=MeshGatewayConfig(mode="local"),
        expose=ExposeConfig(checks=True),
        upstream_id_configs=[
            settings(
                "db", limits={"b": 2}, protocol="tcp", mesh_gateway={"Mode": "none"}
            ),
            settings("*", protocol="http"),
        ],
    )
    found = configured(given, config).proxy
    assert found == {
        "DestinationServiceName": "web",
        "Config": {"x": 2, "protocol": "http"},
        "Mode": "direct",
        "MeshGateway": {"Mode": "remote"},
        "Expose": {"Checks": True},
        "Upstreams": [
            {
                "DestinationName": "db",
                "Config": {"limits": {"a": 1}, "protocol": "tcp"},
                "MeshGateway": {"Mode": "none"},
            }
        ],
    }


def test_a_transparent_proxy_also_gets_settings_of_what_it_may_reach():
    config = ServiceConfig(
        mode="transparent", upstream_id_configs=[settings("db", protocol="http")]
    )
    found = configured(proxy(), config).proxy or {}
    assert found["Upstreams"] == [
        {
            "DestinationType": "service",
            "DestinationName": "db",
            "Config": {"protocol": "http"},
            "MeshGateway": {},
            "CentrallyConfigured": True,
        }
    ]


def test_servers_are_asked_about_proxies_and_gateways_only():
    assert service_config_request(NodeService(id="web", service="web")) is None
    gateway = service_config_request(
        NodeService(kind="mesh-gateway", id="gw", service="gate")
    )
    assert gateway is not None
    assert gateway.name == "gate"
    query = {"DestinationType": "prepared_query", "DestinationName": "geo"}
    asked = service_config_request(proxy(Upstreams=[{"DestinationName": "db"}, query]))
    assert asked is not None
    assert [one.id for one in asked.upstream_ids or ()] == ["db"]


OVERRIDES = [
    {"Name": "db", "ConnectTimeoutMs": 1},
    {"Name": "db", "Peer": "East", "ConnectTimeoutMs": 2},
    {"Name": "api", "Peer": "east", "ConnectTimeoutMs": 3},
]


def resolved(plain_request):
    """Return the reply to a request, as a map and as an agent reads it."""
    codec = METHODS["ConfigEntry.ResolveServiceConfig"]
    args = codec.decode_args(pack(plain_request))

    async def ask():
        cluster = Cluster()
        upstreams = {"Defaults": {"ConnectTimeoutMs": 9}, "Overrides": OVERRIDES}
        for name, fields in (
            ("web", {"UpstreamConfig": upstreams}),
            ("db", {"Protocol": "grpc"}),
        ):
            entry = ConfigEntry(kind="service-defaults", name=name, fields=fields)
            await cluster.ask("ConfigEntry.Apply", ConfigEntryRequest(entry=entry))
        return await cluster.ask(codec.name, args)

    sent = codec.reply_to_plain(run(ask), args)
    return unpack(sent), codec.reply_from_plain(sent, args).value


def test_an_override_applies_only_to_the_upstream_of_its_peer():
    upstreams = [
        {"DestinationName": "db", "DestinationPeer": peer}
        for peer in ("", "east", "west")
    ]
    given = proxy(Upstreams=upstreams, Mode="transparent")
    encode = METHODS["ConfigEntry.ResolveServiceConfig"].args_to_plain
    _, config = resolved(encode(service_config_request(given)))
    assert [
        (upstream.destination_name, upstream.destination_peer, upstream.config)
        for upstream in configured(given, config).proxy_config.upstreams
    ] == [
        ("db", "", {"connect_timeout_ms": 1, "protocol": "grpc"}),
        ("db", "east", {"connect_timeout_ms": 2}),
        ("db", "west", {"connect_timeout_ms": 9}),
        ("*", "", {"connect_timeout_ms": 9}),
        ("api", "east", {"connect_timeout_ms": 3}),
    ]


def test_an_agent_without_upstreams_gets_the_format_of_its_version():
    request = {"Name": "web", "Mode": "transparent"}
    old, _ = resolved(request | {"UpstreamIDs": None})
    assert old["UpstreamConfigs"] is None
    assert [item["Upstream"]["ID"] for item in old["UpstreamIDConfigs"]] == ["*", "db"]
    new, _ = resolved(request | {"UpstreamServiceNames": None})
    assert new["UpstreamConfigs"][1] == {
        "Upstream": {"ServiceName": {"Name": "api"}, "Peer": "east"},
        "Config": {"connect_timeout_ms": 3},
    }
