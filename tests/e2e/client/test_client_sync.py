"""``SyncClient`` across threads, forks and agent restarts."""

import queue
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from client_agents import ROOT_TOKEN, new_token, wait_until_usable
from polling import eventually

from pyconsul_client import (
    ApiError,
    LockLostError,
    LockRules,
    LockTimeoutError,
    SyncClient,
    kv_op,
    registration,
)


def test_threads_share_a_client_and_a_lock(consul):
    lock = consul.lock("counter/lock")
    consul.kv.put("counter", "0")

    def add(_):
        with lock:
            consul.kv.put("counter", str(int(consul.kv.get("counter").value.text) + 1))

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(add, range(40)))
    assert consul.kv.get("counter").value.text == "40"
    assert consul.session.list().value == []
    with (
        consul.lock("counter/lock", timeout=1e-9),
        pytest.raises(LockTimeoutError) as raised,
        consul.lock("counter/lock", timeout=0.1),
    ):
        pass
    assert raised.value.cause is None


def test_a_lost_lock_raises_and_a_leader_starts_again(consul):
    rules, fences = LockRules(lock_delay=0), []

    def work(lock):
        fences.append(lock.fence)
        if len(fences) < 3:
            consul.session.destroy(lock.session)
            eventually(lambda: not lock.held)
        return len(fences)

    with pytest.raises(LockLostError), consul.lock("lost", rules=rules) as lock:
        work(lock)
    assert consul.lead("lost", work, rules=rules) == 3
    assert fences == sorted(set(fences))


def test_a_callback_can_call_the_client_and_fail(consul, caplog):
    seen = queue.Queue()

    def changed(pair):
        seen.put(pair and consul.kv.get(pair.key).value.text)
        if pair is None:
            raise ValueError("a mistake")

    with consul.view(consul.queries.kv_key("followed"), changed) as view:
        assert seen.get(timeout=60) is None
        consul.kv.put("followed", "1")
        assert seen.get(timeout=60) == view.data.text == "1"
    assert "a mistake" in caplog.text


def test_an_iterator_reads_every_page(consul):
    keys = [f"many/{number:03}" for number in range(300)]
    for start in range(0, 300, 50):
        consul.txn.apply([kv_op("set", key, "") for key in keys[start : start + 50]])
    assert [pair.key for pair in consul.kv.iterate("many/", page_size=70)] == keys


def test_a_forgotten_client_leaves_no_thread(server):
    before = set(sys._current_frames())
    assert SyncClient(server.address).status.leader()
    eventually(lambda: set(sys._current_frames()) <= before)


FORKS = """
import gc, os, sys, threading, time
from pyconsul_client import SyncClient

def follow(text):
    client.kv.put("forked", text)
    deadline = time.monotonic() + 60
    while text not in seen:
        assert time.monotonic() < deadline
        time.sleep(0.01)

def read():
    while not done.wait(0.002):
        assert client.kv.get("forked/lock").value.session == lock.session

seen, done = [], threading.Event()
with (
    SyncClient(*sys.argv[1:]) as client,
    client.registration({"Name": "forked"}),
    client.lock("forked/lock") as lock,
):
    client.view(client.queries.kv_key("forked"), lambda p: seen.append(p and p.text))
    reader = threading.Thread(target=read, daemon=True)
    reader.start()
    for number in range(3):
        if not (pid := os.fork()):
            gc.collect()
            assert not lock.held
            follow(f"child {number}")
            sys.exit()  # This leaves the blocks that the parent entered.
        assert os.waitpid(pid, 0)[1] == 0
        follow(f"parent {number}")
    done.set()
    reader.join()
    assert "forked" in client.agent.services()
"""


def test_a_fork_inherits_views_but_not_locks_or_registrations(server):
    done = subprocess.run(
        [
            sys.executable,
            "-Wignore::DeprecationWarning",
            "-c",
            FORKS,
            server.address,
            ROOT_TOKEN,
        ],
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "forked" not in server.get("/v1/agent/services")


def test_a_registration_follows_a_rotated_token(server, tmp_path, monkeypatch):
    monkeypatch.setattr(registration, "INTERVAL_S", 0.05)
    old, new = (new_token(server, 'service "mail" { policy = "write" }') for _ in "12")
    (tmp_path / "token").write_text(old["SecretID"])
    with SyncClient(server.address, token_file=tmp_path / "token") as client:
        with pytest.raises(ApiError, match="403"), client.registration({"Name": "db"}):
            pass
        with client.registration({"Name": "mail", "Port": 25}):
            # Only a new registration resets the port.
            server.put("/v1/agent/service/register", {"Name": "mail", "Port": 1})
            (tmp_path / "token").write_text(new["SecretID"])
            server.request("DELETE", f"/v1/acl/token/{old['AccessorID']}")
            eventually(lambda: client.agent.service("mail").port == 25)
    eventually(lambda: not server.get("/v1/catalog/service/mail"))


def test_a_registration_survives_an_agent_restart(server, consul, monkeypatch, caplog):
    monkeypatch.setattr(registration, "INTERVAL_S", 0.1)
    with (
        consul.registration({"Name": "shop", "ID": "shop-1"}) as first,
        consul.registration({"name": "shop"}, ttl=None),
    ):
        server.stop()
        eventually(lambda: first.error)
        server.start()
        wait_until_usable(server)
        eventually(lambda: len(consul.health.service("shop", passing=True).value) == 2)
        eventually(lambda: list(consul.agent.checks()) == ["service:shop-1:heartbeat"])
    assert consul.agent.services() == {}
    assert "cannot renew the registration of the service shop-1" in caplog.text
