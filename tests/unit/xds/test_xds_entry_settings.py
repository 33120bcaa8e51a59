"""Config entry settings whose effect the tests with real Envoys do not observe."""

import json

from xds_fakes import cluster, envoy_of, gateway, sidecar, simulated

from pyconsul.types.config_entries import GatewayService

PUBLIC = "public_listener:0.0.0.0:1"


@simulated
async def test_proxies_work_with_servers_that_lack_the_mesh_kind(servers):
    servers.unknown_kinds.add("mesh")
    envoy = await envoy_of(servers, sidecar("api"))
    assert PUBLIC in envoy.resources["listeners"]
    assert cluster("api") in envoy.resources["clusters"]


@simulated
async def test_permissive_mtls_adds_a_chain_only_to_a_transparent_proxy(servers):
    settings = {"MutualTLSMode": "permissive", "LocalServicePort": 80}
    envoy = await envoy_of(servers, sidecar(**settings))
    assert len(envoy.get("listeners", PUBLIC)["filter_chains"]) == 1
    envoy = await envoy_of(servers, sidecar(Mode="transparent", **settings))
    secured, plain = envoy.get("listeners", PUBLIC)["filter_chains"]
    assert "transport_socket" in secured
    assert "filter_chain_match" not in secured
    assert plain["filter_chain_match"] == {"destination_port": 80}


@simulated
async def test_a_registration_can_log_tcp_connections_and_balance_them(servers):
    config = {"balance_outbound_connections": "exact_balance"}
    logs = {"Enabled": True, "Type": "stderr", "DisableListenerLogs": True}
    upstream = {"DestinationName": "api", "Config": config}
    envoy = await envoy_of(servers, sidecar(upstream, AccessLogs=logs))
    listener = envoy.get("listeners", "api:127.0.0.1:9000")
    assert listener["connection_balance_config"] == {"exact_balance": {}}
    assert "access_log" not in listener
    [log] = listener["filter_chains"][0]["filters"][0]["typed_config"]["access_log"]
    assert log["typed_config"]["@type"].endswith("StderrAccessLog")


@simulated
async def test_a_terminating_gateway_can_keep_the_host_header(servers):
    servers.put_entry("proxy-defaults", "global", Config={"protocol": "http"})
    services = [{"Name": "*"}, {"Name": "b", "DisableAutoHostRewrite": True}]
    servers.put_entry("terminating-gateway", "p", Services=services)
    servers.gateway_services = [GatewayService(gateway="p", service=n) for n in "ab"]
    envoy = await envoy_of(servers, gateway("terminating"))
    tables = [envoy.get("routes", cluster(name)) for name in "ab"]
    actions = [one["virtual_hosts"][0]["routes"][0]["route"] for one in tables]
    assert [one.get("auto_host_rewrite") for one in actions] == [True, None]


@simulated
async def test_a_restored_sds_listener_does_not_fall_back_to_plaintext(servers):
    listener = {"Port": 80, "TLS": {"SDS": {"CertResource": "a"}}}
    servers.put_entry("ingress-gateway", "p", Listeners=[listener])
    servers.gateway_services = [GatewayService(service="a", port=80, protocol="tcp")]
    envoy = await envoy_of(servers, gateway("ingress"))
    [chain] = envoy.get("listeners", "a:0.0.0.0:80")["filter_chains"]
    assert "transport_socket" in chain


def manager_of(envoy, name):
    [chain] = envoy.get("listeners", name)["filter_chains"]
    return chain["filters"][-1]["typed_config"]


@simulated
async def test_tracing_can_name_any_provider_and_is_omitted_if_invalid(servers):
    zipkin = {"@type": "type.googleapis.com/envoy.config.trace.v3.ZipkinConfig"}
    provider = {"name": "zipkin", "typed_config": zipkin | {"collector_cluster": "z"}}
    valid, default = {"provider": provider}, {"random_sampling": {}}
    unknown = json.dumps(valid).replace("Zipkin", "Other")
    for given in (json.dumps(valid), unknown, "{", "[]", '{"sampling": 1}'):
        config = {"protocol": "http", "envoy_listener_tracing_json": given}
        envoy = await envoy_of(servers, sidecar(Config=config))
        expected = valid if given == json.dumps(valid) else default
        assert manager_of(envoy, PUBLIC)["tracing"] == expected


@simulated
async def test_bind_addresses_never_fall_back_to_all_addresses(servers):
    servers.gateway_services = [GatewayService(service="a", port=80, protocol="tcp")]
    hcl = [{"one": [{"address": "127.0.0.2", "port": 1}]}]
    for addresses, expected in ((hcl, ["a:127.0.0.2:80"]), ("127.0.0.2", [])):
        servers.central = {
            "bind_address": "0.0.0.0",
            "envoy_gateway_no_default_bind": "true",
            "envoy_gateway_bind_addresses": addresses,
        }
        envoy = await envoy_of(servers, gateway("ingress"))
        assert [*envoy.resources["listeners"]] == expected
