"""Incremental encoding of large JSON responses, shared by identical requests.

Items are encoded in small batches so that the event loop is not blocked. A response of
up to ``MAX_SINGLE_BODY`` bytes is encoded once, as one body that all the requests
share. A larger response is streamed in chunks that are encoded as the client reads.
Only one chunk is buffered for a slow client, and clients that read at the same pace
share chunks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from pyconsul.http.bodies.encoding import encode, indented, wants_pretty
from pyconsul.http.compression import GZIP_MIN, accepts_gzip, gzip_chunks
from pyconsul.http.routing import JSON, HandlerResult, Request, Response, StreamSink
from pyconsul.http.streaming import streamed
from pyconsul.lib.futures import then_shielded
from pyconsul.lib.timeslice import SlicedWork, await_sliced, run_sliced

MAX_SINGLE_BODY = 2 << 20
"""Maximum size in bytes of a response that is sent as a single body."""

CHUNK_BYTES = 64 << 10
"""Size in bytes at which a chunk of a streamed response is sent."""

BATCH = 16
"""Number of items encoded before the encoder can yield to the event loop."""

_CACHED_CHUNKS = 4  # recent chunks, cached for clients that read at the same pace
_GZIP = b"\x1f\x8b"
_CLOSE = bytes.maketrans(b"[{", b"]}")
_NOT_BRACKETS = bytes(byte for byte in range(256) if byte not in b"[]{}")
_Style = tuple[bool, bool]  # (indented, compressed)


class JsonStream[T]:
    """A JSON array or object that is encoded in batches, to keep the event loop free.

    The constructor takes the ``items`` to encode, and the ``opening`` and ``closing``
    bytes that surround them, such as ``[`` and ``]``. Its ``write`` argument is a
    function that encodes up to ``batch`` items, separated by commas. One call of that
    function should take less than a millisecond.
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
        """Finished bodies, keyed by ``(indented, compressed)``. The value is ``None``
        if the response is too large for one body and must be streamed.
        """
        self._making: dict[_Style, asyncio.Future[None]] = {}
        self._pieces: dict[int, tuple[int, bytes]] = {}
        """Recently encoded chunks, as ``{first item index: (next item index,
        chunk)}``.
        """

    def respond(self, request: Request, headers: bytes = b"") -> HandlerResult:
        """Return an HTTP response whose body is this JSON document.

        Return a future of the response if encoding takes more than one event loop
        iteration.
        """
        style = wants_pretty(request), accepts_gzip(request)
        if style not in self._whole:
            making = self._making.get(style) or self._begin(style)
            if making is not None:
                # Other clients might still wait for the body if this one disconnects.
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
            response.stream = streamed(partial(self._stream_to, style))
        response.gzipped = style[1] and (whole is None or whole.startswith(_GZIP))
        return response

    def _make(self, style: _Style) -> SlicedWork[None]:
        """Encode the whole JSON document in batches, and cache the bytes for later
        requests.

        ``style`` says whether to indent and whether to compress the document. If the
        document is larger than ``MAX_SINGLE_BODY`` bytes, ``None`` is cached instead,
        which tells later requests to stream the document.
        """
        parts: list[bytes] = []
        size = 0
        for at in range(0, len(self._items), self._batch):
            part = self._write(self._items[at : at + self._batch])
            size += len(part)
            if size > MAX_SINGLE_BODY:
                self._whole[style] = None
                return
            parts.append(part)
            yield
        body = self._opening + b",".join(parts) + self._closing
        pretty, packed = style
        if pretty:
            body = indented(body) + b"\n"
        if packed and len(body) >= GZIP_MIN:
            parts = []
            for part in gzip_chunks([body]):
                parts.append(part)
                yield
            body = b"".join(parts)
        self._whole[style] = body

    async def _stream_to(self, style: _Style, sink: StreamSink) -> None:
        """Write the JSON document to ``sink`` in chunks, as fast as the client reads
        them.

        ``style`` says whether to indent and whether to compress the document.
        """
        pretty, packed = style
        pieces = self._plain_pieces()
        if pretty:
            pieces = _indented(pieces)
        if packed:
            pieces = gzip_chunks(pieces)
        while piece := await await_sliced(_next(pieces)):
            sink.write(piece)
            await sink.drain()

    def _plain_pieces(self) -> Iterator[bytes]:
        """Yield the JSON document in chunks, without indentation or compression.

        An empty chunk marks a point at which the caller can yield to the event loop.
        """
        yield self._opening
        at, count = 0, len(self._items)
        while at < count:
            known = self._pieces.get(at)
            if known is None:
                first, parts, size, step = at, list[bytes](), 0, 1
                while at < count and size < CHUNK_BYTES:
                    parts.append(self._write(self._items[at : at + step]))
                    size += len(parts[-1])
                    at += step
                    # start small in case items are large
                    step = min(2 * step, self._batch)
                    yield b""
                if at < count:
                    parts.append(b"")  # ends in a comma
                if len(self._pieces) >= _CACHED_CHUNKS:
                    del self._pieces[next(iter(self._pieces))]
                known = self._pieces[first] = at, b",".join(parts)
            at, piece = known
            yield piece
        yield self._closing


