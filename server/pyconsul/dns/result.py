"""A resolved DNS response and the information needed to cache it."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Awaitable
from typing import cast

import msgspec

from pyconsul.dns.codec import Answer
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.types.messages import Cell

CHAIN_RECORDS_MAX = 5
"""The maximum number of records from a CNAME chain in a response without EDNS."""


class Resolved(msgspec.Struct, eq=False):
    """A DNS response and the information needed to cache it.

    ``cells`` holds the state store's change notifications for the data behind the
    response. It is ``None`` if the response must not be cached, for example because it
    came from a recursor, an error or a scan of the whole catalog.
    """

    answer: Answer
    cells: list[Cell] | None = msgspec.field(default_factory=list[Cell])
    contact_s: float = 0.0
    """Seconds since the responding server last had contact with the leader."""
    chain_max: int = CHAIN_RECORDS_MAX
    """The maximum number of records to include from a host name's CNAME chain."""
    has_soa: bool = False
    """Whether the response contains an SOA record, whose serial is the current time."""

    async def await_sliced[T](self, work: SlicedWork[T]) -> T:
        """Run the long computation ``work`` and return its result.

        The computation pauses regularly to let the event loop run. If the catalog data
        behind this DNS response changes in the meantime, the response is marked as
        uncacheable.
        """
        result = run_sliced(work)
        if isinstance(result, Future):
            return await self.await_watching(cast("Future[T]", result))
        return result

    async def await_watching[T](self, wait: Awaitable[T]) -> T:
        """Await ``wait`` and return its result.

        If the catalog data behind this DNS response changes in the meantime, the
        response is marked as uncacheable.
        """
        cells = self.cells or []
        for cell in cells:
            cell.subscribe(self)
        try:
            return await wait
        finally:
            for cell in cells:
                cell.unsubscribe(self)

    def fire(self) -> None:
        """Mark this DNS response as uncacheable.

        The state store calls this method when the data that the response was built from
        changes.
        """
        self.cells = None
