"""Control of the garbage collector, whose pauses block the event loop."""

from __future__ import annotations

import asyncio
import gc
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager

_CHECK_S = 0.1
"""Seconds between checks of the young generation."""
_BUSY_S = 0.02
"""The CPU time that the process must use before the young generation is counted."""
_GROWTH = 1.25
"""The factor by which the heap must grow before a full collection."""
_NEVER = (1 << 31) - 1


@contextmanager
def collection_paused() -> Generator[None]:
    """Disable garbage collection during a block that mostly imports modules.

    Imports create many objects and almost no garbage, so collecting only delays them.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def promote_all() -> None:
    """Move every object, also a frozen one, to the oldest generation without a scan.

    After a pause, the next young collection would otherwise scan all that was built.
    """
    gc.freeze()
    gc.unfreeze()


class CollectionPacer:
    """Starts collections by the real sizes of the generations, on the running loop.

    CPython collects the young generation when allocations exceed deallocations by a
    threshold. While new objects replace old ones, such as timers or streams, the two
    cancel out, so the generation grows without limit, and so does the next pause.

    CPython also mistakes such replacement for growth of the oldest generation. A full
    collection takes time in proportion to the heap, so the pacer runs one only if the
    heap has really grown. It uses the interpreter's thresholds for both decisions.

    The incremental collector of Python 3.14.0 to 3.14.4 has no third threshold and
    limits its own pauses, so the pacer leaves it alone.
    """

    def __init__(self) -> None:
        self._thresholds = young, middle, oldest = gc.get_threshold()
        gc.set_threshold(young, middle, _NEVER)
        self._counted_at = time.process_time()
        self._blocks = sys.getallocatedblocks()
        """The size of the heap after the last full collection, or any smaller since."""
        self._measure_at = oldest
        """The count of middle collections at which the heap is measured next."""
        self._timer = asyncio.get_running_loop().call_later(_CHECK_S, self._tick)

    def close(self) -> None:
        """Leave all decisions to the interpreter again."""
        self._timer.cancel()
        gc.set_threshold(*self._thresholds)

    def _tick(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(_CHECK_S, self._tick)
        if (now := time.process_time()) - self._counted_at >= _BUSY_S:
            self._counted_at = now
            self.collect_if_due()

    def collect_if_due(self) -> None:
        """Run the collection that is due, unless the collector is disabled."""
        young, middle, oldest = self._thresholds
        if not gc.isenabled() or not oldest:
            return
        _, young_runs, middle_runs = gc.get_count()
        if middle_runs > self._measure_at:
            self._measure_at = middle_runs + oldest
            self._collect_all_if_grown()
        if _young_objects() > young:
            gc.collect(1 if young_runs > middle else 0)

    def _collect_all_if_grown(self) -> None:
        blocks = sys.getallocatedblocks()
        # With PYTHONMALLOC=malloc, both counts are 0, and the growth is unknown.
        if blocks >= self._blocks * _GROWTH:
            gc.collect()
            self._blocks = sys.getallocatedblocks()
            self._measure_at = self._thresholds[2]
        else:
            self._blocks = min(self._blocks, blocks)


def _young_objects() -> int:
    # No bytecode runs while the list exists. Its references would make another thread
    # fail to resize a tuple that it is building.
    return next(map(len, map(gc.get_objects, (0,))))
