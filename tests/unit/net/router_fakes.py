"""A connection pool whose calls the test answers."""

from __future__ import annotations

import asyncio
from asyncio import Future
from typing import Any

from pyconsul.net.rpc.errors import RpcConnectionError
from pyconsul.types.messages import Reply


class Pool:
    """Keeps calls until the test answers them."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, str, Any, float]] = []
        self.futures: list[Future[Reply]] = []
        self.down: set[str] = set()
        self.lag_ms: dict[str, int] = {}

    def call(
        self, address: str, method: str, args: Any, *, timeout_s: float
    ) -> Future[Reply]:
        future: Future[Reply] = asyncio.get_running_loop().create_future()
        if method == "Health.NodeChecks" and address not in self.down:
            lag_ms = self.lag_ms.get(address, 0)
            future.set_result(
                Reply([], known_leader=not lag_ms, last_contact_ms=lag_ms)
            )
            return future
        self.calls.append((address, method, args, timeout_s))
        self.futures.append(future)
        if address in self.down:
            text = f"rpc error getting client: failed to get conn: dial tcp {address}"
            future.set_exception(RpcConnectionError(text, sent=False))
        elif method == "Status.Ping":
            future.set_result(Reply(True))
        return future

    @property
    def addresses(self) -> list[str]:
        return [call[0] for call in self.calls]
