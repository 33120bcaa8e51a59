"""Real Envoys carry traffic between two peered clusters.

``east`` exports the TCP service ``db`` and the HTTP service ``api`` to ``west``. Both
clusters have a client called ``web``. With ``CONSUL_NEW``, Consul plays either side,
or the servers or the client agents of both.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import time

import polling
import pytest
from mesh_proxies.real_envoy import ENVOY, fetch, wait_for_response
from peered_agents import establish, export
from peered_mesh import Cluster
from polling import eventually
from real_consul import NewConsul, needs_new_consul
from running_agent import RunningAgent
from scale import soak_only

from pyconsul.mesh import certificates
from pyconsul.mesh.settings import Settings
from pyconsul.types.durations import HOUR
from pyconsul_client.mesh.names import ServiceName

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")


def to(service, **fields):
    return {"DestinationName": service, **fields}


def fail_over_through_a_group(east, west, port):
    """A default sameness group replaces the resolver, and groups replace the peers."""
    to_group = {"SamenessGroup": "all"}
    east.entry("sameness-group", "all", Members=[{"Peer": "west"}])
    exports = [{"Name": name, "Consumers": [to_group]} for name in ("db", "api")]
    east.entry("exported-services", "default", Services=exports)
    east.intentions({"Name": "web", "Action": "allow"} | to_group)
    assert (east.authorizes(west), east.authorizes(east)) == (True, False)
    assert west.agent.request("DELETE", "/v1/config/service-resolver/db")[0] == 200
    west.agent.put("/v1/agent/check/fail/service:db-sidecar-proxy")
    members = [{"Peer": "east"}]
    west.entry("sameness-group", "all", Members=members, DefaultForFailover=True)
    wait_for_response(port, "/", "db", "east db /")
    west.agent.put("/v1/agent/check/pass/service:db-sidecar-proxy")
    wait_for_response(port, "/", "db", "west db /")
    west.entry("service-resolver", "db", Redirect=to_group)
    wait_for_response(port, "/", "db", "east db /")


def expect(ports, cluster, *, allowed):
    """Wait until the TCP and the HTTP service both allow or deny a caller."""
    wait_for_response(
        ports["api"], "/", "api", f"{cluster} api /" if allowed else "403"
    )
    if allowed:
        wait_for_response(ports["db"], "/", "db", f"{cluster} db /")
    else:
        wait_for_denial(ports["db"])


def wait_for_denial(port):
    polling.until(
        lambda: fetch(port, "/") in ("ConnectionResetError", "RemoteDisconnected"),
        "the TCP connection is still allowed",
    )


def consul(*clusters):
    marks = [pytest.mark.interop, needs_new_consul]
    return pytest.param(*clusters, "deny", marks=marks)


PY, GO = RunningAgent, NewConsul


@pytest.mark.parametrize(
    ("east_kinds", "west_kinds", "policy"),
    [
        ((PY, PY), (PY, PY), "deny"),
        pytest.param((PY,), (PY,), "allow", marks=soak_only()),
        consul((GO,), (PY,)),
        consul((PY,), (GO,)),
        consul((GO, PY), (GO, PY)),
        consul((PY, GO), (PY, GO)),
    ],
    ids=[
        "acls-and-clients",
        "allow",
        "to-consul",
        "from-consul",
        "consul-servers",
        "consul-clients",
    ],
)
def test_traffic_to_a_peer(agents, tmp_path, east_kinds, west_kinds, policy):
    east_kind = east_kinds[-1]
    with contextlib.ExitStack() as stack:
        east = Cluster(stack, agents, tmp_path, "east", east_kinds, policy)
        west = Cluster(stack, agents, tmp_path, "west", west_kinds, "allow")
        for cluster in (east, west):
            cluster.entry("mesh", "mesh", Peering={"PeerThroughMeshGateways": True})
        east.entry("service-defaults", "api", Protocol="http")
        exports = [{"Name": n, "Consumers": [{"Peer": "west"}]} for n in ("db", "api")]
        east.entry("exported-services", "default", Services=exports)
        west.entry(
            "service-resolver", "db", Failover={"*": {"Targets": [{"Peer": "east"}]}}
        )
        west.entry(
            "service-resolver", "far", Redirect={"Service": "db", "Peer": "east"}
        )
        for cluster, service in ((east, "db"), (east, "api"), (west, "db")):
            cluster.run(service)
        local = east.run("web", db=to("db"), api=to("api"))
        remote = west.run(
            "web",
            db=to("db", DestinationPeer="east", MeshGateway={"Mode": "local"}),
            api=to("api", DestinationPeer="east"),
            failover=to("db"),
            redirect=to("far"),
        )

        # The token names only the gateway, so the stream cannot take another path.
        token = east.post("/v1/peering/token", {"PeerName": "west"})
        west.post("/v1/peering/establish", {"PeerName": "east"} | token)
        peering = west.agent.get("/v1/peering/east")
        assert peering["PeerServerAddresses"] == [f"127.0.0.1:{east.gateway}"]

        own, peers = {"Name": "web"}, {"Name": "web", "Peer": "west"}

        def allow_only(source, other):
            # Only one intention exists, so that the other caller gets the default.
            if policy == "deny":
                east.intentions(source | {"Action": "allow"})
            else:
                east.intentions(other | {"Action": "deny"})

        allow_only(peers, own)
        expect(remote, "east", allowed=True)
        expect(local, "east", allowed=False)
        if east_kind is RunningAgent:
            assert (east.authorizes(west), east.authorizes(east)) == (True, False)

        wait_for_response(remote["redirect"], "/", "db", "east db /")
        wait_for_response(remote["failover"], "/", "db", "west db /")
        for status, cluster in (("fail", "east"), ("pass", "west")):
            west.agent.put(f"/v1/agent/check/{status}/service:db-sidecar-proxy")
            wait_for_response(remote["failover"], "/", "db", f"{cluster} db /")

        if policy == "deny" and {*east_kinds, *west_kinds} == {RunningAgent}:
            fail_over_through_a_group(east, west, remote["failover"])

        allow_only(own, peers)
        expect(local, "east", allowed=True)
        expect(remote, "east", allowed=False)
        if east_kind is RunningAgent:
            assert (east.authorizes(west), east.authorizes(east)) == (False, True)

        permissions = [
            {"Action": "allow", "HTTP": {"PathPrefix": "/open"}},
            {"Action": "deny", "HTTP": {"PathPrefix": "/"}},
        ]
        east.entry(
            "mesh",
            "mesh",
            HTTP={"SanitizeXForwardedClientCert": east_kind is RunningAgent},
            Peering={"PeerThroughMeshGateways": True},
        )
        east.entry(
            "service-intentions", "api", Sources=[peers | {"Permissions": permissions}]
        )
        wait_for_response(remote["api"], "/open", "api", "east api /open")
        assert fetch(remote["api"], "/closed") == "403"


def call_as(east, issuer, domain, sni, folder):
    """Call the sidecar of ``db`` directly, as the service ``web`` of a trust domain."""
    name = ServiceName(trust_domain=domain, datacenter="dc1", service="web")
    key = certificates.make_key(Settings())
    request = certificates.read_request(certificates.make_request(key, name.uri))
    leaf = certificates.sign_leaf(issuer, request, name, 99, time.time_ns(), HOUR)
    (folder / "leaf.pem").write_text(leaf + key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(folder / "leaf.pem")
    port = east.agent.get("/v1/agent/service/db-sidecar-proxy")["Port"]
    with (
        contextlib.suppress(ssl.SSLError, ConnectionError),
        socket.create_connection(("127.0.0.1", port), 30) as plain,
        context.wrap_socket(plain, server_hostname=sni) as link,
    ):
        link.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return link.recv(100).startswith(b"HTTP/1.1 200")
    return False


def test_the_built_in_proxy_calls_and_serves_a_peer(agents, tmp_path):
    with contextlib.ExitStack() as stack:
        east = Cluster(stack, agents, tmp_path, "east", (PY,), "allow")
        west = Cluster(stack, agents, tmp_path, "west", (PY,), "allow")
        key = certificates.make_key(Settings())
        config = {"Provider": "consul", "Config": {"PrivateKey": key}}
        west.agent.put("/v1/connect/ca/configuration", config)
        export(east.agent, "west", "db")
        failover = {"*": {"Targets": [{"Peer": "east"}]}}
        west.entry("service-resolver", "db", Failover=failover)
        east.run("db", is_built_in=True)
        local = east.run("web", is_built_in=True, db=to("db"))
        remote = west.run(
            "web",
            is_built_in=True,
            direct=to("db", DestinationPeer="east"),
            gateway=to("db", DestinationPeer="east", MeshGateway={"Mode": "local"}),
            failover=to("db"),
        )
        establish(east.agent, west.agent)

        # A local wildcard does not apply to the peer, which gets the default policy.
        east.intentions({"Name": "*", "Action": "deny"})
        wait_for_denial(local["db"])
        for port in remote.values():
            wait_for_response(port, "/", "db", "east db /")

        roots = west.agent.get("/v1/connect/ca/roots")
        [root] = [root["RootCert"] for root in roots["Roots"] if root["Active"]]
        issuer = certificates.Issuer(certificate=root, private_key=key)
        own = east.agent.get("/v1/connect/ca/roots")["TrustDomain"]
        sni = f"db.default.default.west.external.{own}"
        assert call_as(east, issuer, roots["TrustDomain"], sni, tmp_path)

        east.intentions(
            {"Name": "web", "Action": "allow"},
            {"Name": "*", "Peer": "west", "Action": "deny"},
        )
        wait_for_response(local["db"], "/", "db", "east db /")
        wait_for_denial(remote["direct"])
        # The peer's CA cannot issue the identity of the local web.
        for server_name in (sni, f"db.default.dc1.internal.{own}"):
            assert not call_as(east, issuer, own, server_name, tmp_path)

        east.intentions({"Name": "web", "Peer": "west", "Action": "allow"})
        wait_for_response(remote["direct"], "/", "db", "east db /")
        assert not call_as(east, issuer, own, sni, tmp_path)
        export(east.agent, "west", "other")
        eventually(
            lambda: not call_as(east, issuer, roots["TrustDomain"], sni, tmp_path)
        )
