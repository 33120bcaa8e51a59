"""Lookups with `?dc=` behind a proxy that does not forward the list of datacenters."""

import asyncio
import contextlib
import math

import idle_time
import pytest

from pyconsul_client.errors import TransportError
from pyconsul_client.http import local_datacenter
from pyconsul_client.options import resolve
from pyconsul_client.transport import HttpTransport
from pyconsul_envconsul import fetch
from pyconsul_support.timeouts import IdleTimeout

LOOKUP = "/v1/kv/shop?dc=own"
OK = b'HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n["own"]'
RESPONSES = {
    "forwards": OK,
    "redirects": b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/login\r\n"
    b"Content-Length: 0\r\n\r\n",
    "refuses": b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n",
    "drops": b"",
}


class Proxy:
    """Treats the list of datacenters and the lookups as their attributes say."""

    def __init__(self, datacenters, lookups="forwards"):
        self.datacenters, self.lookups, self.delay_s = datacenters, lookups, 0
        self.seen, self._tasks = [], []

    async def __aenter__(self):
        def accept(*streams):
            self._tasks.append(asyncio.create_task(self._serve(*streams)))

        self._server = await asyncio.start_server(accept, "127.0.0.1", 0)
        port = self._server.sockets[0].getsockname()[1]
        self.options = resolve({}, address=f"127.0.0.1:{port}")
        self._http = HttpTransport(self.options, http2=False)
        return self

    async def __aexit__(self, *_):
        await self._http.aclose()
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, reader, writer):
        with contextlib.closing(writer):
            while True:
                is_list = b"/datacenters" in await reader.readuntil(b"\r\n\r\n")
                self.seen.append("list" if is_list else "lookup")
                action = self.datacenters if is_list else self.lookups
                if action == "closes":
                    return
                await asyncio.sleep(self.delay_s)
                writer.write(RESPONSES[action])

    async def look_up(self):
        return (await self._http.fetch(LOOKUP, IdleTimeout(0.05))).status


@pytest.mark.parametrize("action", ["closes", "redirects", "refuses", "drops"])
def test_the_lookup_is_sent_and_has_time_for_a_relay(action):
    async def main():
        async with Proxy(action) as proxy:
            if action == "drops":
                with pytest.raises(TransportError, match=r"no response within 0\.05 s"):
                    await proxy.look_up()
            assert await proxy.look_up() == 200
            assert await proxy.look_up() == 200
            proxy.delay_s, proxy.seen = 0.1, []
            assert await proxy.look_up() == 200
            assert proxy.seen == ["lookup"]

    idle_time.run(main())


def test_a_blocked_request_is_repeated_only_once(monkeypatch):
    monkeypatch.setattr(local_datacenter, "RETRY_S", 0)

    async def main():
        async with Proxy("closes") as proxy:
            await asyncio.gather(*(proxy.look_up() for _ in range(4)))
            assert proxy.seen.count("list") == 1
            await proxy.look_up()
            proxy.seen.clear()
            await proxy.look_up()
            assert proxy.seen == ["lookup"]

    idle_time.run(main())


def test_an_agent_that_has_recovered_gets_the_local_timeout():
    async def main():
        async with Proxy("drops") as proxy:
            with pytest.raises(TransportError):
                await proxy.look_up()
            proxy.datacenters = "forwards"
            assert await proxy.look_up() == 200
            proxy.lookups = "drops"
            with pytest.raises(TransportError, match=r"within 0\.05 s"):
                await proxy.look_up()

    idle_time.run(main())


@pytest.mark.parametrize("action", ["drops", "closes"])
def test_each_attempt_fails_in_the_local_timeout_while_the_agent_is_down(action):
    async def main():
        async with Proxy(action, action) as proxy:
            for _ in range(4):
                with pytest.raises(TransportError, match=r"within 0\.05 s|closed"):
                    await proxy.look_up()
            proxy.datacenters = proxy.lookups = "forwards"
            assert await proxy.look_up() == 200
            proxy.lookups = "drops"  # The name is known now.
            with pytest.raises(TransportError, match=r"within 0\.05 s"):
                await proxy.look_up()

    idle_time.run(main())


@pytest.mark.parametrize("action", ["closes", "redirects", "refuses"])
def test_envconsul_sends_the_lookup_in_its_first_attempt(action):
    def read(io):
        return [asyncio.run(io.get(LOOKUP))[0] for _ in range(2)]

    async def main():
        async with Proxy(action) as proxy:
            statuses = await asyncio.to_thread(read, fetch.Blocking(proxy.options))
            assert statuses == [200, 200]

    asyncio.run(main())


@pytest.mark.parametrize(
    ("list_s", "lookup_s", "attempts"),
    [
        (12, 35, [[30, 150]]),  # A very slow link
        (math.inf, 22, [[30], [30], [150]]),  # A proxy that drops the list
        (math.inf, math.inf, [[30], [30], [30]]),  # An agent that hangs
    ],
)
def test_envconsuls_timeouts(monkeypatch, list_s, lookup_s, attempts):
    def get(_, target, timeout):
        timeouts.append(timeout)
        if timeout < (lookup_s if target == LOOKUP else list_s):
            raise TransportError("timed out") from TimeoutError()
        return 200, {}, b'["other"]'

    monkeypatch.setattr(fetch.Blocking, "_get", get)
    io = fetch.Blocking(resolve({}))
    for expected in attempts:
        timeouts = []
        with contextlib.suppress(TransportError):
            asyncio.run(io.get(LOOKUP))
        assert timeouts == expected
