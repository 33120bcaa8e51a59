"""Envoy overrides can run code in a proxy, so every write of one needs mesh:write."""

from __future__ import annotations

import pytest

from pyconsul.testing import run_cluster
from pyconsul_client.errors import ApiError

WRITE = 'service_prefix "" { policy = "write" } node_prefix "" { policy = "write" }'
ALL_NAMES = (
    " ".join(
        f'{resource}_prefix "" {{ policy = "write" }}'
        for resource in ("agent", "event", "key", "node", "query", "session")
    )
    + ' service_prefix "" { policy = "write" intentions = "write" }'
)
JSON = '{"name": "own"}'


@pytest.fixture(scope="module")
def cluster():
    with run_cluster(servers=1, clients=1, token="root") as running:
        node = {"Node": "n1", "Address": "127.0.9.1"}
        running.leader.request("PUT", "/v1/catalog/register", node)
        yield running


@pytest.fixture(scope="module")
def put(cluster):
    """Return a function that writes through the client agent and returns any error."""
    tokens = {}
    policies = {"service": WRITE, "mesh": WRITE + ' mesh = "write"', "names": ALL_NAMES}
    for name, rules in policies.items():
        cluster.leader.request("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
        linked = {"Policies": [{"Name": name}]}
        tokens[name] = cluster.leader.request("PUT", "/v1/acl/token", linked)[
            "SecretID"
        ]

    def put(token, path, body):
        try:
            cluster.agents[-1].request("PUT", f"/v1/{path}?token={tokens[token]}", body)
        except ApiError as error:
            return str(error)
        return ""

    return put


def proxy(name, config, destination="web"):
    settings = {"DestinationServiceName": destination, "Config": config}
    return {"ID": name, "Kind": "connect-proxy", "Port": 2, "Proxy": settings}


def in_catalog(name, config, destination="web"):
    service = proxy(name, config, destination) | {"Service": name}
    return {"Node": "n1", "Address": "127.0.9.1", "Service": service}


def writes(name, config):
    upstream = {"DestinationName": "db", "LocalBindPort": 3, "Config": config}
    for settings in {"Config": config}, {"Upstreams": [upstream]}:
        sidecar = {"SidecarService": {"Proxy": settings}}
        yield "agent/service/register", {"Name": name, "Port": 1, "Connect": sidecar}
    yield "agent/service/register", proxy(name, config) | {"Name": name}
    gateway = {"Name": name, "Kind": "mesh-gateway", "Port": 4}
    yield "agent/service/register", gateway | {"Proxy": {"Config": config}}
    yield "catalog/register", in_catalog(name, config)
    service = in_catalog(name + "-txn", config)["Service"]
    yield "txn", [{"Service": {"Verb": "set", "Node": "n1", "Service": service}}]


@pytest.mark.parametrize(
    "key",
    [
        "envoy_public_listener_json",
        "ENVOY_Cluster_JSON",
        "EnvoyListenerJSON",
        "envoy_bootstrap_json_tpl",
    ],
)
def test_every_registration_with_an_override_needs_mesh_write(put, key):
    name = key.lower().replace("_", "-")
    for path, body in writes(name, {key: ""}):
        assert put("service", path, body) == ""
    for path, body in writes(name, {key: JSON}):
        assert "Permission denied" in put("service", path, body), body
        assert put("mesh", path, body) == ""


def test_write_access_to_all_names_does_not_include_overrides(put):
    for path, body in writes("all-names", {"envoy_tracing_json": ""}):
        assert put("names", path, body) == ""
    allowed = [
        path
        for path, body in writes("all-names", {"envoy_tracing_json": JSON})
        if "Permission denied" not in put("names", path, body)
    ]
    assert allowed == []


def test_the_agent_names_the_missing_permission(put):
    body = proxy("named", {"envoy_tracing_json": JSON}) | {"Name": "named"}
    assert "mesh:write" in put("service", "agent/service/register", body)


@pytest.mark.parametrize("key", ["EnvoyClusterJSON", "envoy_listener_json"])
def test_an_override_in_service_defaults_needs_mesh_write(put, key):
    entry = {"Kind": "service-defaults", "Name": "shop"}
    for config in {"Defaults": {key: JSON}}, {"Overrides": [{"Name": "a", key: JSON}]}:
        body = entry | {"UpstreamConfig": config}
        assert "Permission denied" in put("service", "config", body)
        assert put("mesh", "config", body) == ""
    assert put("service", "config", entry) == ""


def test_a_team_can_write_back_an_entry_with_an_operators_overrides(cluster, put):
    config = {
        "GrpcService": {"Target": {"URI": "127.0.0.1:9191"}},
        "StatusOnError": 503,
    }
    entry = {
        "Kind": "service-defaults",
        "Name": "cart",
        "EnvoyExtensions": [
            {"Name": "builtin/ext-authz", "Arguments": {"Config": config}}
        ],
        "UpstreamConfig": {"Overrides": [{"Name": "a", "EnvoyClusterJSON": JSON}]},
    }
    assert put("mesh", "config", entry) == put("service", "config", entry) == ""
    read = cluster.leader.request("GET", "/v1/config/service-defaults/cart")
    assert put("service", "config", read | {"Protocol": "http"}) == ""
    read["UpstreamConfig"]["Overrides"][0]["Name"] = "b"
    assert "mesh:write" in put("service", "config", read)


def test_anti_entropy_can_repeat_a_stored_override_but_not_change_or_move_it(put):
    def register(token, value, destination="web"):
        body = in_catalog("kept", {"envoy_local_cluster_json": value}, destination)
        return put(token, "catalog/register", body)

    assert register("mesh", JSON) == register("service", JSON) == ""
    assert "Permission denied" in register("service", "{}")
    assert "Permission denied" in register("service", JSON, "payments")
    assert register("service", "") == ""
    assert "Permission denied" in register("service", JSON)


def test_an_agent_can_sync_the_overrides_of_proxy_defaults(put):
    config = {"envoy_stats_config_json": JSON}
    entry = {"Kind": "proxy-defaults", "Name": "global", "Config": config}
    assert "Permission denied" in put("service", "config", entry)
    assert put("mesh", "config", entry) == ""
    assert put("service", "catalog/register", in_catalog("merged", config)) == ""
