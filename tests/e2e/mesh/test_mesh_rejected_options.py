"""Logging and tracing settings that Envoy rejects must not hold back a guard."""

import json

import pytest
from mesh_proxies.real_envoy import (
    ENVOY,
    PASSING,
    Application,
    envoys,
    wait_for_response,
)
from running_agent import free_port

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")
ZIPKIN = {
    "@type": "type.googleapis.com/envoy.config.trace.v3.ZipkinConfig",
    "collector_cluster": "missing",
    "collector_endpoint": "/",
    "collector_endpoint_version": "HTTP_JSON",
}
SCRIPT = 'function envoy_on_request(h) h:respond({[":status"] = "418"}, "") end'


def test_intentions_and_required_extensions_still_apply(agents, tmp_path, request):
    agent, application, port = agents("-dev"), Application("api"), free_port()
    request.addfinalizer(application.close)

    def write(kind, name, **fields):
        agent.put("/v1/config", {"Kind": kind, "Name": name, **fields})

    tracing = json.dumps({"provider": {"name": "zipkin", "typed_config": ZIPKIN}})
    config = {"protocol": "http", "envoy_listener_tracing_json": tracing}
    logs = {"Enabled": True, "Type": "file", "Path": str(tmp_path / "missing/log")}
    write("proxy-defaults", "global", Config=config, AccessLogs=logs)
    proxy = {"Upstreams": [{"DestinationName": "api", "LocalBindPort": port}]}
    connect = {
        "SidecarService": {"Port": free_port(), "Check": PASSING, "Proxy": proxy}
    }
    service = {"Name": "api", "Port": application.port, "Connect": connect}
    agent.put("/v1/agent/service/register", service)
    with envoys(tmp_path, f"127.0.0.1:{agent.ports['http']}") as start:
        start("-sidecar-for=api", f"-grpc-addr=127.0.0.1:{agent.ports['grpc']}")
        wait_for_response(port, "/", "localhost", "api /")
        arguments = {"Script": SCRIPT, "Listener": "inbound"}
        lua = {"Name": "builtin/lua", "Required": True, "Arguments": arguments}
        write("service-defaults", "api", EnvoyExtensions=[lua])
        wait_for_response(port, "/", "localhost", "418")
        write("service-intentions", "api", Sources=[{"Name": "api", "Action": "deny"}])
        wait_for_response(port, "/", "localhost", "403")
    assert "Envoy refuses its configuration" in agent.output()
