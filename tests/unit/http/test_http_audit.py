"""The audit log on real connections, over a fake cluster."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import threading
import time
from collections import Counter

import httpx
import pytest
from http_fakes import FakeCaller
from polling import until_async

from pyconsul.acl.resolver import AllowAllResolver
from pyconsul.config.audit import AuditSink, audit_config
from pyconsul.http.audit import log, sink
from pyconsul.http.audit.files import open_output
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.wire.server import HttpServer
from pyconsul.types.acl import ACLToken
from pyconsul.types.messages import Reply
from pyconsul_support.limits import Limit

SECRET = "aaaaaaaa-1111-2222-3333-444444444444"
OTHER = "bbbbbbbb-5555-6666-7777-888888888888"
UNKNOWN = "cccccccc-9999-0000-1111-222222222222"
TOKENS = {
    SECRET: ACLToken(accessor_id="alice", description="Alice"),
    OTHER: ACLToken(accessor_id="bob"),
    "plain-secret": ACLToken(accessor_id="carol"),
}
both_protocols = pytest.mark.parametrize("http2", [False, True], ids=["h1", "h2"])


class Resolver(AllowAllResolver):
    lookup = None

    def prepare(self, token):
        return self.lookup

    def token_record(self, token):
        return None if self.lookup else TOKENS.get(token)


class Disk:
    def __init__(self):
        self.data = b""
        self.is_full = False
        self.responds = threading.Event()
        self.responds.set()

    def append(self, data, start):
        assert self.responds.wait(60)
        if self.is_full:
            raise OSError(errno.ENOSPC, "")
        self.data += data[start:]
        return len(data)

    def close(self):
        pass


class Agent:
    def __init__(self, config):
        self.caller, self.resolver, self.disk = FakeCaller(), Resolver(), Disk()
        self.caller.put("a", b"1")
        options = HttpOptions(node_name="n", datacenter="dc1")
        routes = build_routes(options)
        self.server = HttpServer(self.caller, routes, options, self.resolver)
        self.server.app.has_lease = lambda: True
        self.audit = log.AuditLog(config, self.server.app, "recovery".__eq__)
        self.server.audit = self.audit

    async def events(self):
        assert await self.audit.sinks[0].written()
        return [json.loads(line)["payload"] for line in self.disk.data.splitlines()]

    async def results(self):
        """Check that the events form pairs, and return the completion events."""
        events = await self.events()
        assert len({one["id"] for one in events}) == len(events)
        starts = [one for one in events if one["stage"] == "OperationStart"]
        ends = [one for one in events if one["stage"] == "OperationComplete"]
        assert sorted(one["id"] for one in starts) == sorted(
            one["request"]["id"] for one in ends
        )
        return ends

    async def statuses(self):
        return [one["response"]["status"] for one in await self.results()]


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr(sink, "BATCH_S", 0)
    monkeypatch.setattr(sink, "RETRY_S", 0.001)

    async def main(work, http2, guarantee, filters):
        sinks = {"s": {"path": "unused", "delivery_guarantee": guarantee}}
        agent = Agent(audit_config({"enabled": True, "sink": sinks, "filter": filters}))
        monkeypatch.setattr(log, "open_output", lambda *_: agent.disk)
        await agent.audit.open()
        _, port = await agent.server.start("127.0.0.1", 0)
        try:
            async with httpx.AsyncClient(
                base_url=f"http://127.0.0.1:{port}",
                headers={"X-Consul-Token": SECRET},
                http1=not http2,
                http2=http2,
                verify=False,
                trust_env=False,
                timeout=60,
            ) as client:
                await asyncio.wait_for(work(agent, client), 60)
        finally:
            agent.disk.responds.set()
            await agent.server.stop()
            await agent.audit.close()

    return lambda work, http2=False, guarantee="best-effort", **filters: asyncio.run(
        main(work, http2, guarantee, filters)
    )


@both_protocols
def test_cache_hits_are_logged_for_their_own_token(run, http2):
    async def work(agent, client):
        for token in (SECRET, OTHER) * 4:
            await client.get("/v1/kv/a", headers={"X-Consul-Token": token})
        assert len(agent.caller.calls) == 4
        results = await agent.results()
        assert [one["auth"]["accessor_id"] for one in results] == ["alice", "bob"] * 4
        assert await agent.statuses() == ["200"] * 8
        for one in results:
            del one["request"]["id"]
        assert results[0]["request"] == results[6]["request"]

    run(work, http2)


@both_protocols
@pytest.mark.parametrize("blocks", [True, False])
def test_every_client_of_a_shared_response_is_logged(run, http2, blocks):
    async def work(agent, client):
        agent.caller.index = 1 if blocks else 0  # The fake holds reads at its index.
        path = "/v1/kv/a?index=1" if blocks else "/v1/kv/a"
        agent.server.coalescer.release_slow = lambda now: None
        waiting = [asyncio.ensure_future(client.get(path)) for _ in range(4)]
        await until_async(lambda: agent.disk.data.count(b"OperationStart") == 4)
        assert len(agent.caller.held) == 1
        while not all(one.done() for one in waiting):
            while agent.caller.held:
                agent.caller.held.pop().set_result(Reply(None, 2))
            await asyncio.sleep(0.001)
        assert len(agent.caller.calls) == (1 if blocks else 2)
        assert await agent.statuses() == ["404"] * 4
        peers = {one["request"]["remote_addr"] for one in await agent.results()}
        assert len(peers) == (1 if http2 else 4)

    run(work, http2)


@both_protocols
def test_disconnected_clients_complete_with_499(run, http2):
    async def work(agent, client):
        path = "/v1/kv/a?index=1"
        waiting = [asyncio.ensure_future(client.get(path)) for _ in range(3)]
        await until_async(lambda: agent.disk.data.count(b"OperationStart") == 3)
        await agent.server.stop()
        await asyncio.gather(*waiting, return_exceptions=True)
        await until_async(lambda: agent.disk.data.count(b"OperationComplete") == 3)
        assert await agent.statuses() == ["499"] * 3

    run(work, http2)


def test_events_wait_for_the_token_lookup_but_the_request_does_not(run):
    async def work(agent, client):
        lookup = agent.resolver.lookup = asyncio.get_running_loop().create_future()
        for _ in range(3):
            assert (await client.get("/v1/nothing")).status_code == 404
        assert await agent.events() == []
        agent.resolver.lookup = None
        lookup.set_result(None)
        await until_async(lambda: not agent.audit.unresolved)
        assert [one["auth"]["description"] for one in await agent.results()] == [
            "Alice"
        ] * 3

    run(work)


def junk(count):
    return "".join(f"p{number}&" for number in range(count))


def test_no_secret_reaches_the_log(run):
    shown = {
        f"/v1/kv/a?raw&token={OTHER}&dc=dc1": "/v1/kv/a?raw&dc=dc1",
        f"/v1/kv/a?raw;token={UNKNOWN}": "/v1/kv/a?raw%3Btoken=<hidden>",
        "/v1/kv/a?Token=abc&next=%3Ftoken%3Dabc": (
            "/v1/kv/a?Token=<hidden>&next=%3Ftoken%3D<hidden>"
        ),
        f"/v1/kv/{SECRET}/{OTHER}": "/v1/kv/<hidden>/bbbbbbbb-<hidden>",
        "/v1/kv/plain-secret?token=plain-secret": "/v1/kv/<hidden>",
        f"/v1/kv/a?filter={UNKNOWN}": "/v1/kv/a?filter=cccccccc-<hidden>",
        f"/v1/acl/token/{UNKNOWN}/clone": "/v1/acl/token/cccccccc-<hidden>/clone",
        "/v1/acl/token/plain": "/v1/acl/token/<hidden>",
        "/v1/acl/token/self": "/v1/acl/token/self",
        "/v1/acl/info/legacy": "/v1/acl/info/<hidden>",
        "/v1//acl/destroy//legacy": "/v1//acl/destroy//<hidden>",
        f"/typo/{UNKNOWN}?token={OTHER}": "/typo/cccccccc-<hidden>",
        # These names are data. An invalid token cannot be used to hide one.
        f"/v1/kv/{UNKNOWN}?release={UNKNOWN}": f"/v1/kv/{UNKNOWN}?release={UNKNOWN}",
        "/v1/kv/payments?token=payments": "/v1/kv/payments",
        "/v1/kv/%22%0A%FF%25d": "/v1/kv/%22%0A%FF%25d",
        "/v1/kv/" + "x" * 5000: "/v1/kv/" + "x" * 2041 + "...",
        "/v1/kv/a?" + "b&" * 50: "/v1/kv/a?" + "b&" * 32 + "...",
        # No parameter that decides what a request does can be pushed out of the event.
        "/v1/kv/a?" + "b&" * 50 + "recurse": "/v1/kv/a?" + "b&" * 32 + "recurse&...",
        f"/v1/kv/a?{junk(63)}recurse": f"/v1/kv/a?{junk(63)}recurse",
        "/ui/dc1/kv?q=hunter2&seq=1": "/ui/dc1/kv?q=<hidden>&seq=1",
        "/v1/kv/token=a/prod/db": "/v1/kv/token%3Da/prod/db",
        "/v1/kv/a%3Ftoken=abc/prod": "/v1/kv/a%3Ftoken%3D<hidden>/prod",
        f"/v1/kv/a?{junk(64)}recurse": f"/v1/kv/a?{junk(64)}...",
    }

    async def work(agent, client):
        for target in shown:
            await client.get(target, headers={"User-Agent": f"tool {OTHER}"})
        results = await agent.results()
        assert [one["request"]["endpoint"] for one in results] == [*shown.values()]
        assert results[-1]["response"]["status"] == "400"
        assert results[11]["auth"]["accessor_id"] == "bob"
        assert results[13]["auth"]["description"] == "Unresolved token"
        for secret in TOKENS:
            assert secret.encode() not in agent.disk.data

    run(work)


def test_filters_exclude_matching_events_also_from_cache_hits(run):
    async def work(agent, client):
        for _ in range(4):
            await client.get("/v1/kv/a")
            await client.get("/v1/kv/quiet/a")
        await client.put("/v1/kv/quiet/a", content=b"1")
        assert Counter(
            (one["request"]["operation"], one["request"]["endpoint"], one["stage"])
            for one in await agent.events()
        ) == {
            ("GET", "/v1/kv/a", "OperationComplete"): 4,
            ("PUT", "/v1/kv/quiet/a", "OperationComplete"): 1,
        }

    run(
        work,
        starts={"stages": ["OperationStart"]},
        reads={"endpoints": ["/v1/kv/quiet/*"], "operations": ["GET"]},
    )


@both_protocols
def test_enforced_delivery_writes_the_event_before_the_handler_runs(run, http2):
    async def work(agent, client):
        for _ in range(3):
            await client.get("/v1/kv/a")
        await agent.events()
        agent.disk.responds.clear()
        read = asyncio.ensure_future(client.get("/v1/kv/a"))
        await until_async(lambda: agent.audit.sinks[0].queued_bytes)
        assert len(agent.caller.calls) == 3
        assert not read.done()
        agent.disk.responds.set()
        assert (await read).status_code == 200
        assert await agent.statuses() == ["200"] * 4

    run(work, http2, "enforced")


@both_protocols
def test_enforced_delivery_rejects_requests_until_the_disk_recovers(run, http2, caplog):
    async def work(agent, client):
        agent.disk.is_full = True
        for _ in range(2):
            assert (await client.put("/v1/kv/b", content=b"1")).status_code == 503
        assert not agent.caller.calls
        assert (await client.get("/v1/kv/a")).status_code == 200  # It is filtered.
        agent.disk.is_full = False
        await until_async(lambda: agent.audit.sinks[0].is_available)
        assert (await client.put("/v1/kv/b", content=b"1")).status_code == 200
        assert await agent.statuses() == ["503", "503", "200"]

    run(work, http2, "enforced", reads={"operations": ["GET"]})
    assert caplog.text.count('audit.sink[s].path" error="no space left') == 1


def test_enforced_delivery_rejects_requests_while_a_write_stalls(run, monkeypatch):
    async def work(agent, client):
        agent.disk.responds.clear()
        with monkeypatch.context() as patch:
            patch.setattr(sink, "STALL_S", 0.001)
            for _ in range(2):
                assert (await client.put("/v1/kv/b")).status_code == 503
        assert not agent.caller.calls

    run(work, guarantee="enforced")


def test_best_effort_drops_and_counts_events_while_the_disk_hangs(run, monkeypatch):
    monkeypatch.setattr(Limit, "known", {})
    monkeypatch.setattr(sink, "QUEUE_BYTES", Limit(2000, "test"))

    async def work(agent, client):
        agent.disk.responds.clear()
        for _ in range(10):
            assert (await client.get("/v1/kv/a")).status_code == 200
        agent.disk.responds.set()
        dropped = agent.audit.sinks[0].dropped
        assert dropped > 10
        assert len(await agent.events()) == 20 - dropped

    run(work)


def write(output, data):
    offset = 0
    while offset < len(data):
        offset = output.append(data, offset)


def test_files_rotate_between_lines_and_old_ones_are_deleted(tmp_path):
    (tmp_path / "audit-notes.json").write_text("unrelated")
    path = str(tmp_path / "audit.json")
    settings = AuditSink(
        name="s", path=path, rotate_bytes=10, rotate_max_files=2, mode=0o660
    )
    output = open_output(settings)
    write(output, b"aaa\nbbb\nccc\nddd\nlonger than a file\neee\n")
    output.close()
    *files, unrelated = sorted(tmp_path.iterdir())
    assert unrelated.name == "audit-notes.json"
    assert [one.read_text() for one in files] == [
        "ccc\nddd\n",
        "longer than a file\n",
        "eee\n",
    ]
    assert {one.stat().st_mode & 0o777 for one in files} == {0o660}


@pytest.mark.parametrize(
    ("age_h", "texts"), [(1, ["", "a\nb\n"]), (25, ["a\n", "b\n"])]
)
def test_a_restart_in_place_continues_a_file_until_it_is_due(tmp_path, age_h, texts):
    path, hour = str(tmp_path / "audit.json"), 3600 * 10**9
    (tmp_path / f"audit-{time.time_ns() - 99 * hour}.json").touch()
    (tmp_path / f"audit-{time.time_ns() - age_h * hour}.json").write_text("a\n")
    settings = AuditSink(
        name="s", path=path, rotate_duration=24 * hour, rotate_max_files=1
    )
    output = open_output(settings, continues=True)
    write(output, b"b\n")
    output.close()
    assert [one.read_text() for one in sorted(tmp_path.iterdir())] == texts


def test_a_failed_write_leaves_no_partial_line(tmp_path, monkeypatch):
    output = open_output(AuditSink(name="s", path=str(tmp_path / "audit.json")))
    (first,) = tmp_path.iterdir()
    first.unlink()  # The next write creates a new file.
    write(output, b"one\n")

    def fill_disk(descriptor, data, write=os.write):
        write(descriptor, data[:2])
        raise OSError(errno.ENOSPC, "")

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", fill_disk)
        with pytest.raises(OSError, match="28"):
            write(output, b"two\n")
    write(output, b"two\n")
    output.close()
    assert [one.read_text() for one in tmp_path.iterdir()] == ["one\ntwo\n"]


def test_standard_output_is_a_sink(capfd):
    output = open_output(AuditSink(name="s", path="/dev/stdout", rotate_bytes=1))
    write(output, b"line\n" * 2000)
    output.close()
    assert capfd.readouterr().out == "line\n" * 2000
