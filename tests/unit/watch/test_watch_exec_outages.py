"""``exec`` on many nodes, through generated outages, in virtual time.

The caller, each agent's ``RemoteExec``, the HTTP API and the state store are the real
code. Only the network and the command itself are emulated.
"""

import asyncio
import json
from collections import Counter, defaultdict
from random import Random
from types import SimpleNamespace

import pytest
from exec_world import Servers
from jumping_time import run
from scale import scaled

from pyconsul.agent.api import remote_exec
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.types.records import UserEvent
from pyconsul_client import Client
from pyconsul_client.errors import ClientError
from pyconsul_watch.remote_exec.broadcast import Broadcast
from pyconsul_watch.remote_exec.collector import Collector
from pyconsul_watch.remote_exec.job import Session
from pyconsul_watch.remote_exec.results import NodeResponse

LINES = [b"1", b"2", b"3"]


class Node:
    """An agent's connection to the servers, whose token can be denied for a while."""

    def __init__(self, servers, name, is_doomed):
        self.servers, self.is_doomed = servers, is_doomed
        self.denials = servers.random.choice((0, 0, 8))
        self.agent = remote_exec.RemoteExec(name, self, str)

    def call(self, method, args):
        return asyncio.ensure_future(self._call(method, args))

    async def _call(self, method, args):
        await self.servers.find_leader()
        if method == "KVS.Apply" and "/out/" in args.dir_ent.key:
            if self.is_doomed:
                await asyncio.Future()
            if self.denials:
                self.denials -= 1
                raise PermissionDeniedError
        reply = await self.servers.ask(method, args)
        await self.servers.find_leader()  # The reply to an applied write can be lost.
        return reply


def execute(monkeypatch, random, names, outages, doomed=()):
    """Return the caller's results, each node's output, and counts of the commands."""
    commands, output = Counter(), defaultdict(list)

    async def command(job, results, is_leaving):
        commands["started"] += 1
        for line in LINES:
            await asyncio.sleep(random.uniform(0, 2))
            await results.output(line)
        commands["finished"] += 1
        return 0

    async def show(response):
        if response.data:
            output[response.node].append(response.data)

    async def main():
        servers = Servers(random)
        await servers.node()
        session = Session(Client(transport=servers, environ={}), "_rexec")
        await session.create("test")
        await session.upload({"Command": "true"}, 2.0)
        payload = json.dumps({"Prefix": "_rexec", "Session": session.id}).encode()
        loop = asyncio.get_running_loop()
        for start, end in outages:
            loop.call_later(start, servers.set_leader, False)
            loop.call_later(end, servers.set_leader, True)
        for name in names:
            agent = Node(servers, name, name in doomed).agent
            for _ in range(2):  # Gossip can deliver an event again.
                event = UserEvent(name="_rexec", payload=payload)
                loop.call_later(random.random(), agent.receive, event)
        collector = Collector(session, 2.0, show)
        await collector.run(None)
        if not outages:  # Only the output that came with the last exit status remains.
            keys = (await session.client.kv.keys(session.key_prefix)).value
            commands["stored"] = sum("/out/" in key for key in keys)
        return collector.results

    monkeypatch.setattr(remote_exec, "_execute", command)
    return run(main), output, commands


@pytest.mark.parametrize("seed", range(scaled(20, 500, quick=5)))
def test_every_command_runs_once_to_its_end(seed, monkeypatch):
    random = Random(seed)
    names = [
        f"n{n}"
        for n in range(
            random.randint(1, 6) if seed % 20 else scaled(200, 200, quick=70)
        )
    ]
    doomed = set(random.sample(names, random.randint(0, 1)))
    outages, end = [], 0.0
    for _ in range(random.randint(1, 3)):
        start = end + random.uniform(0, random.choice((0.5, 5)))
        end = start + random.uniform(0.5, random.choice((3, 30)))
        outages.append((start, end))
    results, output, commands = execute(monkeypatch, random, names, outages, doomed)
    assert output == dict.fromkeys(set(names) - doomed, LINES)
    assert commands == Counter(started=len(names), finished=len(output))
    assert (results.exited, results.unfinished) == (output.keys(), doomed)
    assert results.failed == bool(doomed)


def test_a_lasting_outage_is_an_error(monkeypatch):
    with pytest.raises(ClientError, match="No cluster leader"):
        execute(monkeypatch, Random(1), ["n1"], [(0, 1e6)])


def test_output_is_deleted_once_it_has_been_read(monkeypatch):
    _, output, commands = execute(monkeypatch, Random(1), ["n1", "n2"], [])
    assert output == {"n1": LINES, "n2": LINES}
    assert commands["stored"] <= 1


@pytest.mark.parametrize(
    ("writes", "end"),
    [(range(100), 30), (range(19, 100, 20), 59), ((0, 1, 2, 90, 91), None)],
)
def test_a_hangup_ends_only_a_command_that_keeps_writing(writes, end):
    async def main():
        flags = SimpleNamespace(text=str, switch=lambda _: False, seconds=lambda _: 2)
        job = Broadcast(flags, None, {})
        job.hang_up()
        for second in range(100):
            try:
                await job._show(NodeResponse("n1", "out", b"x" * (second in writes)))
            except asyncio.CancelledError:
                return second
            await asyncio.sleep(1.001)
        return None

    assert run(main) == end