def array_stream[T](
    found: Sequence[T],
    convert: Callable[[T], Any],
    opening: bytes = b"[",
    closing: bytes = b"]",
    batch: int = BATCH,
) -> JsonStream[T]:
    """Return a ``JsonStream`` that encodes the sequence ``found`` as a JSON array.

    ``convert`` turns each item into a JSON-serializable value, and ``batch`` items are
    encoded per step. ``opening`` and ``closing`` are the bytes before and after the
    items.
    """

    def write(items: Sequence[T]) -> bytes:
        return encode([convert(item) for item in items])[1:-1]

    return JsonStream(found, write, opening, closing, batch)


def object_stream[T](
    found: Mapping[str, T],
    convert: Callable[[T], Any],
    opening: bytes = b"{",
    closing: bytes = b"}",
) -> JsonStream[str]:
    """Return a ``JsonStream`` that encodes the map ``found`` as a JSON object.

    The entries are sorted by key, and ``convert`` turns each value into a
    JSON-serializable value. ``opening`` and ``closing`` are the bytes before and after
    the entries.
    """

    def write(keys: Sequence[str]) -> bytes:
        return encode({key: convert(found[key]) for key in keys})[1:-1]

    return JsonStream(sorted(found), write, opening, closing)


def _indented(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the chunks of a JSON document with indentation added.

    No input chunk may end inside a JSON string.

    msgspec indents much faster than Python code, but accepts only complete documents.
    This function therefore splits the input after commas. It turns each part into a
    valid document by adding brackets and dummy values, indents it, and removes the
    additions.
    """
    part = brackets = b""
    for piece in pieces:
        part += piece
        if not part.endswith(b","):
            yield b""
            continue
        before, brackets = brackets, _open_brackets(brackets + part)
        placeholder = b'"":0' if brackets.endswith(b"{") else b"0"
        text = _indent_after(
            before, part + placeholder + brackets[::-1].translate(_CLOSE)
        )
        yield text[: text.rindex(b",") + 1]
        part = b""
    yield _indent_after(brackets, part) + b"\n"


def _indent_after(brackets: bytes, rest: bytes) -> bytes:
    """Indent ``rest``, the end of a JSON document that was split after a comma.

    ``brackets`` holds the brackets that are still open at the split, such as ``[{``.
    They determine the indentation level.
    """
    if not brackets:
        return indented(rest)
    return indented(brackets.replace(b"{", b'{"":') + b"0," + rest).partition(b",")[2]


def _open_brackets(text: bytes) -> bytes:
    """Return the unclosed brackets in ``text``, the beginning of a JSON document.

    For example, ``[{"a":[1],`` gives ``[{``.
    """
    unescaped = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    brackets = b"".join(unescaped.split(b'"')[::2]).translate(None, _NOT_BRACKETS)
    while (fewer := brackets.replace(b"{}", b"").replace(b"[]", b"")) != brackets:
        brackets = fewer
    return brackets


def _next(pieces: Iterator[bytes]) -> SlicedWork[bytes]:
    """Return the next non-empty chunk from the iterator ``pieces``.

    Return ``b""`` if the iterator is exhausted.
    """
    for piece in pieces:
        if piece:
            return piece
        yield
    return b""
