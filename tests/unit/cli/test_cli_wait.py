"""``pyconsul wait`` returns when the cluster is ready, or names what is missing."""

import socket
import threading
import time
from types import SimpleNamespace

import pytest

from pyconsul.cli.commands import wait

NODES = "health/state/passing?filter=CheckID%20%3D%3D%20%22serfHealth%22"
READY = {
    "status/leader": "127.0.0.1:8300",
    "catalog/service/consul?consistent": [],
    "agent/self": {"Config": {"NodeName": "a"}},
    "agent/members": [{"Name": "a"}],
    "health/node/a": [{}],
    NODES: [{}, {}],
    "health/service/web?passing": [{}],
}
WAIT = "wait", "-nodes=2", "-service=web"


@pytest.fixture
def ready(agent):
    for path, body in READY.items():
        agent.answer(f"GET /v1/{path}", body)
    return agent


@pytest.fixture
def timeout_after_one_round(monkeypatch):
    """Let the timeout expire when the first round of checks ends."""
    paused = threading.Event()

    class Thread(threading.Thread):
        def join(self, timeout=None):
            assert paused.wait(60)

    def sleep(seconds):
        paused.set()
        time.sleep(seconds)

    monkeypatch.setattr(wait, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: 0))
    threads = SimpleNamespace(Event=threading.Event, Thread=Thread)
    monkeypatch.setattr(wait, "threading", threads)


@pytest.mark.usefixtures("timeout_after_one_round")
@pytest.mark.parametrize(
    ("path", "body", "status", "text"),
    [
        ("status/leader", "", 200, "the cluster has no leader"),
        ("catalog/service/consul?consistent", b"ACL not found", 403, "ACL not found"),
        ("health/node/a", [], 200, "the node a is not in the catalog"),
        (NODES, [{}], 200, "only 1 of 2 nodes"),
        ("health/service/web?passing", [], 200, "web has no passing instance"),
    ],
)
def test_a_timeout_names_what_is_missing(ready, run, path, body, status, text):
    ready.answer(f"GET /v1/{path}", body, status)
    result, _, error = run(*WAIT, "-timeout=500ms")
    assert result == 1
    assert error.startswith("Not ready after 0.5s: ")
    assert text in error


def test_it_retries_until_the_agent_is_up(ready, run, monkeypatch):
    ready.down = True
    clock = SimpleNamespace(sleep=lambda _: setattr(ready, "down", False))
    monkeypatch.setattr(wait, "time", clock)
    assert run(*WAIT) == (0, "", "")
    assert [request for request, _, _ in ready.asked[:2]] == [
        "GET /v1/status/leader"
    ] * 2


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [("agent/self", b"Permission denied", 403), ("agent/members", [], 200)],
)
def test_a_node_that_acls_hide_is_not_awaited(ready, run, path, body, status):
    ready.answer("GET /v1/health/node/a", [])
    ready.answer(f"GET /v1/{path}", body, status)
    assert run("wait") == (0, "", "")


def test_the_timeout_holds_when_the_agent_never_responds(run):
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"-http-addr=127.0.0.1:{server.getsockname()[1]}"
        status, _, error = run("wait", address, "-timeout=100ms")
    assert (status, error) == (1, "Not ready after 0.1s: the agent does not respond\n")


def node_b(agent, services=("web", "db"), addresses=True, **statuses):
    """Describe the node b. The name of a check is that of its service."""
    node = {"TaggedAddresses": {"lan": "127.0.0.2"} if addresses else None}
    instances = {f"{name}-1": {"Service": name} for name in services}
    agent.answer("GET /v1/catalog/node/b", {"Node": node, "Services": instances})
    statuses = dict.fromkeys(("serfHealth", *services), "passing") | statuses
    checks = [
        {"CheckID": name, "Status": status, "ServiceName": name * (name in services)}
        for name, status in statuses.items()
        if status
    ]
    agent.answer("GET /v1/health/node/b", checks)


@pytest.mark.usefixtures("timeout_after_one_round")
@pytest.mark.parametrize(
    ("state", "flags", "text"),
    [
        ({"db": "critical"}, [], "the check db on the node b is critical"),
        ({"web": "warning"}, ["-service=WEB"], "web on the node b is warning"),
        ({"_node_maintenance": "critical"}, ["-service=web"], "_node_maintenance"),
        ({"services": ["db"]}, ["-service=web"], "b has no instance of web"),
        ({"services": [], "addresses": False}, [], "has not synced its services"),
        (None, [], "the node b is not in the catalog"),
    ],
)
def test_another_nodes_instance_does_not_count(ready, run, state, flags, text):
    ready.answer("GET /v1/catalog/node/b", b"null")
    if state:
        node_b(ready, **state)
    status, _, error = run("wait", "-node=b", *flags)
    assert status == 1
    assert text in error


@pytest.mark.parametrize(
    ("state", "flags"),
    [
        ({}, []),
        ({"db": "critical"}, ["-service=web"]),
        ({"serfHealth": None, "addresses": False}, []),  # An external node
    ],
)
def test_a_node_passes(ready, run, monkeypatch, state, flags):
    node_b(ready, **state)
    monkeypatch.setattr(wait, "time", SimpleNamespace(sleep=lambda _: None))
    assert run("wait", "-node=b", *flags) == (0, "", "")


def test_a_node_that_passes_in_the_middle_of_a_sync_is_awaited(ready, run, monkeypatch):
    node_b(ready, services=["db"])
    later = [{"web": "critical"}, {}, {}]
    clock = SimpleNamespace(sleep=lambda _: node_b(ready, **later.pop(0)))
    monkeypatch.setattr(wait, "time", clock)
    assert run("wait", "-node=b") == (0, "", "")
    assert not later


def test_an_empty_node_name_is_rejected(run):
    assert run("wait", "-node=") == (1, "", "-node must not be empty\n")


def report_servers(agent, index=10, **third):
    healthy = {"Healthy": True, "Voter": True, "LastIndex": index}
    servers = [healthy | {"Name": name} for name in "abc"]
    servers[2] |= third
    status = 200 if servers[2]["Healthy"] else 429
    agent.answer("GET /v1/operator/autopilot/health", {"Servers": servers}, status)


@pytest.mark.usefixtures("timeout_after_one_round")
@pytest.mark.parametrize(
    ("third", "age", "text"),
    [
        ({"Healthy": False}, 0, "the server c is unhealthy"),
        ({"Voter": False}, 0, "only 2 of 3 servers are voters"),
        ({"LastIndex": 9}, 0, "the server c has not caught up"),
        ({}, 4, "has not confirmed"),
    ],
)
def test_voters_fails_until_every_server_has_caught_up(
    ready, run, monkeypatch, third, age, text
):
    monkeypatch.setattr(wait, "_REPORT_AGE_S", age)
    report_servers(ready, **third)
    status, _, error = run("wait", "-voters=3")
    assert (status, text in error) == (1, True), error


def test_voters_accepts_a_follower_that_trails_continuous_writes(
    ready, run, monkeypatch
):
    seconds = []

    def sleep(_):
        seconds.append(1)
        report_servers(ready, 10 + len(seconds), LastIndex=8 + len(seconds))

    clock = SimpleNamespace(sleep=sleep, monotonic=seconds.__len__)
    monkeypatch.setattr(wait, "time", clock)
    report_servers(ready)
    assert run("wait", "-voters=3") == (0, "", "")
    assert len(seconds) == 6
