"""Commands for Envoys: what they start it with, and the firewall's rules."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from certificates import server_files
from cli_helpers import redirect
from running_agent import free_ports

from pyconsul.cli.commands.connect.envoy_bootstrap import BootstrapInputs, bootstrap
from pyconsul.cli.errors import CommandError
from pyconsul.cli.main import main
from pyconsul.testing import Agent, run_agent

WEB = {"Name": "web", "Port": 1, "Connect": {"SidecarService": {}}}
RULES = """\
-N CONSUL_PROXY_INBOUND
-N CONSUL_PROXY_IN_REDIRECT
-N CONSUL_PROXY_OUTPUT
-N CONSUL_PROXY_REDIRECT
-A CONSUL_PROXY_REDIRECT -p tcp -j REDIRECT --to-port 15001
-A OUTPUT -p tcp -j CONSUL_PROXY_OUTPUT
-A CONSUL_PROXY_OUTPUT -m owner --uid-owner 1234 -j RETURN
-A CONSUL_PROXY_OUTPUT -d 127.0.0.1/32 -j RETURN
-A CONSUL_PROXY_OUTPUT -j CONSUL_PROXY_REDIRECT
-I CONSUL_PROXY_OUTPUT -p tcp --dport 53 -j RETURN
-I CONSUL_PROXY_OUTPUT -d 10.1.0.0/16 -j RETURN
-I CONSUL_PROXY_OUTPUT -m owner --uid-owner 7 -j RETURN
-A CONSUL_PROXY_IN_REDIRECT -p tcp -j REDIRECT --to-port 20000
-A PREROUTING -p tcp -j CONSUL_PROXY_INBOUND
-A CONSUL_PROXY_INBOUND -p tcp -j CONSUL_PROXY_IN_REDIRECT
-I CONSUL_PROXY_INBOUND -p tcp --dport 22 -j RETURN
"""


def test_connections_are_sent_through_the_proxy(tmp_path: Path) -> None:
    firewall = tmp_path / "iptables"  # writes down what it is asked for
    firewall.write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/asked\n')
    firewall.chmod(0o755)
    done = redirect(
        tmp_path,
        "-proxy-uid=1234",
        "-proxy-inbound-port=20000",
        "-exclude-inbound-port=22",
        "-exclude-outbound-port=53",
        "-exclude-outbound-cidr=10.1.0.0/16",
        "-exclude-uid=7",
    )
    assert done.stdout == "Successfully applied traffic redirection rules\n"
    asked = (tmp_path / "asked").read_text()
    assert asked.replace("-t nat ", "") == RULES


def installed_rules(folder, *flags):
    firewall = folder / "iptables"
    firewall.write_text(f'#!/bin/sh\necho "$@" >> {folder}/asked\n')
    firewall.chmod(0o755)
    (folder / "asked").write_text("")
    done = redirect(folder, "-proxy-uid=1234", *flags)
    return done.stderr or (folder / "asked").read_text().replace("-t nat ", "")


def test_dns_queries_are_redirected_with_the_rules_that_consul_installs(tmp_path):
    ip, port = "-consul-dns-ip=127.0.0.9", "-consul-dns-port=8600"
    for flags, queries, target in (
        ([ip], "--dport 53", "127.0.0.9"),
        ([port], "-d 127.0.0.1 --dport 53", "127.0.0.1:8600"),
        ([ip, port], "-d 127.0.0.9 --dport 53", "127.0.0.9:8600"),
    ):
        assert f"""
