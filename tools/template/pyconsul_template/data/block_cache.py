"""Cache the output of a long loop whose body calls Consul lookups.

The loop's items are divided into blocks. A block's output is stored with the query
results that its iterations read, and is reused while the list and those results are the
same objects. If one of 10,000 services changes, only its block runs again. A new list
of the catalog's services keeps the blocks whose names and tags are the same.

The caller guarantees that an iteration depends only on its item and on those results,
and that it has no effect other than its output and its warnings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter, is_
from typing import Any

from msgspec import Struct

from pyconsul_template.data.lookups import QueryTracker
from pyconsul_template.data.records import ServiceName
from pyconsul_template.data.source import Entry

BLOCK_ITEMS = 64
"""The number of items in a block. A loop that has only one block is not cached."""
_DATA = attrgetter("view.data")
_IS_READY = attrgetter("view.ready")
_IS_LIVE = attrgetter("is_live")


class _Block(Struct, frozen=True):
    text: str
    iterations: int
    """The number of iterations of the loops in the body."""
    entries: list[Entry]
    results: list[Any]
    skipped: list[str]

    def is_current(self) -> bool:
        entries = self.entries
        return (
            all(map(is_, map(_DATA, entries), self.results, strict=False))
            and all(map(_IS_READY, entries))
            and all(map(_IS_LIVE, entries))
        )


_Loops = dict[tuple[object, int], tuple[Sequence[Any], dict[int, _Block]]]
"""Maps a loop and the ``id`` of a list to that list and its blocks by position."""


class BlockCache:
    """The blocks of one template's loops.

    Only the loops of the last render are kept, so that render's output bounds the size.
    ``iterations`` returns the render's number of iterations, and ``count`` adds to it.
    """

    def __init__(
        self,
        tracker: QueryTracker,
        iterations: Callable[[], int] = int,
        count: Callable[[int], None] = lambda _: None,
    ) -> None:
        self._tracker = tracker
        self._iterations = iterations
        self._count = count
        self._previous: _Loops = {}
        self._current: _Loops = {}

    def begin(self) -> None:
        """Start a render."""
        self._previous, self._current = self._current, {}

    def stale_items(
        self, loop: object, items: Sequence[Any], output: list[str]
    ) -> Iterable[Any]:
        """Return the items for which the body of ``loop`` must run.

        The body appends its text to ``output``. While the result is iterated, the text
        of the other items is appended in their place, and their queries count as used.
        """
        if len(items) <= BLOCK_ITEMS:
            return items
        key = loop, id(items)
        known = self._current.get(key) or self._previous.pop(key, None)
        known = self._current[key] = known or (items, self._equal_blocks(loop, items))
        return self._iterate(items, known[1], output)

    def _equal_blocks(self, loop: object, items: Sequence[Any]) -> dict[int, _Block]:
        """Return the last render's blocks that have the same services as a new list."""
        # Other values can be equal but print differently, as 1 and 1.0 do.
        if all(type(item) is ServiceName for item in items):
            for (other, _), (old, blocks) in self._previous.items():
                if other == loop:
                    return {
                        at: block
                        for at, block in blocks.items()
                        if old[at : at + BLOCK_ITEMS] == items[at : at + BLOCK_ITEMS]
                    }
        return {}

    def _iterate(
        self, items: Sequence[Any], blocks: dict[int, _Block], output: list[str]
    ) -> Iterator[Any]:
        used, skipped = self._tracker.used, self._tracker.skipped
        for start in range(0, len(items), BLOCK_ITEMS):
            block = blocks.pop(start, None)
            if block is not None and block.is_current():
                used += block.entries
                skipped += block.skipped
                self._count(block.iterations)
            else:
                written, read, counted = len(output), len(used), self._iterations()
                warned = len(skipped)
                # After a `break` or an error, the generator is not resumed.
                yield from items[start : start + BLOCK_ITEMS]
                if self._tracker.is_incomplete():
                    continue
                entries = [*dict.fromkeys(used[read:])]
                block = _Block(
                    "".join(output[written:]),
                    self._iterations() - counted,
                    entries,
                    [*map(_DATA, entries)],
                    skipped[warned:],
                )
                del output[written:]
            blocks[start] = block
            output.append(block.text)
