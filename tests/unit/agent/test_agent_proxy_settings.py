"""Settings of proxies here follow the servers' config entries."""

from __future__ import annotations

import asyncio
from asyncio import Future
from random import Random
from typing import Any

from jumping_time import run

from pyconsul.agent.mesh.service_config import ProxySettings
from pyconsul.types.errors import NoLeaderError
from pyconsul.types.mesh import ServiceConfig
from pyconsul.types.messages import Reply
from pyconsul.types.records import NodeService

PROXY = NodeService(
    kind="connect-proxy",
    id="web-proxy",
    service="web-proxy",
    proxy={"DestinationServiceName": "web"},
)


class Servers:
    """Answers with one protocol after another; first with an error."""

    def __init__(self) -> None:
        self.waiting: Future[Reply] | None = None
        self.asked: list[Any] = []

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        self.asked.append(args)
        if len(self.asked) == 1:
            raise NoLeaderError
        self.waiting = asyncio.get_running_loop().create_future()
        return self.waiting

    def answer(self, index: int, protocol: str) -> None:
        assert self.waiting is not None
        config = ServiceConfig(proxy_config={"protocol": protocol})
        self.waiting.set_result(Reply(config, index))


def protocol(service: NodeService) -> Any:
    return ((service.proxy or {}).get("Config") or {}).get("protocol")


def test_a_proxy_works_as_registered_until_servers_answer_and_then_follows_them():
    async def main() -> None:
        servers, changes = Servers(), list[None]()
        settings = ProxySettings(servers, "dc1", Random(1))
        settings.on_change.append(lambda: changes.append(None))
        first = settings.configured(PROXY, "secret")
        assert isinstance(first, Future)
        assert await first == PROXY
        await asyncio.sleep(2)
        for number, name in enumerate(("http", "grpc"), 1):
            servers.answer(number, name)
            await asyncio.sleep(0.1)
            assert protocol(settings.now(PROXY, "secret")) == name
            assert len(changes) == number
        assert [one.min_query_index for one in servers.asked] == [0, 0, 1, 2]
        assert servers.asked[0].token == "secret"
        settings.stop()

    run(main)
