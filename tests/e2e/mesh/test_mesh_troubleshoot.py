"""``troubleshoot proxy`` names each cause of a failed request through real Envoys."""

from __future__ import annotations

import contextlib
import json
import socket
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from mesh_proxies.real_envoy import (
    ENVOY,
    PASSING,
    Application,
    envoys,
    fetch,
    wait_for_response,
)
from polling import eventually
from running_agent import RunningAgent, free_port

from pyconsul.cli.commands.troubleshoot import diagnosis, sources

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")

ROOT = "11111111-2222-3333-4444-555555555555"
ACL = {"enabled": True, "default_policy": "deny"}
ACL["tokens"] = {"initial_management": ROOT, "default": ROOT}


class Mesh:
    """One agent with ACLs, and its Envoys."""

    def __init__(self, stack, folder, name):
        (folder := folder / name).mkdir()
        config = json.dumps({"acl": ACL, "ports": {"grpc_tls": free_port()}})
        self.agent = RunningAgent(folder, "-dev", f"-hcl={config}", node=name)
        stack.callback(self.agent.stop)
        self.address = f"127.0.0.1:{self.agent.ports['http']}"
        grpc = f"-grpc-addr=127.0.0.1:{self.agent.ports['grpc']}"
        start = stack.enter_context(envoys(folder, self.address))
        self.start_envoy = partial(start, grpc, f"-token={ROOT}")
        self._stack = stack
        self.admin, self.sidecars = {}, {}

    def register(self, name, sidecar_port, port=1, check=PASSING, **proxy):
        sidecar = {"Port": sidecar_port, "Checks": [check], "Proxy": proxy}
        service = {"Name": name, "Address": "127.0.0.1", "Port": port}
        service["Connect"] = {"SidecarService": sidecar}
        self.agent.put("/v1/agent/service/register", service)

    def run(self, name, **proxy):
        application = Application(name)
        self._stack.callback(application.close)
        self.sidecars[name], self.admin[name] = free_port(), f"127.0.0.1:{free_port()}"
        self.register(name, self.sidecars[name], application.port, **proxy)
        self.start_envoy(f"-sidecar-for={name}", f"-admin-bind={self.admin[name]}")

    def entry(self, kind, name, **fields):
        self.agent.put("/v1/config", {"Kind": kind, "Name": name, **fields})

    def allow(self, destination, source="web", **fields):
        source = {"Name": source} | (fields or {"Action": "allow"})
        self.entry("service-intentions", destination, Sources=[source])

    def troubleshoot(self, *words, proxy="web"):
        admin = f"-envoy-admin-endpoint={self.admin[proxy]}"
        return self.agent.run("troubleshoot", *words, admin, f"-token={self.token}")

    def expect(self, upstream, *texts, status=2, proxy="web", flags=()):
        """Repeat the command, and a request, until the output has all ``texts``."""
        flag = "-upstream-ip" if upstream[0].isdigit() else "-upstream-envoy-id"

        def attempt():
            if upstream in self.ports:
                fetch(self.ports[upstream], "/")
            done = self.troubleshoot("proxy", f"{flag}={upstream}", *flags, proxy=proxy)
            return done.returncode, done.stdout + done.stderr

        def is_expected(result):
            return result[0] == status and all(text in result[1] for text in texts)

        return eventually(attempt, is_expected)[1]


@pytest.fixture(scope="module")
def meshes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("troubleshoot")
    with contextlib.ExitStack() as stack:
        west, east = Mesh(stack, folder, "west"), Mesh(stack, folder, "east")
        east.run("db")
        west.run("db")
        west.entry("service-defaults", "api", Protocol="http")
        west.run("api")
        names = ["db", "api", "sick", "plain", "typo", "stale", "foreign", "down"]
        names += ["alias", "broken"]
        names += ["db?peer=east", "hidden?peer=east", "db?peer=north"]
        west.ports = {name: free_port() for name in names}
        west.upstreams = [
            {"DestinationName": name, "DestinationPeer": peer, "LocalBindPort": port}
            for label, port in west.ports.items()
            for name, _, peer in [label.partition("?peer=")]
        ]
        west.run("web", Upstreams=west.upstreams[:-3])
        transparent = {"OutboundListenerPort": free_port()}
        west.run("job", Mode="transparent", TransparentProxy=transparent)
        # The command needs no more than the token that the sidecar has.
        identity = {"ServiceIdentities": [{"ServiceName": "web"}]}
        west.token = west.agent.request("PUT", "/v1/acl/token", identity)[1]["SecretID"]
        yield west, east