-N CONSUL_DNS_REDIRECT
-A CONSUL_DNS_REDIRECT -p udp {queries} -j DNAT --to-destination {target}
-A CONSUL_DNS_REDIRECT -p tcp {queries} -j DNAT --to-destination {target}
-A OUTPUT -p udp {queries} -j CONSUL_DNS_REDIRECT
-A OUTPUT -p tcp {queries} -j CONSUL_DNS_REDIRECT
-A OUTPUT -p tcp -j CONSUL_PROXY_OUTPUT
""" in installed_rules(tmp_path, "-proxy-inbound-port=2", *flags)


def test_redirected_ports_come_from_the_agent_or_from_the_catalog(tmp_path):
    with run_agent() as agent:
        agent.request("PUT", "/v1/agent/service/register", WEB)
        flags = f"-http-addr={agent.address}", "-proxy-id=web-sidecar-proxy"
        assert "--to-port 15001" in installed_rules(tmp_path, *flags)
        assert "has no service" in installed_rules(tmp_path, *flags, "-node-name=pod")
        service = {"Kind": "connect-proxy", "Service": "web-sidecar-proxy", "Port": 77}
        service["Proxy"] = {"DestinationServiceName": "web"}
        node = {"Node": "pod", "Address": "127.0.0.2", "Service": service}
        agent.request("PUT", "/v1/catalog/register", node)
        defaults = {"Kind": "proxy-defaults", "Name": "global"}
        defaults["TransparentProxy"] = {"OutboundListenerPort": 78}
        agent.request("PUT", "/v1/config", defaults)
        rules = installed_rules(tmp_path, *flags, "-node-name=pod")
        assert re.findall(r"--to-port (\d+)", rules) == ["78", "77"]


def test_nothing_is_changed_for_a_flag_that_is_wrong(tmp_path: Path) -> None:
    for flag, problem in (
        ("-consul-dns-ip=dns", "Expected 4 octets in 'dns'"),
        ("-exclude-uid=-j", '"-j" is not a numeric user ID'),
        ("-proxy-inbound-port=70000", '"70000" is not a valid port'),
        ("-proxy-outbound-port=70000", '"70000" is not a valid port'),
        ("-exclude-outbound-cidr=::/0", "Expected 4 octets in '::'"),
    ):
        refused = redirect(tmp_path, "-proxy-uid=1", "-proxy-inbound-port=2", flag)
        assert refused.returncode == 1
        assert problem in refused.stderr


def test_rules_are_taken_back_if_one_is_refused(tmp_path: Path) -> None:
    firewall = tmp_path / "iptables"
    firewall.write_text(
        f'#!/bin/sh\ncase "$*" in *--uid-owner*) exit 2;; esac\n'
        f'echo "$@" >> {tmp_path}/asked\n'
    )
    firewall.chmod(0o755)
    refused = redirect(tmp_path, "-proxy-uid=1", "-proxy-inbound-port=2")
    assert refused.returncode == 1
    asked = (tmp_path / "asked").read_text().replace("-t nat ", "").splitlines()
    assert len(asked) == 12
    for done, undone in zip(asked[:6], reversed(asked[6:]), strict=True):
        assert undone == done.replace("-N", "-X").replace("-A", "-D")


def started(backend_port: int = 0, **config: Any) -> dict[str, Any]:
    start = BootstrapInputs(
        proxy="web-sidecar-proxy",
        service="web",
        datacenter="dc1",
        agent=("127.0.0.1", 8502),
        token="",
        admin=("127.0.0.1", 19000),
        admin_log="/dev/null",
        version="1.40.0",
        config=config,
    )
    start.backend_port = backend_port
    return bootstrap(start)


def test_the_prometheus_backend_is_always_scraped_at_stats_prometheus() -> None:
    made = started(backend_port=20100, envoy_prometheus_bind_addr="127.0.0.1:9102")
    (listener,) = made["static_resources"]["listeners"]
    manager = listener["filter_chains"][0]["filters"][0]["typedConfig"]
    assert manager["route_config"]["virtual_hosts"][0]["routes"][0] == {
        "match": {"path": "/metrics"},
        "route": {
            "cluster": "prometheus_backend",
            "prefix_rewrite": "/stats/prometheus",
        },
    }


def test_envoy_trusts_the_authority_of_the_agent(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    [files] = server_files(tmp_path, "dc1")
    https, grpc, grpc_tls = free_ports(3)
    command = ["connect", "envoy", "-sidecar-for=web", "-bootstrap"]

    def bootstrap_of(agent: Agent, *flags: str) -> dict[str, Any]:
        capfd.readouterr()
        assert main([*command, f"-http-addr={agent.address}", *flags]) == 0
        clusters = json.loads(capfd.readouterr().out)["static_resources"]["clusters"]
        return clusters[0]

    def place(cluster: dict[str, Any]) -> dict[str, Any]:
        endpoint = cluster["loadAssignment"]["endpoints"][0]["lbEndpoints"][0]
        return endpoint["endpoint"]["address"]

    def port(cluster: dict[str, Any]) -> int:
        return place(cluster)["socket_address"]["port_value"]

    ports = {"https": https, "grpc": grpc, "grpc_tls": grpc_tls}
    paths = {"ca_file": files.ca_file, "cert_file": files.cert_file}
    settings = {**paths, "key_file": files.key_file, "ports": ports}
    with run_agent(settings=settings) as agent:
        agent.request("PUT", "/v1/agent/service/register", WEB)
        plain = bootstrap_of(agent)
        assert port(plain) == grpc
        assert "transport_socket" not in plain
        # As Nomad asks for it: the path is one that only Envoy knows.
        socket = bootstrap_of(agent, "-grpc-addr=unix://alloc/tmp/consul_grpc.sock")
        assert place(socket) == {"pipe": {"path": "alloc/tmp/consul_grpc.sock"}}
        trust = f"-grpc-ca-file={files.ca_file}"
        secured = bootstrap_of(agent, trust, "-tls-server-name=server.dc1.consul")
        assert port(secured) == grpc_tls
        typed = secured["transport_socket"]["typed_config"]
        trusted = typed["common_tls_context"]["validation_context"]
        assert trusted["trusted_ca"]["inline_string"] == Path(files.ca_file).read_text()
        assert typed["sni"] == "server.dc1.consul"
        remote = "-grpc-addr=https://10.0.0.5:8503"
        assert main([*command, f"-http-addr={agent.address}", remote]) == 1
        assert "specify its CA certificate" in capfd.readouterr().err


def test_a_token_that_may_only_be_the_service_is_enough(
    capfd: pytest.CaptureFixture[str],
) -> None:
    root = "6d6a4d3e-6b3c-4a4e-9d3a-1f0f6a3b7c11"
    with run_agent(token=root) as agent:
        agent.request("PUT", "/v1/agent/service/register", WEB)
        asked = {"ServiceIdentities": [{"ServiceName": "web"}]}
        made = agent.request("PUT", "/v1/acl/token", asked)
        flags = [f"-http-addr={agent.address}", f"-token={made['SecretID']}"]
        command = ["connect", "envoy", "-proxy-id=web-sidecar-proxy", "-bootstrap"]
        assert main([*command, *flags]) == 0
    # The agent does not tell it its port: it is the usual one.
    assert '"port_value": 8502' in capfd.readouterr().out


def test_a_denial_does_not_wait_for_ten_minutes(tmp_path: Path) -> None:
    envoy = tmp_path / "envoy"
    envoy.write_text('#!/bin/sh\ncat "$2" > /dev/null; shift 2; echo "$@"\n')
    envoy.chmod(0o755)
    program = [sys.executable, "-m", "pyconsul.cli.main", "connect", "envoy"]
    (port,) = free_ports(1)
    with run_agent(settings={"ports": {"grpc": port}}) as agent:
        agent.request("PUT", "/v1/agent/service/register", WEB)
        words = [f"-http-addr={agent.address}", "-sidecar-for=web"]
        words += [f"-envoy-binary={envoy}", "--"]

        def asked(*own: str) -> str:
            return subprocess.check_output([*program, *words, *own], text=True).strip()

        assert asked() == "--disable-hot-restart --drain-time-s 15"
        assert asked("--drain-time-s=600") == (
            "--disable-hot-restart --drain-time-s=600"
        )


def test_settings_of_the_proxy_are_in_the_bootstrap(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HOST_IP", "10.0.0.9")
    made = started(
        envoy_prometheus_bind_addr="0.0.0.0:9102",
        envoy_dogstatsd_url="udp://$HOST_IP:8125",
        envoy_extra_static_clusters_json='{"name": "a"}, {"name": "b"},',
        envoy_stats_tags=["team=shop"],
    )
    clusters = [one["name"] for one in made["static_resources"]["clusters"]]
    assert clusters == ["local_agent", "a", "b", "self_admin"]
    # Who only listens has to find out by itself that nobody is there any more.
    agent = made["static_resources"]["clusters"][0]
    assert agent["upstream_connection_options"]["tcp_keepalive"]["keepalive_time"]
    (listener,) = made["static_resources"]["listeners"]
    (manager,) = listener["filter_chains"][0]["filters"]
    assert all("typedConfig" in one for one in manager["typedConfig"]["http_filters"])
    place = made["stats_sinks"][0]["typedConfig"]["address"]["socket_address"]
    assert place == {"address": "10.0.0.9", "port_value": 8125}
    tags = made["stats_config"]["stats_tags"]
    assert tags[0] == {"tag_name": "team", "fixed_value": "shop"}
    with pytest.raises(CommandError, match="envoy_tracing_json"):
        started(envoy_tracing_json="{")


def test_only_a_registered_mesh_gateway_exposes_servers(run) -> None:
    status, _, err = run("connect", "envoy", "-gateway=mesh", "-expose-servers")
    assert status == 1
    assert "-expose-servers requires -gateway=mesh and -register" in err
