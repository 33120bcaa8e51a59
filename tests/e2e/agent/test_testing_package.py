"""``pyconsul.testing`` as the tests of a project use it."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from dnslib import DNSRecord

from pyconsul.testing import Agent, Cluster, handles, hosts, run_agent, run_cluster
from pyconsul.types.errors import ConfigError
from pyconsul_client import ApiError, TransportError

pytest_plugins = ["pyconsul.testing.plugin"]
LONG_TIMER_S = 0.35  # This is more than the longest election timeout of a test agent.


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def python_start_cpu_s() -> float:
    """Return the mean CPU time that starting an empty Python takes."""
    count = 10
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    for _ in range(count):
        subprocess.run([sys.executable, "-I", "-c", ""], check=True)
    return (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before) / count


class LoopWithoutLongTimers(asyncio.SelectorEventLoop):
    """Postpones long timers, so that a startup that waits for one times out."""

    is_starting = True

    def call_at(self, when, callback, *args, context=None):
        if self.is_starting and when - self.time() > LONG_TIMER_S:
            when += 3600
        return super().call_at(when, callback, *args, context=context)


def test_an_agent_answers_http_and_dns(consul_agent: Agent) -> None:
    body = {"Name": "web", "Port": 8080}
    consul_agent.request("PUT", "/v1/agent/service/register", body)
    consul_agent.wait_for("/v1/catalog/service/web")
    host, port = consul_agent.dns_address
    query = DNSRecord.question("web.service.consul", "SRV")
    answer = DNSRecord.parse(query.send(host, port, timeout=5))
    assert answer.rr[0].rdata.port == 8080


def test_its_client_and_its_environment(consul_agent: Agent) -> None:
    async def put() -> bytes:
        async with consul_agent.client as client:
            await client.kv.put("app/limit", "10")
            found = (await client.kv.get("app/limit")).value
            assert found is not None
            return found.value

    assert asyncio.run(put()) == b"10"
    shown = subprocess.run(
        [sys.executable, "-m", "pyconsul.cli.main", "kv", "get", "app/limit"],
        env=consul_agent.environ,
        capture_output=True,
        text=True,
        check=True,
    )
    assert shown.stdout == "10\n"


def test_errors_of_requests_are_those_of_the_client(consul_agent: Agent) -> None:
    with pytest.raises(ApiError) as caught:
        consul_agent.request("GET", "/v1/kv/absent")
    assert caught.value.status == 404
    with pytest.raises(TimeoutError, match="absent"):
        consul_agent.wait_for("/v1/kv/absent", seconds=0.05)


def test_with_a_token_the_agent_is_locked() -> None:
    services = {"services": [{"name": "db", "port": 5432}]}
    with run_agent(token="first", settings=services) as agent:
        assert agent.environ["CONSUL_HTTP_TOKEN"] == "first"
        agent.wait_for("/v1/catalog/service/db")
        assert agent.request("GET", "/v1/catalog/service/db", token="") == []
        with pytest.raises(ApiError, match="Permission denied"):
            agent.request("PUT", "/v1/kv/a", b"1", token="")

        async def put() -> bool:
            async with agent.client as client:
                return await client.kv.put("a", "1")

        assert asyncio.run(put())


def test_a_locked_cluster_answers_its_token_everywhere() -> None:
    with run_cluster(servers=3, clients=1, token="first") as cluster:
        assert cluster.leader in cluster.servers
        [client] = cluster.clients
        members = client.wait_for("/v1/agent/members", lambda found: len(found) == 4)
        names = {"server-1", "server-2", "server-3", "client-1"}
        assert {one["Name"] for one in members} == names
        for agent in cluster.agents:
            assert agent.request("PUT", "/v1/kv/a", b"1") is True
            with pytest.raises(ApiError, match="Permission denied"):
                agent.request("PUT", "/v1/kv/a", b"1", token="")


def test_nothing_is_left_when_it_ends() -> None:
    threads = threading.active_count()
    level = logging.getLogger().level
    handlers = list(logging.getLogger().handlers)
    with run_agent() as agent:
        assert listens(agent.ports["http"])
        folder = Path(agent._spec.log).parent
        assert folder.is_dir()
    assert not listens(agent.ports["http"])
    assert not folder.exists()
    assert threading.active_count() == threads
    assert logging.getLogger().level == level
    assert logging.getLogger().handlers == handlers


def test_settings_and_flags_reach_the_agent() -> None:
    settings = {"services": [{"name": "db", "port": 5432}], "datacenter": "dc9"}
    with run_agent("-node-meta=rack:7", name="box", settings=settings) as agent:
        told = agent.request("GET", "/v1/agent/self")
        assert told["Config"]["Datacenter"] == "dc9"
        assert told["Config"]["NodeName"] == "box"
        assert told["Meta"]["rack"] == "7"
        assert list(agent.request("GET", "/v1/agent/services")) == ["db"]


def test_an_agent_that_cannot_start_says_why() -> None:
    with pytest.raises(ConfigError, match="invalid config key nope"):
        run_agent(settings={"nope": 1}).__enter__()
    with (
        pytest.raises(RuntimeError, match="invalid config key nope"),
        run_agent(settings={"nope": 1}, process=True),
    ):
        pass


def test_two_agents_keep_their_logs_apart() -> None:
    with run_agent(name="first") as first, run_agent(name="second") as second:
        assert "EventMemberJoin: first" in first.log
        assert "second" not in first.log
        assert "EventMemberJoin: second" in second.log


def test_an_agent_in_a_child_process() -> None:
    with run_agent(process=True) as agent:
        pid = agent._host.pid  # type: ignore[attr-defined]
        assert agent.request("PUT", "/v1/kv/a", b"1") is True
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
    with pytest.raises(TransportError):
        agent.request("GET", "/v1/status/leader")


def test_a_child_has_what_the_tests_have_now(
    consul_child_agent: Agent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MARK", "now")
    monkeypatch.chdir(tmp_path)
    check = {"id": "told", "name": "told", "args": ["sh", "-c", "echo $MARK; pwd"]}
    settings = {
        "enable_local_script_checks": True,
        "checks": [check | {"interval": "1s", "timeout": "1m"}],
    }
    with run_agent(settings=settings, process=True) as agent:
        told = agent.wait_for(
            "/v1/agent/checks", lambda found: found["told"]["Output"], seconds=60
        )
    assert told["told"]["Output"] == f"now\n{tmp_path}\n"
    # Another child is not asked for, nor has it been ended.
    assert consul_child_agent.request("PUT", "/v1/kv/a", b"1") is True


def test_a_child_that_is_killed_is_told_of(consul_child_agent: Agent) -> None:
    os.kill(consul_child_agent._host.pid, signal.SIGKILL)  # type: ignore[attr-defined]
    with pytest.raises(RuntimeError, match="the child process ended, status -9"):
        consul_child_agent.wait_for("/v1/agent/self", lambda _: False, seconds=60)


def test_the_log_of_a_child_is_read_here(consul_child_agent: Agent) -> None:
    assert "EventMemberJoin: node-1" in consul_child_agent.log


def test_a_cluster_survives_its_leader(consul_cluster: Cluster) -> None:
    leader = consul_cluster.leader
    assert len(consul_cluster.followers) == 2
    leader.request("PUT", "/v1/kv/kept", b"yes")
    leader.kill()
    other = consul_cluster.leader
    assert other is not leader
    assert other.request("GET", "/v1/kv/kept?raw") == "yes"
    leader.start()
    # Its own answer, as soon as it has caught up.
    assert leader.wait_for("/v1/kv/kept?raw&stale") == "yes"


def test_a_cluster_in_a_child_process(consul_child_cluster: Cluster) -> None:
    consul_child_cluster.followers[0].kill()
    leader = consul_child_cluster.leader
    assert leader.request("PUT", "/v1/kv/a", b"1") is True


@pytest.mark.parametrize(
    ("make", "python_starts"), [(run_agent, 10), (run_cluster, 45)]
)
def test_they_are_quick_to_start(monkeypatch, make, python_starts) -> None:
    """Startup needs little CPU time and waits for no long timer.

    The limits are about three times the normal CPU time, in starts of an empty Python.
    """
    # Frequent polls would add CPU time in proportion to the machine's load.
    monkeypatch.setattr(handles, "_POLL_S", 0.1)
    ratios: list[float] = []
    # The first start also imports modules, and a stall can cause another election.
    for _ in range(4):
        loop = LoopWithoutLongTimers()
        monkeypatch.setattr(hosts, "loop_factory", lambda one=loop: lambda: one)
        # Each start collects garbage, which must not scan what earlier tests created.
        gc.freeze()
        baseline, before = python_start_cpu_s(), time.process_time()
        with contextlib.suppress(TimeoutError), make():
            ratios.append((time.process_time() - before) / baseline)
            loop.is_starting = False
        if ratios and ratios[-1] < python_starts:
            return
    assert ratios, "startup waits for a long timer"
    assert min(ratios) < python_starts


@pytest.mark.parametrize("counts", [(0, 1), (3, -1)])
def test_a_cluster_without_servers_is_refused(counts: tuple[int, int]) -> None:
    with pytest.raises(ValueError, match="servers and"), run_cluster(*counts):
        pass


def test_start_works_for_running_agents_and_without_a_quorum() -> None:
    with run_cluster(3) as cluster:
        cluster.leader.request("PUT", "/v1/kv/a b/é", b"1")
        for server in cluster.servers:
            server.start()
            server.kill()
            assert not listens(server.ports["http"])
        for server in cluster.servers:
            server.start()
        [entry] = cluster.leader.wait_for("/v1/kv/a%20b/%C3%A9", seconds=60)
        assert entry["Key"] == "a b/é"