@pytest.fixture
def mesh(meshes):
    return meshes[0]


def test_intentions(mesh):
    mesh.expect("db", "No intention allows connections from web to db")
    mesh.allow("db", "*", Action="deny")
    output = mesh.expect("db", "The intention * => db denies")
    assert output.endswith("Failed checks: intention\n")
    command = output.partition("run 'pyconsul ")[2].partition("'")[0]
    assert mesh.agent.run(*command.split()).returncode == 0
    wait_for_response(mesh.ports["db"], "/", "db", "db /")
    output = mesh.expect("db", "db has 1 of 1 endpoints healthy", status=0)
    assert output.count("[ok]") == len(output.splitlines()) - 1

    mesh.entry("service-resolver", "alias", Redirect={"Service": "db"})
    mesh.expect("alias", "Connections from web to db are allowed", status=0)
    no_api = [f"-http-addr=127.0.0.1:{free_port()}"]
    mesh.expect("db", "[unknown] intention", "refused", status=0, flags=no_api)


def test_http_permissions_and_routes(mesh):
    mesh.allow("api", Permissions=[{"Action": "allow", "HTTP": {"PathPrefix": "/a"}}])
    mesh.expect("api", "web => api has HTTP permissions", status=0)
    mesh.entry("service-defaults", "canary", Protocol="http")
    splits = [{"Weight": 50}, {"Weight": 50, "Service": "canary"}]
    mesh.entry("service-splitter", "api", Splits=splits)
    mesh.expect("api", "api has 1 of 1", "canary has no healthy instance")


def test_no_healthy_instance(mesh):
    mesh.register("sick", free_port(), check={"Name": "disk", "TTL": "1h"})
    mesh.expect("sick", 'no healthy instance. Failing checks: "disk" on node west')
    mesh.agent.put("/v1/agent/service/register", {"Name": "plain"})
    mesh.expect("plain", "plain is registered, but it has no sidecar proxy")
    mesh.expect("typo", "No service called typo is registered")
    mesh.register("down", port := free_port())
    mesh.expect("down", f"Every connection to down at 127.0.0.1:{port} has failed")


def test_certificates(meshes):
    west, east = meshes
    west.register("stale", west.sidecars["db"])
    west.expect("stale", "[failure] certificate", "another service, not stale")
    west.register("foreign", east.sidecars["db"])
    west.expect("foreign", "[failure] certificate", "from an untrusted CA")

    state = sources.read_proxy(west.admin["web"])
    for days, text in ((4, "leaf certificate expired on"), (-1, "is not valid before")):
        now = datetime.now(UTC) + timedelta(days=days)
        findings = diagnosis.diagnose_proxy(state, now)
        assert (
            text in next(item for item in findings if item.status == "failure").message
        )


def test_a_proxy_that_excludes_the_connection_gauge_does_not_fail(meshes):
    west, _ = meshes
    matcher = {"exclusion_list": {"patterns": [{"prefix": "control_plane."}]}}
    config = {"envoy_stats_config_json": json.dumps({"stats_matcher": matcher})}
    upstream = {"DestinationName": "quiet", "LocalBindPort": free_port()}
    west.allow("quiet", source="quiet")
    west.run("quiet", Config=config, Upstreams=[upstream])
    west.expect("quiet", "[warning] xds: Envoy does not", status=0, proxy="quiet")


