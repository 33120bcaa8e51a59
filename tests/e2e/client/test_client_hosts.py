"""``SyncClient`` needs no fork hooks, unpatched threads or living main thread."""

import os
import socket
import subprocess
import sys
import time

import pytest

from pyconsul.testing import run_agent
from pyconsul_client import ArgumentError, Read, SyncClient, TransportError

START = """
import atexit, ctypes, os, psutil, signal, sys, threading, time
from pyconsul_client import SyncClient
client = SyncClient(sys.argv[1])
def finish():
    with client.lock("lock"):
        client.kv.put("done", "yes")
"""
FORK = """
from pyconsul_client.sync import handles
handles.REFRESH_S = 60
view = client.view(client.queries.kv_key("a"))
view.wait_ready(60)
while view._entered.thread.loop.idle_s < 0.2:
    time.sleep(0.05)
if not (pid := {fork}):
    signal.alarm(60)
    assert psutil.Process().num_threads() == 1
    client.kv.put("a", "new")
    assert view.data.text == "new"
    finish()
    os._exit(0)
os.waitpid(pid, 0)
"""
GEVENT = """
import asyncio, gevent
from pyconsul_client import Read
index = client.kv.get("a").index
reader = gevent.spawn(client.kv.get, "a", Read(index=index))
seen = gevent.queue.Queue()
client.view(client.queries.kv_key("a"), seen.put)
assert seen.get(timeout=60) is None
descriptors = psutil.Process().num_fds()
for _ in range(30):
    with SyncClient(sys.argv[1]) as other:
        other.kv.put("a", "new")
assert psutil.Process().num_fds() < descriptors + 15
assert reader.get().value.text == seen.get(timeout=60).text == "new"
assert asyncio._get_running_loop() is None
finish()
"""
BUSY_AT_EXIT = """
import gevent
def write(client):
    while True:
        client.kv.put("a", "1")
finish()
for _ in range(12):
    gevent.spawn(write, SyncClient(sys.argv[1]))
gevent.sleep(0.3)
closed = [SyncClient(sys.argv[1]) for _ in range(12)]
for other in closed:
    other.kv.get("a")
gevent.joinall([gevent.spawn(other.close) for other in closed], count=1)
"""
AFTER_EXIT = """
from pyconsul_client.sync import exit_gate, loop_thread, portal
exit_gate.STOP_S = loop_thread.PAUSE_S = portal.CLOSE_S = 600
finish()
atexit._run_exitfuncs()
os.fork() or os._exit(0)
client.close()
"""
PATCH = "from gevent import monkey; monkey.patch_all()"
PROGRAMS = {
    "fork": START + FORK.format(fork="os.fork()"),
    "fork without hooks": START + FORK.format(fork="ctypes.PyDLL(None).fork()"),
    "gevent": PATCH + START + GEVENT,
    "gevent and busy threads at exit": PATCH + START + BUSY_AT_EXIT,
    "gevent and an earlier atexit function": PATCH
    + "\nimport atexit; atexit.register(lambda: finish())"
    + START
    + "client.kv.get('a')",
    "gevent after the atexit functions": PATCH
    + START
    + "client.kv.get('a'); atexit._run_exitfuncs(); finish()",
    "gevent and busy threads after the atexit functions": PATCH
    + START
    + "client.kv.get('a'); atexit._run_exitfuncs()"
    + BUSY_AT_EXIT,
    "gevent, a fork and a close after the atexit functions": PATCH + START + AFTER_EXIT,
    "atexit": START + "atexit.register(finish)",
    "ended main thread": START
    + "threading.Thread(None, lambda: threading.main_thread().join() or finish())"
    ".start()",
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_client_works_with(name):
    with run_agent() as agent:
        argv = [sys.executable, "-Wignore::DeprecationWarning", "-c", PROGRAMS[name]]
        argv.append(f"localhost:{agent.ports['http']}")
        # With this allocator, the use of freed memory crashes more reliably.
        environ = os.environ | {"PYTHONMALLOC": "debug"}
        done = subprocess.run(
            argv, env=environ, capture_output=True, text=True, timeout=100
        )
        assert (done.returncode, done.stderr) == (0, "")
        assert agent.request("GET", "/v1/kv/done?raw") == "yes"


@pytest.mark.parametrize("is_per_call", [False, True])
def test_each_kind_of_call_times_out(is_per_call):
    short = {"timeout": 0.05}
    default, own = ({}, short) if is_per_call else (short, {})
    with (
        socket.create_server(("127.0.0.1", 0)) as frozen,
        SyncClient(f"127.0.0.1:{frozen.getsockname()[1]}", **default) as client,
    ):
        started = time.monotonic()
        for call in (
            lambda: client.kv.get("a", **own),
            lambda: client.kv.get("a", Read(index=1, wait=0.01), **own),
            lambda: client.kv.put("a", "", **own),
            lambda: list(client.kv.iterate("a", **own)),
            lambda: client.request("GET", "/v1/status/leader", **own),
        ):
            with pytest.raises(TransportError):
                call()
        assert time.monotonic() - started < 25
        with pytest.raises(ArgumentError, match="timeout must be"):
            client.kv.get("a", timeout="5s")


def test_the_timeout_of_a_call_can_exceed_the_default():
    with run_agent() as agent, SyncClient(agent.address, timeout=1e-6) as client:
        assert client.kv.put("a", "1", timeout=60)
