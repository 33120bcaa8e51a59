"""No input on any listener stalls an agent or makes it use much memory.

``pytest --scale=full -s tests/e2e/security/test_listener_costs.py -k flood`` runs
the long form of the flood and prints its figures.
"""

from __future__ import annotations

import itertools
import socket
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from listener_inputs import FLOOD, INPUTS, UNFINISHED, Input, parser_cases
from metered_agent import MeteredAgent
from parser_samples import parser_inputs
from running_agent import free_port
from scale import scaled

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

CPU_S = 1.5
FLOOD_SECONDS = scaled(3, 30)


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    running = MeteredAgent(tmp_path_factory.mktemp("metered"))
    try:
        # The first connection imports and starts the xDS server.
        first = next(one for one in INPUTS if one.port == "grpc")
        first.send(running, first.build(running))
        yield running
        assert "Traceback" not in running.log.read_text()
    finally:
        running.stop()


def test_every_listener_has_inputs_at_and_beyond_its_limits(agent):
    names = {port: name for name, port in agent.ports.items()}
    listeners = {
        (names.get(one.laddr.port), "tcp" if one.type == socket.SOCK_STREAM else "udp")
        for one in psutil.Process(agent.process.pid).net_connections()
        if not one.raddr
    }
    assert {name for name, _ in listeners} == set(agent.ports)
    for is_beyond in (False, True):
        cases = [one for one in INPUTS if one.is_beyond == is_beyond]
        assert {(one.port, one.transport) for one in cases} == listeners


def assert_cheap(agent, case: Input):
    data = case.build(agent)
    # A garbage collection or a busy machine can lengthen one measurement.
    for _ in range(3):
        with agent.measure() as cost:
            response = case.send(agent, data)
            assert agent.request("GET", "/v1/kv/ready?raw") == (200, b"1")
        assert case.matches(response), response[-300:]
        assert cost.growth_mib <= case.growth_mib, cost
        if cost.stall_s <= case.stall_s and cost.cpu_s <= CPU_S:
            break
    assert cost.cpu_s <= CPU_S, cost
    assert cost.stall_s <= case.stall_s, cost


@pytest.mark.parametrize(
    "case", INPUTS, ids=lambda one: f"{one.port}-{one.transport}-{one.name}"
)
def test_an_input_is_cheap(agent, case):
    assert_cheap(agent, case)


def flood(agent, cases, seconds):
    """Send ``cases`` on 50 connections while a valid token reads and writes."""
    inputs = [(case, case.build(agent)) for case in cases]
    numbers, sent, stop = itertools.count(), Counter(), threading.Event()

    def repeat(case, data):
        while not stop.is_set():
            unique = b"%06d" % next(numbers)
            has_mark = b"UNIQUE" in data[:99]
            case.send(agent, data.replace(b"UNIQUE", unique) if has_mark else data, 2)
            sent[case.name] += 1

    state, value, latencies = agent.raft_state(), bytes(512 << 10), []
    with agent.measure() as cost, ThreadPoolExecutor(50) as pool:
        clients = [pool.submit(repeat, *inputs[n % len(inputs)]) for n in range(50)]
        try:
            end = time.monotonic() + seconds
            while (start := time.monotonic()) < end:
                assert agent.request("PUT", "/v1/kv/flood", value) == (200, b"true")
                assert agent.request("GET", "/v1/kv/flood?raw") == (200, value)
                latencies.append(time.monotonic() - start)
                time.sleep(0.5)
        finally:
            stop.set()
        for client in clients:
            client.result()
    print(f"\n{cost}\nsent: {dict(sent)}")
    print(f"{len(latencies)} writes and reads, slowest pair: {max(latencies):.2f} s")
    assert agent.raft_state() == state == ("Leader", state[1])
    assert len(sent) == len(cases)
    assert cost.growth_mib <= 150
    assert cost.stall_s <= 0.05


def test_a_flood_of_anonymous_input(agent):
    flood(agent, FLOOD, FLOOD_SECONDS)


def test_a_flood_of_unfinished_requests_and_gossip_messages(agent):
    flood(agent, UNFINISHED, FLOOD_SECONDS)


@pytest.fixture(scope="module")
def member_port():
    """A port that ignores the agent's probes of the members that an input announces."""
    port = free_port()
    with socket.socket() as stream, socket.socket(type=socket.SOCK_DGRAM) as packets:
        stream.bind(("127.0.0.1", port))
        packets.bind(("127.0.0.1", port))
        yield port


# This test is last, because its gossip inputs add members.
@pytest.mark.parametrize("case", parser_cases(), ids=lambda one: one.name)
def test_a_parser_input_is_cheap(agent, case, member_port, monkeypatch):
    monkeypatch.setattr(parser_inputs, "MEMBER_PORT", member_port)
    assert_cheap(agent, case)
