"""An overloaded leader delays reads, reports it, and keeps its leadership."""

import contextlib
import socket
from urllib.parse import urlencode

import msgpack
from cluster import running

CONNECTIONS = 30
READS = 30
"""Reads that each connection sends together. In total they need seconds of CPU."""


def expensive_filter(*unique):
    """Return a filter that is slow to parse and that no other request has."""
    name = "-".join(map(str, unique))
    return " or ".join(f'Node == "{name}-{n}"' for n in range(150))


def http_reads(connection):
    requests = []
    for n in range(READS):
        query = urlencode({"filter": expensive_filter("http", connection, n)})
        close = "Connection: close\r\n" if n == READS - 1 else ""
        target = f"/v1/catalog/nodes?consistent&{query}"
        requests.append(f"GET {target} HTTP/1.1\r\nHost: a\r\n{close}\r\n")
    return "".join(requests).encode()


def rpc_reads(connection):
    return b"\0" + b"".join(
        msgpack.packb({"Seq": n, "ServiceMethod": "Catalog.ListNodes"})
        + msgpack.packb(
            {"Datacenter": "dc1", "Filter": expensive_filter(connection, n)}
        )
        for n in range(READS)
    )


def count_http_responses(client):
    with client.makefile("rb") as file:
        return file.read().count(b"HTTP/1.1 200 OK\r\n")


def count_rpc_responses(client):
    with client.makefile("rb", buffering=0) as file:
        values = msgpack.Unpacker(file)
        pairs = [(values.unpack(), values.skip()) for _ in range(READS)]
    return sum(not header["Error"] for header, _ in pairs)


def count_of(node, metric):
    """Return how many samples a metric has recorded."""
    text = node.get("/v1/agent/metrics?format=prometheus")
    lines = [line for line in text.splitlines() if line.startswith(f"{metric}_count")]
    return sum(float(line.split()[-1]) for line in lines)


def test_an_overloaded_leader_keeps_its_leadership(tmp_path):
    settings = {"telemetry": {"prometheus_retention_time": "1h"}}
    with (
        running(tmp_path, 3, tcp=True, settings=settings) as cluster,
        contextlib.ExitStack() as stack,
    ):
        leader = cluster.leader()
        term = leader.get("/v1/agent/self")["Stats"]["raft"]["term"]

        def connect(port):
            client = socket.create_connection((leader.address, port), timeout=60)
            return stack.enter_context(client)

        pairs = [(connect(8500), connect(8300)) for _ in range(CONNECTIONS)]
        loads = [(http_reads(n), rpc_reads(n)) for n in range(CONNECTIONS)]
        for (http, rpc), (http_load, rpc_load) in zip(pairs, loads, strict=True):
            http.sendall(http_load)
            rpc.sendall(rpc_load)
        assert leader.put("/v1/kv/during", b"overload") is True
        for http, rpc in pairs:
            assert count_http_responses(http) == READS
            assert count_rpc_responses(rpc) == READS

        for node in cluster.servers:
            assert node.get("/v1/agent/self")["Stats"]["raft"]["term"] == term
            assert "EventMemberFailed" not in node.log.read_text()
        assert cluster.leader() is leader
        assert count_of(leader, "consul_runtime_request_delay") > CONNECTIONS
        assert count_of(leader, "consul_runtime_loop_lag") > 0
