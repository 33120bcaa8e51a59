"""The real consul-dataplane and Envoy, against three servers with ACLs and TLS."""

from contextlib import ExitStack, closing

import dnslib
import pytest
from agentless_cluster import GRPC_PORT, agentless_cluster
from mesh_proxies.real_dataplane import DATAPLANE, MISSING, dataplane, traffic
from mesh_proxies.real_envoy import Application, wait_for_response
from polling import eventually
from public_grpc import bearer, pod, with_status
from running_agent import free_port

pytestmark = [pytest.mark.interop, pytest.mark.skipif(not DATAPLANE, reason=MISSING)]


def resolve(name, port, tcp):
    reply = dnslib.DNSRecord.question(name).send("127.0.0.1", port, tcp, timeout=5)
    return [str(record.rdata) for record in dnslib.DNSRecord.parse(reply).rr]


def intention(action):
    source = {"Name": "web", "Action": action}
    return {"Kind": "service-intentions", "Name": "api", "Sources": [source]}


def test_two_dataplanes_carry_traffic_while_servers_move_them(tmp_path):
    with ExitStack() as stack:
        cluster, ca_file = stack.enter_context(agentless_cluster(tmp_path))
        leader = cluster.leader()
        survivor = next(node for node in cluster.nodes if node is not leader)
        app = stack.enter_context(closing(Application("api")))
        upstream, dns_port = free_port(), free_port()
        api = pod("api", port=free_port(), LocalServicePort=app.port)
        web = pod("web", port=free_port(), upstreams={"api": upstream})
        defaults = {"Kind": "proxy-defaults", "Name": "global"}
        defaults |= {"Config": {"protocol": "http"}, "AccessLogs": {"Enabled": True}}
        leader.put("/v1/config", defaults)
        leader.put("/v1/config", intention("allow"))
        processes = {}
        for name, registration in {"api": api, "web": web}.items():
            leader.put("/v1/catalog/register", registration)
            flags = [f"-consul-dns-bind-port={dns_port}"] * (name == "web")
            server = (leader.address, GRPC_PORT, ca_file)
            processes[name] = stack.enter_context(
                dataplane(tmp_path, f"{name}-1-proxy", bearer(name), *server, *flags)
            )
        wait_for_response(upstream, "/", "localhost", "api /")
        for tcp in (False, True):
            name = "api-sidecar-proxy.service.consul"
            assert resolve(name, dns_port, tcp) == ["127.0.0.1"]

        with traffic(upstream) as results:
            # The leader's share is one of the two proxies.
            log = leader.log.read_text
            eventually(log, lambda text: "moving proxies to other servers" in text)
            sent = len(results)
            eventually(lambda: len(results) > sent + 100)
            leader.kill()
            cluster.leader()
            sent = len(results)
            eventually(lambda: len(results) > sent + 200)
        assert set(results) == {"api /"}

        # Both proxies get updates from their new servers.
        survivor.put("/v1/config", intention("deny"))
        wait_for_response(upstream, "/", "localhost", "403")
        survivor.put("/v1/catalog/register", with_status(api, "critical"))
        wait_for_response(upstream, "/", "localhost", "503")

        def logins():
            return len(survivor.get("/v1/acl/tokens?authmethod=m"))

        assert logins() == 2
        processes["web"].terminate()
        processes["web"].wait(60)
        eventually(logins, lambda count: count == 1)
