"""Long JSON answers: made by turns, and once for all who get the same.

A listing is written some items at a time, so that nothing else waits for a long one.
Up to ``WHOLE`` bytes it is one body, which equal requests share. What is longer goes
out in pieces, made as its client reads them: a slow client holds one piece, and those
who read at one pace share theirs.
"""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Generic, TypeVar

from pyconsul.http.app import GZIP_MIN, accepts_gzip
from pyconsul.http.bodies.encoding import encode, indented, wants_pretty
from pyconsul.http.routing import JSON, Answer, Request, Response, StreamSink
from pyconsul.http.streaming import streamed
from pyconsul.lib.futures import then_shielded
from pyconsul.lib.timeslice import SlicedWork, await_sliced, run_sliced

T = TypeVar("T")

WHOLE = 2 << 20
"""Bytes of JSON up to which an answer is one body."""

PIECE = 64 << 10
"""Bytes from which a piece of a longer one is sent."""

BATCH = 16
"""Items written between two looks at the time."""

_KEPT = 4  # pieces that clients at one pace share
_GZIP = b"\x1f\x8b"
_Style = tuple[bool, bool]  # whether it is indented, and whether compressed


class JsonStream(Generic[T]):
    """JSON of many items between an ``opening`` and a ``closing``.

    ``write`` returns some of the items, with commas between them; it is given up to
    ``batch`` of them, which takes less than a millisecond.
    """

    __slots__ = (
        "_batch",
        "_closing",
        "_items",
        "_making",
        "_opening",
        "_pieces",
        "_whole",
        "_write",
    )

    def __init__(
        self,
        items: Sequence[T],
        write: Callable[[Sequence[T]], bytes],
        opening: bytes = b"[",
        closing: bytes = b"]",
        batch: int = BATCH,
    ) -> None:
        self._batch = batch
        self._items = items
        self._write = write
        self._opening = opening
        self._closing = closing
        self._whole: dict[_Style, bytes | None] = {}
        """Finished bodies; ``None`` for a long one."""
        self._making: dict[_Style, asyncio.Future[None]] = {}
        self._pieces: dict[int, tuple[int, bytes]] = {}
        """Where the next piece begins, and the piece, by its first item."""

    def answer(self, request: Request, headers: bytes = b"") -> Answer:
        """Answer with the listing, at once if it does not take long."""
        style = wants_pretty(request), accepts_gzip(request)
        if style not in self._whole:
            making = self._making.get(style) or self._begin(style)
            if making is not None:
                # Others may wait for it as well when this client goes.
                return then_shielded(making, lambda _: self._respond(style, headers))
        return self._respond(style, headers)

    def _begin(self, style: _Style) -> asyncio.Future[None] | None:
        work = self._make(style)
        if len(self._items) <= self._batch:
            for _ in work:
                pass
            return None
        making = run_sliced(work)
        if making is not None:
            self._making[style] = making
        return making

    def _respond(self, style: _Style, headers: bytes) -> Response:
        whole = self._whole[style]
        response = Response(200, whole or b"", JSON, headers)
        if whole is None:
            response.stream = streamed(partial(self._copy, style))
        response.packed = style[1] and (whole is None or whole.startswith(_GZIP))
        return response

    def _make(self, style: _Style) -> SlicedWork[None]:
        """Make the body, unless it is long."""
        parts: list[bytes] = []
        size = 0
        for at in range(0, len(self._items), self._batch):
            part = self._write(self._items[at : at + self._batch])
            size += len(part)
            if size > WHOLE:
                self._whole[style] = None
                return
            parts.append(part)
            yield
        body = self._opening + b",".join(parts) + self._closing
        pretty, packed = style
        if pretty:
            body = indented(body) + b"\n"
        if packed and len(body) >= GZIP_MIN:
            pieces = (body[at : at + PIECE] for at in range(0, len(body), PIECE))
            parts = []
            for part in _packed(pieces):
                parts.append(part)
                yield
            body = b"".join(parts)
        self._whole[style] = body

    async def _copy(self, style: _Style, sink: StreamSink) -> None:
        """Write a long answer as fast as its client reads."""
        pretty, packed = style
        pieces = self._plain_pieces()
        if pretty:
            pieces = _indented(pieces)
        if packed:
            pieces = _packed(pieces)
        while piece := await await_sliced(_next(pieces)):
            sink.write(piece)
            await sink.drain()

    def _plain_pieces(self) -> Iterator[bytes]:
        """Yield the answer, and nothing where it may be interrupted."""
        yield self._opening
        at, count = 0, len(self._items)
        while at < count:
            known = self._pieces.get(at)
            if known is None:
                first, parts, size, step = at, list[bytes](), 0, 1
                while at < count and size < PIECE:
                    parts.append(self._write(self._items[at : at + step]))
                    size += len(parts[-1])
                    at += step
                    step = min(2 * step, self._batch)  # the items may be large
                    yield b""
                if at < count:
                    parts.append(b"")  # ends in a comma
                if len(self._pieces) >= _KEPT:
                    del self._pieces[next(iter(self._pieces))]
                known = self._pieces[first] = at, b",".join(parts)
            at, piece = known
            yield piece
        yield self._closing


def list_listing(
    found: Sequence[T],
    convert: Callable[[T], Any],
    opening: bytes = b"[",
    closing: bytes = b"]",
    batch: int = BATCH,
) -> JsonStream[T]:
    """Return a list of what ``convert`` makes JSON-like."""

    def write(items: Sequence[T]) -> bytes:
        return encode([convert(item) for item in items])[1:-1]

    return JsonStream(found, write, opening, closing, batch)


def map_listing(
    found: Mapping[str, T],
    convert: Callable[[T], Any],
    opening: bytes = b"{",
    closing: bytes = b"}",
) -> JsonStream[str]:
    """Return a map of what ``convert`` makes JSON-like, sorted by its keys."""

    def write(keys: Sequence[str]) -> bytes:
        return encode({key: convert(found[key]) for key in keys})[1:-1]

    return JsonStream(sorted(found), write, opening, closing)


_TOKEN = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"|[][{},:]|[^][{},:"]+')


def _indented(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Indent as ``indented`` would the whole; no piece ends inside of a text."""
    line, opened = b"\n", False
    for piece in pieces:
        parts: list[bytes] = []
        for token in _TOKEN.findall(piece):
            if token in (b"}", b"]"):
                line = line[:-4]
                parts += (token,) if opened else (line, token)
                opened = False
                continue
            if opened:
                parts.append(line)
                opened = False
            parts.append(token)
            if token in (b"{", b"["):
                line += b"    "
                opened = True
            elif token == b",":
                parts.append(line)
            elif token == b":":
                parts.append(b" ")
        yield b"".join(parts)
    yield b"\n"


def _packed(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Compress as ``gzip`` does."""
    packer = zlib.compressobj(1, wbits=31)
    for piece in pieces:
        yield packer.compress(piece)
    yield packer.flush()


def _next(pieces: Iterator[bytes]) -> SlicedWork[bytes]:
    """Return the next piece that has anything, or nothing at the end."""
    for piece in pieces:
        if piece:
            return piece
        yield
    return b""
