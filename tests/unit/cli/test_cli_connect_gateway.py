"""Envoys as gateways, and flags for the firewall that the recorded rules lack."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from certificates import server_files
from cli_helpers import redirect
from running_agent import free_ports

from pyconsul.cli.main import main
from pyconsul.testing import run_agent

SETTINGS = {"envoy_prometheus_bind_addr": "127.0.0.1:9102"}


def test_a_gateway_is_registered_as_the_flags_say(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (port,) = free_ports(1)
    with run_agent(settings={"ports": {"grpc": port}}) as agent:

        def bootstrap(*flags: str) -> dict[str, Any]:
            words = ["connect", "envoy", f"-http-addr={agent.address}", "-bootstrap"]
            capfd.readouterr()
            assert main([*words, *flags]) == 0
            return json.loads(capfd.readouterr().out)

        bootstrap(
            "-mesh-gateway",
            "-register",
            "-service=edge",
            "-address=10.0.0.1:8443",
            "-wan-address=198.51.100.1:443",
            "-bind-address=public=10.0.0.2:8443",
            "-deregister-after-critical=90m",
        )
        found = agent.request("GET", "/v1/agent/service/edge")
        assert found["Kind"] == "mesh-gateway"
        places = found["TaggedAddresses"]
        assert places["lan"] == {"Address": "10.0.0.1", "Port": 8443}
        assert places["wan"] == {"Address": "198.51.100.1", "Port": 443}
        assert found["Proxy"]["Config"] == {
            "envoy_gateway_bind_addresses": {
                "public": {"Address": "10.0.0.2", "Port": 8443}
            },
            "envoy_gateway_no_default_bind": True,
        }

        web = {"Name": "web", "Port": 1}
        sidecar = {"SidecarService": {"Proxy": {"Config": SETTINGS}}}
        path = "/v1/agent/service/register"
        agent.request("PUT", path, {**web, "Connect": sidecar})
        own = ("-sidecar-for=web", "-prometheus-backend-port=20100")
        made = bootstrap(*own, "-prometheus-scrape-path=/scrape")["static_resources"]
        assert "prometheus_backend" in {one["name"] for one in made["clusters"]}
        assert '"/scrape"' in json.dumps(made["listeners"])
        plain = bootstrap(*own, "-no-central-config")["static_resources"]
        assert not plain.get("listeners")

        [files] = server_files(tmp_path, "dc1")
        trusted = Path(files.ca_file)
        (tmp_path / "trusted").mkdir()
        trusted.rename(tmp_path / "trusted" / trusted.name)
        elsewhere = ("-sidecar-for=web", "-grpc-addr=https://10.0.0.5:8503")
        secured = bootstrap(*elsewhere, f"-grpc-ca-path={tmp_path}/trusted")
        agents = secured["static_resources"]["clusters"][0]
        assert "BEGIN CERTIFICATE" in json.dumps(agents["transport_socket"])


def test_rules_are_set_in_another_network_namespace(tmp_path: Path) -> None:
    for name in ("iptables", "nsenter"):
        program = tmp_path / name
        program.write_text(f'#!/bin/sh\necho "{name} $@" >> {tmp_path}/asked\n')
        program.chmod(0o755)
    place = tmp_path / "netns"
    place.touch()
    done = redirect(
        tmp_path,
        "-proxy-uid=1234",
        "-proxy-inbound-port=20000",
        "-proxy-outbound-port=15002",
        f"-netns={place}",
    )
    assert (done.returncode, done.stderr) == (0, "")
    asked = (tmp_path / "asked").read_text().splitlines()
    assert all(one.startswith(f"nsenter --net={place}") for one in asked)
    assert any("--to-port 15002" in one for one in asked)


def test_the_proxy_takes_all_flags_that_consuls_takes(agent: Any, run: Any) -> None:
    status, _, err = run("connect", "proxy", "-pprof-addr=127.0.0.1:1")
    assert status == 1
    assert err.startswith("==> Error preparing configuration: -service or -proxy-id")
