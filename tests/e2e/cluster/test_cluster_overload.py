"""An overloaded leader delays reads, reports it, and keeps its leadership."""

import contextlib
import socket

import msgpack
from cluster import running

CONNECTIONS = 90
READS = 100
"""Reads that each connection sends at once. Together they need seconds of CPU."""


def http_reads(connection):
    """Return requests that share no response, because each has a different URL."""
    request = b"GET /v1/kv/k?recurse&n=%d-%d HTTP/1.1\r\nHost: a\r\n%b\r\n"
    gzip = b"Accept-Encoding: gzip\r\n"
    reads = b"".join(request % (connection, n, gzip) for n in range(READS - 1))
    return reads + request % (connection, READS, b"Connection: close\r\n")


def rpc_reads(connection):
    return b"\0" + b"".join(
        msgpack.packb({"Seq": n, "ServiceMethod": "KVS.ListKeys"})
        + msgpack.packb(
            {"Datacenter": "dc1", "Prefix": "k", "Seperator": f"{connection}-{n}"}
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
        for batch in range(6):
            keys = (f"k/{batch}/{n}" for n in range(64))
            leader.put("/v1/txn", [{"KV": {"Verb": "set", "Key": key}} for key in keys])
        term = leader.get("/v1/agent/self")["Stats"]["raft"]["term"]

        def connect(port):
            client = socket.create_connection((leader.address, port), timeout=60)
            return stack.enter_context(client)

        pairs = [(connect(8500), connect(8300)) for _ in range(CONNECTIONS)]
        for number, (http, rpc) in enumerate(pairs):
            http.sendall(http_reads(number))
            rpc.sendall(rpc_reads(number))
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
