"""Datacenters federate through real Envoy mesh gateways, with ACLs and encryption.

Nothing listens on the servers' WAN address, so a direct connection would fail. With
``CONSUL_NEW``, Consul plays either side.
"""

from __future__ import annotations

import base64
import contextlib
import json
import time

import polling
import pytest
from mesh_proxies.real_envoy import (
    ENVOY,
    PASSING,
    Application,
    envoys,
    wait_for_response,
)
from real_consul import NewConsul, needs_new_consul
from running_agent import RunningAgent, free_port

from pyconsul.cli.commands.tls.certificates import create_ca, issue_certificate, load_ca

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")

TOKEN = "5a0b1c2d-0000-4000-8000-00000000aaaa"
KEY = base64.b64encode(bytes(range(32))).decode()


class Datacenter:
    """One server, and the Envoys of its gateway and services."""

    def __init__(self, stack, agents, folder, ca, name, kind, **settings):
        self.name, self._stack, self._folder = name, stack, folder / name
        self._folder.mkdir()
        node = f"{name}-1"
        authority = load_ca(ca.certificate, ca.key)
        pair = issue_certificate(authority, "server", name, "consul", 2, node=node)
        files = {"ca": ca.certificate, "cert": pair.certificate, "key": pair.key}
        for label, data in files.items():
            (self._folder / label).write_bytes(data)
        tls = {f"{label}_file": str(self._folder / label) for label in files}
        tls |= dict.fromkeys(
            ("verify_incoming", "verify_outgoing", "verify_server_hostname"), True
        )
        tokens = dict.fromkeys(("default", "agent"), TOKEN)
        tokens["initial_management" if name == "dc1" else "replication"] = TOKEN
        self._config = {
            "datacenter": name,
            "primary_datacenter": "dc1",
            "advertise_addr_wan": "127.0.0.77",
            "encrypt": KEY,
            "retry_interval_wan": "1s",
            "performance": {"raft_multiplier": 1},
            "connect": {"enabled": True, "enable_mesh_gateway_wan_federation": True},
            "tls": {"internal_rpc": tls},
            "acl": {
                "enabled": True,
                "default_policy": "deny",
                "enable_token_replication": True,
                "tokens": tokens,
            },
        }
        self.configure(**settings)
        self.agent = agents(
            "-server",
            "-bootstrap",
            f"-data-dir={self._folder / 'data'}",
            f"-config-file={self._folder / 'agent.json'}",
            node=node,
            kind=kind,
        )
        self._gateway = stack.enter_context(contextlib.ExitStack())

    def configure(self, **settings):
        (self._folder / "agent.json").write_text(json.dumps(self._config | settings))

    def _envoy(self, stack, *flags):
        address = f"127.0.0.1:{self.agent.ports['http']}"
        folder = self._folder / str(free_port())
        folder.mkdir()
        start = stack.enter_context(envoys(folder, address))
        grpc = f"-grpc-addr=127.0.0.1:{self.agent.ports['grpc']}"
        start(grpc, f"-token={TOKEN}", *flags)

    def start_gateway(self):
        """Replace the gateway with one at a new address, and return that address."""
        self.stop_gateway()
        address = f"127.0.0.1:{free_port()}"
        flags = "-gateway=mesh", "-register", "-expose-servers", f"-address={address}"
        self._envoy(self._gateway, *flags)
        # The check of -register runs only every ten seconds.
        self.wait("/v1/agent/services", lambda listed: address[10:] in str(listed))
        check = PASSING | {"ID": "service:mesh-gateway", "ServiceID": "mesh-gateway"}
        self.agent.put("/v1/agent/check/register", check)
        self.agent.put("/v1/agent/check/pass/service:mesh-gateway")
        return address

    def stop_gateway(self):
        self._gateway.close()

    def run(self, name, *upstreams):
        application = Application(f"{self.name} {name}")
        self._stack.callback(application.close)
        sidecar = {"Port": free_port(), "Checks": [PASSING]}
        sidecar["Proxy"] = {"Upstreams": upstreams}
        service = {"Name": name, "Address": "127.0.0.1", "Port": application.port}
        service["Connect"] = {"SidecarService": sidecar}
        self.agent.put("/v1/agent/service/register", service)
        self._envoy(self._stack, f"-sidecar-for={name}")

    def wait(self, path, is_right=bool):
        for _ in polling.attempts(90, 0.1):
            status, body = self.agent.request("GET", path)
            if status == 200 and is_right(body):
                return body
        raise AssertionError((self.name, path, status, body))

    def findings(self):
        output = self.agent.run("doctor").stdout
        assert "wan-gateways" in output
        return " ".join(output.split())


