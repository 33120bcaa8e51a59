"""Workers share a registration through recycling, kills, releases and maintenance."""

import contextlib
import json
import random
import signal
import subprocess
import sys

import pytest
from client_agents import ROOT_TOKEN
from polling import eventually
from scale import scaled

WORKER = """
import json, sys
from pyconsul_client import SyncClient
with SyncClient(*sys.argv[1:3]).registration(**json.loads(sys.argv[3])):
    print(flush=True)
    sys.stdin.read()
"""
TTL = {"TTL": "1h"}
RELEASES = [
    ({}, set()),
    ({"Check": TTL}, {"service:ID"}),
    ({"check": TTL, "Checks": [TTL]}, {"service:ID:1", "service:ID:2"}),
    ({"Checks": [TTL | {"CheckID": "own"}, TTL]}, {"own", "service:ID:2"}),
]


@pytest.fixture
def start(server, tmp_path, monkeypatch):
    def worker(**arguments):
        argv = sys.executable, "-c", WORKER, server.address, ROOT_TOKEN
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = subprocess.Popen([*argv, json.dumps(arguments)], **pipes)
        assert stack.enter_context(process).stdout.readline()
        return process

    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with contextlib.ExitStack() as stack:
        yield worker
    server.request("PUT", "/v1/agent/service/deregister/ID")


@pytest.mark.parametrize("seed", range(scaled(1, 10)))
def test_the_agent_has_the_checks_of_the_newest_worker(server, start, seed):
    rng, workers, checks, maintenance = random.Random(seed), [], set(), set()
    for _ in range(12):
        step = rng.choice(["start", "start", "stop", "stop all", "kill", "maintenance"])
        if step == "start" or not workers:
            fields, own = rng.choice(RELEASES)
            workers.append(start(definition={"Name": "shop", "ID": "ID"} | fields))
            checks = own | {"service:ID:heartbeat"}
        elif step == "maintenance":
            server.put("/v1/agent/service/maintenance/ID?enable=true")
            maintenance = {"_service_maintenance:ID"}
        else:
            leaving = rng.sample(workers, len(workers) if step == "stop all" else 1)
            for process in leaving:
                process.kill() if step == "kill" else process.stdin.close()
            for process in leaving:
                process.wait(60)
                workers.remove(process)
            if not workers and step != "kill":
                checks, maintenance = set(), set()
        assert server.get("/v1/agent/checks").keys() == checks | maintenance, step


def test_sigterm_deregisters_before_it_takes_effect(server, start):
    first, second = (start(definition={"Name": "ID"}, drain=d) for d in (0, 600))
    server.put("/v1/agent/service/maintenance/ID?enable=true")
    first.terminate()
    assert first.wait(60) == -signal.SIGTERM
    assert "_service_maintenance:ID" in server.get("/v1/agent/checks")
    second.terminate()
    eventually(lambda: not server.get("/v1/agent/services"))
    assert second.poll() is None
    second.terminate()
    assert second.wait(60) == -signal.SIGTERM
