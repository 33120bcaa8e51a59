"""An answer of our zones, and whether it may be kept."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import TypeVar, cast

from pyconsul.dns.codec import Answer
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.types.messages import Cell

T = TypeVar("T")

CHAIN_RECORDS_MAX = 5
"""``Resolved.chain_max`` of a question without EDNS."""


@dataclass(slots=True, eq=False)
class Resolved:
    """An answer with what it was read from.

    ``cells`` is ``None`` when the answer must not be kept (it came from a
    recursor, an error, or a scan of the whole catalog).
    """

    answer: Answer
    cells: list[Cell] | None = field(default_factory=list[Cell])
    contact_s: float = 0.0
    """Seconds since the leader was heard by who answered."""
    chain_max: int = CHAIN_RECORDS_MAX
    """How many records of what a host name leads to a service answer has."""
    has_clock: bool = False
    """An SOA record is in it, whose serial is the time."""

    async def in_turns(self, work: SlicedWork[T]) -> T:
        """Return the result of work on what was read."""
        result = run_sliced(work)
        if isinstance(result, Future):
            return await self.outlast(cast("Future[T]", result))
        return result

    async def outlast(self, wait: Awaitable[T]) -> T:
        """Wait; an answer of what changes meanwhile is not kept."""
        cells = self.cells or []
        for cell in cells:
            cell.subscribe(self)
        try:
            return await wait
        finally:
            for cell in cells:
                cell.unsubscribe(self)

    def fire(self) -> None:
        """Something that was read has changed."""
        self.cells = None