def federate(stack, agents, folder, primary_kind, secondary_kind):
    ca = create_ca("consul", 2)
    primary = Datacenter(stack, agents, folder, ca, "dc1", primary_kind)
    primary.wait("/v1/acl/tokens")
    gateways = [primary.start_gateway()]
    secondary = Datacenter(
        stack, agents, folder, ca, "dc2", secondary_kind, primary_gateways=gateways
    )
    # The secondary has no gateway yet, and needs the primary for its tokens.
    secondary.wait("/v1/catalog/nodes?dc=dc1")
    secondary.wait("/v1/acl/policies")
    return primary, secondary


def consul(*kinds):
    return pytest.param(*kinds, marks=[pytest.mark.interop, needs_new_consul])


@pytest.mark.parametrize(
    ("primary_kind", "secondary_kind"),
    [
        (RunningAgent, RunningAgent),
        consul(NewConsul, RunningAgent),
        consul(RunningAgent, NewConsul),
    ],
)
def test_federation(agents, tmp_path, primary_kind, secondary_kind):
    with contextlib.ExitStack() as stack:
        one, two = federate(stack, agents, tmp_path, primary_kind, secondary_kind)
        if secondary_kind is RunningAgent:
            assert "no healthy mesh gateway for WAN federation" in two.findings()
        if primary_kind is RunningAgent:
            assert "gateway of the datacenter dc2 is known" in one.findings()
        two.start_gateway()
        one.wait("/v1/catalog/nodes?dc=dc2")

        for here, there in ((one, two), (two, one)):
            here.agent.put(f"/v1/kv/from?dc={there.name}", here.name.encode())
            assert there.agent.get("/v1/kv/from?raw") == here.name
            here.wait("/v1/agent/members?wan=1", lambda members: len(members) == 2)
            status, body = here.agent.request("PUT", "/v1/agent/join/127.0.0.77?wan=1")
            assert (status, "WAN join is disabled" in body) == (500, True)
            path = str(tmp_path / f"{there.name}.snap")
            saved = here.agent.run(
                "snapshot", "save", f"-datacenter={there.name}", path
            )
            assert saved.returncode == 0, saved.stderr

        # The WAN part of a key operation travels in gossip packets. Consul would send
        # its own response to the WAN address.
        (one if primary_kind is RunningAgent else two).wait(
            "/v1/operator/keyring",
            lambda rings: any(r["WAN"] and r["Keys"].get(KEY) == 2 for r in rings),
        )

        source = {"Name": "web", "Action": "allow"}
        entry = {"Kind": "service-intentions", "Name": "db", "Sources": [source]}
        two.agent.put("/v1/config", entry)
        two.wait("/v1/config/service-intentions/db")
        port = free_port()
        upstream = {"DestinationName": "db", "Datacenter": "dc2", "LocalBindPort": port}
        two.run("db")
        one.run("web", upstream | {"MeshGateway": {"Mode": "local"}})
        wait_for_response(port, "/", "db", "dc2 db /")
        for side, kind in ((one, primary_kind), (two, secondary_kind)):
            # A datacenter publishes its gateways at most every 5 seconds.
            if kind is RunningAgent:
                polling.until(
                    lambda side=side: "mesh gateway" not in side.findings(),
                    side.findings,
                    pause=0.5,
                )

        if primary_kind is secondary_kind:
            replace_all_gateways(one, two)


def replace_all_gateways(one, two):
    """The federation recovers, although no stored gateway address is valid."""
    two.stop_gateway()
    status, body = one.agent.request("GET", "/v1/catalog/nodes?dc=dc2")
    assert status == 500, body
    one.stop_gateway()
    deadline = time.monotonic() + 30
    while "through mesh gateway 127.0.0.1:" not in body:
        assert time.monotonic() < deadline, body
        body = one.agent.request("GET", "/v1/catalog/nodes?dc=dc2")[1]
    assert "dc2-1.server.dc2.consul" in body
    assert "127.0.0.77" not in body
    two.configure(primary_gateways=[one.start_gateway()])
    two.start_gateway()
    two.agent.put("/v1/agent/reload")
    two.wait("/v1/catalog/nodes?dc=dc1")
    one.wait("/v1/catalog/nodes?dc=dc2")
