"""The search for an existing cluster, while client agents wait for certificates."""

import asyncio
import sys
from types import SimpleNamespace

import pytest
from running_agent import free_port

from pyconsul.agent.cluster import bootstrap_guard
from pyconsul.net.tls import TAG_TLS_INSECURE


@pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8")
def test_waiting_clients_do_not_crowd_out_an_added_server(monkeypatch):
    async def peers(_pool, address, _timeout_s):
        return ["a peer"] if address.startswith("127.0.0.9:") else []

    monkeypatch.setattr(bootstrap_guard, "_peers", peers)
    monkeypatch.setattr(bootstrap_guard, "_MAX_HOSTS", 2)
    monkeypatch.setattr(bootstrap_guard, "listen_time_s", lambda _: 20)
    port = free_port()
    config = SimpleNamespace(bind_addr="127.0.0.1", ports=SimpleNamespace(server=port))

    async def connect(host, data):
        while True:
            try:
                reader, writer = await asyncio.open_connection(
                    "127.0.0.1", port, local_addr=(host, 0)
                )
            except ConnectionRefusedError:
                await asyncio.sleep(0.01)
                continue
            if data:
                writer.write(data)
                await asyncio.gather(reader.read(), return_exceptions=True)
            return writer.close()

    async def act():
        search = asyncio.create_task(bootstrap_guard._search(config, None, []))
        for number in range(2, 6):
            await connect(f"127.0.0.{number}", bytes([TAG_TLS_INSECURE]))
        await connect("127.0.0.9", b"")
        assert await search == ["127.0.0.9"]

    asyncio.run(act())


def test_each_address_of_a_name_is_searched(monkeypatch):
    async def peers(_pool, address, _timeout_s):
        return ["a peer"] if address.startswith("127.0.0.3:") else []

    async def getaddrinfo(_host, port, **_):
        return [(0, 0, 0, "", (host, port)) for host in ("127.0.0.2", "127.0.0.3")]

    monkeypatch.setattr(bootstrap_guard, "_peers", peers)
    monkeypatch.setattr(bootstrap_guard, "listen_time_s", lambda _: 20)
    config = SimpleNamespace(bind_addr="127.0.0.1", ports=SimpleNamespace(server=0))

    async def act():
        asyncio.get_running_loop().getaddrinfo = getaddrinfo
        return await bootstrap_guard._search(config, None, ["servers.test"])

    assert asyncio.run(act()) == ["127.0.0.3"]