def test_peered_upstreams(meshes):
    west, east = meshes
    token = eventually(
        lambda: east.agent.request("POST", "/v1/peering/token", {"PeerName": "west"}),
        lambda response: response[0] == 200,
    )[1]
    west.agent.request("POST", "/v1/peering/establish", {"PeerName": "east"} | token)
    exports = [{"Name": "db", "Consumers": [{"Peer": "west"}]}]
    east.entry("exported-services", "default", Services=exports)
    gateway = {"Kind": "mesh-gateway", "Name": "gate", "Port": free_port()}
    gateway |= {"Address": "127.0.0.1", "Checks": [PASSING]}
    east.agent.put("/v1/agent/service/register", gateway)
    east.start_envoy("-gateway=mesh", "-proxy-id=gate")
    west.register("web", west.sidecars["web"], Upstreams=west.upstreams)
    west.expect("db?peer=east", "an intention probably denies web")
    west.expect("hidden?peer=east", "add hidden to the exported-services entry")
    east.allow("db", Action="allow", Peer="west")
    west.expect("db?peer=east", "db in peer east has 1 of 1", status=0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(west, "token", ROOT)
        west.expect("db?peer=north", "The peering with north is missing")


def test_transparent_proxy(mesh):
    path = "/v1/discovery-chain/db"
    [ip] = eventually(lambda: mesh.agent.get(path)["Chain"].get("AutoVirtualIPs"))
    mesh.allow("db")
    denial = "No intention allows connections from job to db"
    mesh.expect(ip, "The address belongs to db", denial, proxy="job")
    sources = [{"Name": name, "Action": "allow"} for name in ("web", "job")]
    mesh.entry("service-intentions", "db", Sources=sources)
    mesh.expect(ip, "db has 1 of 1 endpoints healthy", status=0, proxy="job")
    listing = mesh.troubleshoot("upstreams", proxy="job").stdout.splitlines()
    assert listing[1].split() == [f"-upstream-ip={ip}", "db"]
    mesh.expect("127.9.9.9", "No mesh service", proxy="job")
    mesh.expect(ip, "Envoy has no outbound listener")


def test_rejected_configuration(mesh):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        busy = {"DestinationName": "busy", "LocalBindPort": taken.getsockname()[1]}
        mesh.register("web", mesh.sidecars["web"], Upstreams=[*mesh.upstreams, busy])
        mesh.expect("busy", "Envoy rejected the listener busy:", "change LocalBindPort")
        mesh.expect("nosuch", "no upstream with the ID nosuch. It has alias, api,")
        listing = json.loads(mesh.troubleshoot("upstreams", "-format=json").stdout)
    services = {item["EnvoyID"]: item["Services"] for item in listing}
    assert services.keys() == {*mesh.ports, "busy"}
    assert services["db?peer=east"] == ["db in peer east"]

    cluster = {"@type": "type.googleapis.com/envoy.config.cluster.v3.Cluster"}
    cluster |= {"name": "custom", "type": "STATIC", "lb_policy": "CLUSTER_PROVIDED"}
    [broken] = [item for item in mesh.upstreams if item["DestinationName"] == "broken"]
    broken["Config"] = {"envoy_cluster_json": json.dumps(cluster)}
    mesh.register("web", mesh.sidecars["web"], Upstreams=mesh.upstreams)
    mesh.expect("broken", "Envoy rejected configuration, and lacks the cluster custom")


def test_a_proxy_whose_token_is_denied(mesh):
    mesh.register("orphan", free_port())
    mesh.admin["orphan"] = admin = f"127.0.0.1:{free_port()}"
    bootstrap = ["-sidecar-for=orphan", f"-admin-bind={admin}", f"-token={mesh.token}"]
    mesh.start_envoy(*bootstrap)
    output = mesh.expect("db", "service:write on orphan", proxy="orphan")
    assert output.endswith("Failed checks: xds\n")
    assert mesh.token not in output


def test_a_proxy_follows_the_agents_token_and_reports_stale_data(tmp_path):
    with contextlib.ExitStack() as stack:
        mesh = Mesh(stack, tmp_path, "north")
        agent, mesh.token, mesh.ports = mesh.agent, ROOT, {"db": free_port()}
        identities = [{"ServiceName": name} for name in ("web", "db")]

        def install(**fields):
            token = agent.put("/v1/acl/token", fields)
            agent.put("/v1/agent/token/default", {"Token": token["SecretID"]})
            return f"/v1/acl/token/{token['AccessorID']}"

        mesh.allow("db")
        first = install(ServiceIdentities=identities)
        mesh.run("db")  # The test's requests have no token yet.
        upstream = {"DestinationName": "db", "LocalBindPort": mesh.ports["db"]}
        mesh.run("web", Upstreams=[upstream])
        agent.management_token = ROOT

        def expect_response(is_allowed):
            attempt = partial(fetch, mesh.ports["db"], "/")
            eventually(attempt, lambda result: ("db" in str(result)) == is_allowed)

        expect_response(True)
        second = install(ServiceIdentities=identities)
        agent.request("DELETE", first)
        mesh.allow("db", Action="deny")
        expect_response(False)
        mesh.allow("db")
        mesh.expect("db", "[ok] data", status=0)
        # A token that cannot register the services is not followed.
        install()
        mesh.allow("db", Action="deny")
        expect_response(False)
        mesh.allow("db")
        mesh.expect("db", "[ok] data", status=0)
        agent.request("DELETE", second)
        output = mesh.expect("db", "[failure] data", "ACL not found")
        assert output.endswith("Failed checks: data\n")
