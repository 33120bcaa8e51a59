"""Which requests the Vault client sends, counted by a stub server on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time

import pytest
from shared_fixtures import asyncio_only  # noqa: F401

from pyconsul_toolkit.vault.errors import UnavailableError
from pyconsul_toolkit.vault.manager import SecretManager
from pyconsul_toolkit.vault.records import Request, parse_request
from pyconsul_toolkit.vault_settings import vault_settings

pytestmark = pytest.mark.anyio


class Stub:
    """Serves a KV version 2 mount; ``replies`` overrides the reply for a path."""

    def __init__(self, **replies):
        self.replies, self.requests, self.heads, self.connections = replies, [], [], 0

    async def serve(self, reader, writer):
        self.connections += 1
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                path = head.split()[1].removeprefix("/v1/")
                self.requests.append(path)
                self.heads.append(head)
                data = {"path": "kv/", "type": "kv", "options": {"version": "2"}}
                default = "200 OK", json.dumps({"request_id": "r", "data": data})
                status, body = self.replies.get(path.rpartition("/")[2], default)
                reply = (
                    f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n{body}"
                )
                writer.write(reply.encode())

    async def read(self, paths, **block):
        """Return the subscriptions after the first request of each has finished."""
        async with await asyncio.start_server(self.serve, "127.0.0.1", 0) as server:
            block["address"] = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            block.setdefault("retry", {"backoff": 3600, "max_backoff": 3600})
            updates = asyncio.Queue()
            settings = vault_settings({"vault": block}, {})
            manager = SecretManager(
                settings, updates.put_nowait, lambda *_: None, once=True
            )
            found = [manager.subscribe(parse_request(path)[0]) for path in paths]
            for _ in set(paths):
                await updates.get()
            await manager.aclose()
        return found


async def test_many_secrets_need_few_connections_and_one_mount_lookup():
    stub = Stub()
    paths = [f"kv/{number}" for number in range(100)]
    found = await stub.read(paths * 2, token="t", namespace="team")
    assert all(subscription.secret for subscription in found)
    assert len(stub.requests) == 101
    assert stub.connections <= 10
    for header in ("Token: t", "Namespace: team", "Request: true"):
        assert f"X-Vault-{header}\r\n" in stub.heads[-1]


async def test_one_redirect_is_followed():
    moved = "307 Moved\r\nLocation: /v1/kv/data/{}"
    stub = Stub(a=(moved.format("b"), "{}"), loop=(moved.format("loop"), "{}"))
    _, good, bad = await stub.read(["kv/first", "kv/a", "kv/loop"])
    assert good.secret is not None
    assert "status 307" in str(bad.error)
    assert stub.requests.count("kv/data/loop") == 2


@pytest.mark.parametrize("status", ["200 OK", "404 Not Found", "502 Bad Gateway"])
async def test_another_server_never_makes_a_secret_count_as_missing(status):
    [found] = await Stub(a=(status, "<html>hunter2")).read(["kv/a"])
    assert "is not from Vault's API; check vault.address" in str(found.error)
    assert "hunter2" not in str(found.error)


@pytest.mark.parametrize(
    "reply",
    [
        ("404 Not Found", '{"message": "no route"}'),
        ("404 Not Found", '{"errors": [{"code": 1}]}'),
        ("403 Forbidden", '{"message": "no key"}'),
        ("200 OK", '{"status": "maintenance", "data": {"a": 1}}'),
        ("200 OK", "{}"),
        ("204 No Content", ""),
    ],
)
async def test_a_gateways_json_is_an_outage(reply):
    [subscription] = await Stub(a=reply).read(["kv/a"])
    assert isinstance(subscription.error, UnavailableError)


async def test_paths_are_cleaned_and_their_queries_are_not_shown():
    stub = Stub()
    [subscription] = await stub.read(["kv//./two%20words?code=hunter2"])
    assert stub.requests[-1] == "kv/data/two%20words?code=hunter2"
    assert str(subscription.request) == "kv/two words"
    with pytest.raises(ValueError, match="contains"):
        parse_request("kv/%2e%2e/sys")


async def test_retry_after_outlasts_the_backoff():
    stub = Stub(a=("429 Slow\r\nRetry-After: 200", '{"errors": ["quota"]}'))
    [subscription] = await stub.read(["kv/a"], retry={"backoff": 1})
    assert subscription.next_at > time.monotonic() + 150


async def test_a_missing_mount_keeps_a_secret_but_a_deletion_does_not():
    stub, updates, warnings = Stub(), asyncio.Queue(), []

    async def after_error(errors, text):
        stub.replies["a"] = "404 Not Found", json.dumps({"errors": errors})
        while text not in str(subscription.error):
            subscription.retry_now()
            await updates.get()
        return subscription.secret

    async with await asyncio.start_server(stub.serve, "127.0.0.1", 0) as server:
        address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        block = {"address": address, "refresh_interval": 0.05}
        manager = SecretManager(
            vault_settings({"vault": block}, {}),
            updates.put_nowait,
            lambda level, text: warnings.append(text) if level == "warn" else None,
        )
        subscription = manager.subscribe(parse_request("kv/a")[0])
        await updates.get()
        assert await after_error(["no handler for route"], "is mounted") is not None
        assert await after_error([], "no secret exists") is None
        await manager.aclose()
    assert len([text for text in warnings if "no secrets engine" in text]) == 1


async def test_a_secret_that_existed_is_missing_only_under_the_current_mount():
    class Downgraded(dict):
        def get(self, name, default):
            if "/data/" in stub.requests[-1]:
                return "404 Not Found", '{"errors": []}'
            return "200 OK", '{"request_id": "r", "data": {"path": "kv/"}}'

    stub, updates = Stub(), asyncio.Queue()
    async with await asyncio.start_server(stub.serve, "127.0.0.1", 0) as server:
        address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        block = {"address": address, "refresh_interval": 0.05}
        settings = vault_settings({"vault": block}, {})
        manager = SecretManager(settings, lambda s: updates.put_nowait(s.error), print)
        manager.subscribe(parse_request("kv/a")[0])
        assert await updates.get() is None
        stub.replies = Downgraded()
        while "kv/a" not in stub.requests:
            assert await updates.get() is None
        await manager.aclose()


async def test_a_list_becomes_empty_unless_its_mount_is_missing():
    stub, updates = Stub(), asyncio.Queue()

    async def after(errors, is_done):
        stub.replies["a?list=true"] = "404 Not Found", json.dumps({"errors": errors})
        while not is_done():
            listing.retry_now()
            await updates.get()
        return listing.secret.fields()

    async with await asyncio.start_server(stub.serve, "127.0.0.1", 0) as server:
        address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        block = {"address": address, "refresh_interval": 0.05}
        settings = vault_settings({"vault": block}, {})
        manager = SecretManager(settings, updates.put_nowait, print)
        listing = manager.subscribe(Request(operation="list", path="kv/a"))
        await updates.get()
        assert "path" in await after(["no handler for route"], lambda: listing.error)
        assert "is mounted" in str(listing.error)
        assert await after([], lambda: not listing.error) == {"keys": []}
        await manager.aclose()
