"""The quota and the deadline of the gRPC calls that are not admitted yet."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Hashable
from typing import Protocol
from weakref import WeakKeyDictionary

from pyconsul.lib.grpc import Status
from pyconsul_support.limits import Limit

PENDING_BYTES_MAX = Limit(64 << 20, "grpc_pending_bytes")
"""Memory of the gRPC calls that are not authorized or not fully received; the oldest
calls of the address and token that hold the most end with `RESOURCE_EXHAUSTED`.

The limit has room for about 3,000 proxies that wait for their registration.
"""
PENDING_SECONDS = Limit(120, "grpc_pending_seconds")
"""Seconds in which a gRPC stream must be authorized; it ends with `DEADLINE_EXCEEDED`,
and Envoy reconnects.

A proxy can start before it is registered.
"""
_REFILL = 31 / 32
"""The fraction of the quota that stays in use after evictions, which limits their
number in one event loop iteration.
"""
_SWEEP_S = 2.0


class PendingCall(Protocol):
    """A call that can be evicted."""

    def end(self, status: Status, text: str = "") -> None:
        """End the call, which must remove it from the quota."""
        ...


class _Owner:
    __slots__ = ("calls", "key", "size")

    def __init__(self, key: Hashable) -> None:
        self.key = key
        self.size = 0
        self.calls: dict[PendingCall, int] = {}
        """The size of each call, oldest first."""


class PendingCalls:
    """The pending calls of all connections on one event loop."""

    def __init__(self) -> None:
        self.size = 0
        self._owners: dict[Hashable, _Owner] = {}
        self._calls: dict[PendingCall, tuple[_Owner, float]] = {}
        """The owner and the deadline of each call, oldest first."""
        self._is_sweeping = False

    def __len__(self) -> int:
        return len(self._calls)

    def hold(self, call: PendingCall, owner_key: Hashable, size: int) -> None:
        """Set the memory of a call, which can end it or other calls."""
        if (entry := self._calls.get(call)) is None:
            loop = asyncio.get_running_loop()
            if owner_key not in self._owners:
                self._owners[owner_key] = _Owner(owner_key)
            entry = self._owners[owner_key], loop.time() + PENDING_SECONDS
            self._calls[call] = entry
            if not self._is_sweeping:
                self._is_sweeping = True
                loop.call_later(_SWEEP_S, self._sweep)
        owner = entry[0]
        growth = size - owner.calls.get(call, 0)
        owner.calls[call] = size
        owner.size += growth
        self.size += growth
        if PENDING_BYTES_MAX.is_below(self.size):
            self._evict()

    def release(self, call: PendingCall) -> None:
        """Remove a call that was admitted or has ended, if it was counted."""
        if (entry := self._calls.pop(call, None)) is not None:
            owner = entry[0]
            size = owner.calls.pop(call)
            owner.size -= size
            self.size -= size
            if not owner.calls:
                del self._owners[owner.key]

    def _evict(self) -> None:
        text = "too many calls are waiting for authorization (limit grpc_pending_bytes)"
        largest = [(-one.size, at, one) for at, one in enumerate(self._owners.values())]
        heapq.heapify(largest)
        while self.size > PENDING_BYTES_MAX * _REFILL:
            _, at, owner = heapq.heappop(largest)
            next(iter(owner.calls)).end(Status.RESOURCE_EXHAUSTED, text)
            if owner.calls:
                heapq.heappush(largest, (-owner.size, at, owner))

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        text = (
            f"the call was not authorized within {PENDING_SECONDS:d} seconds (limit "
            "grpc_pending_seconds): a proxy must be registered"
        )
        if not self._calls:
            self._is_sweeping = False
            return
        call, (_, deadline) = next(iter(self._calls.items()))
        if is_overdue := deadline <= loop.time():
            PENDING_SECONDS.reached()
            call.end(Status.DEADLINE_EXCEEDED, text)
        loop.call_later(0 if is_overdue else _SWEEP_S, self._sweep)


_quotas: WeakKeyDictionary[asyncio.AbstractEventLoop, PendingCalls] = (
    WeakKeyDictionary()
)


def pending_calls(loop: asyncio.AbstractEventLoop) -> PendingCalls:
    """Return the quota that all gRPC connections on ``loop`` share."""
    return _quotas.setdefault(loop, PendingCalls())
