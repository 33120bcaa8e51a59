"""Decode the bodies of RPC replies.

Successive replies mostly repeat the same rows. The decoder therefore remembers recent
rows and lists of rows by their msgpack. An unchanged row keeps its JSON, and an
unchanged list keeps its finished HTTP body (``Reply.encoded``). The key is the data
that the server has just sent, so a hit is never stale and never reveals more than the
server returned for this request's token.

A large body is decoded in time slices.
"""

from __future__ import annotations

from array import array
from asyncio import Future
from collections.abc import Hashable
from typing import Any

from pyconsul.lib.timeslice import SlicedWork, run_sliced, run_to_end
from pyconsul.net.rpc.codec.bodies import MALFORMED, Body, decode_value
from pyconsul.net.rpc.codec.row_format import RowFormat
from pyconsul.net.rpc.framing import (
    RpcMethod,
    array_header,
    new_unpacker,
)
from pyconsul.types.gomsgpack import MsgpackError, Plain
from pyconsul.types.messages import Reply, Row
from pyconsul_client.limits import Limit

SMALL_BODY_BYTES = 32 << 10
"""Bodies up to this size are decoded in one step."""
LARGE_LIST_ITEMS = 500
"""Lists with more items than this are decoded and freed in time slices."""
DECODED_BYTES = Limit(64 << 20, "rpc_decoded_bytes")
"""Estimated memory of the decoded rows that an agent keeps to recognize unchanged RPC
replies; the rows that were used least recently are evicted.
"""
ROTATION_S = 300.0
"""Unused rows are released after one to two times this many seconds."""

_MAX_CACHED_BODY = 4 << 20
_OVERHEAD = 600  # Estimated bytes of Python objects per cached row or list.
_BATCH = 16  # Items decoded between time checks.
_SCAN_BATCH = 128  # Items skipped or freed between time checks.
_ARRAY = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
_MAP = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
_NIL = b"\xc0"


class ReplyDecoder:
    """Decodes the replies that one connection pool receives."""

    def __init__(self) -> None:
        # A value that is found in the older generation moves to the newer one.
        self._newer: dict[Hashable, Any] = {}
        self._older: dict[Hashable, Any] = {}
        self._newer_bytes = 0
        self._rotated_at = 0.0

    def decode(self, method: RpcMethod, body: Body, args: Any) -> Reply | Future[Reply]:
        """Decode the reply to a call with ``args``; raises ``ConsulError``."""
        is_small = len(body) <= SMALL_BODY_BYTES
        if (is_small and method.rows is None) or not method.many or body[0] not in _MAP:
            return method.decode_reply(body, args)
        work = self._decode_list(method, body, args)
        return run_to_end(work) if is_small else run_sliced(work)

    def tick(self, now: float) -> None:
        """Release the rows that have not been used for a long time."""
        if now - self._rotated_at >= ROTATION_S:
            self._rotated_at = now
            self._rotate()

    def _decode_list(
        self, method: RpcMethod, body: Body, args: Any
    ) -> SlicedWork[Reply]:
        plain, offsets = yield from _split(body, method.many)
        if not offsets:
            return method.reply_from_plain(plain, args)
        rows = method.rows
        if rows is None:
            return (yield from _decode_items(method, plain, body, offsets, args))
        reply = method.reply_from_plain(plain, args)
        keep = rows.filter_for(args)
        is_cached = len(body) <= _MAX_CACHED_BODY
        key = (rows, keep, bytes(body[offsets[0] : offsets[-1]])) if is_cached else None
        last: Reply | None = self._newer.get(key) or self._older.get(key)
        if last is None:
            found = yield from self._decode_rows(rows, body, offsets, is_cached)
            if keep is not None:
                found[:] = filter(keep, found)
        else:
            found = rows.rows_of(last.value)
        reply.value = rows.with_rows(reply.value, found)
        if last is not None and reply.value == last.value:
            reply.encoded = last.encoded
        if key is not None:
            # The list is held as msgpack and as an HTTP body.
            self._remember(key, reply, 2 * len(body))
        return reply

    def _decode_rows(
        self, rows: RowFormat, body: Body, offsets: array[int], is_cached: bool
    ) -> SlicedWork[list[Row]]:
        found = _new_list(len(offsets) - 1)
        for at in range(len(offsets) - 1):
            data = bytes(body[offsets[at] : offsets[at + 1]])
            if data == _NIL:
                continue
            if not is_cached:
                row = Row(rows.decode(data))
            elif (row := self._newer.get(key := (rows.decode, data))) is None:
                row = self._older.get(key) or Row(rows.decode(data), data)
                # The row is held as msgpack, as a record and as JSON.
                self._remember(key, row, 3 * len(data))
            found.append(row)
            if at % _BATCH == _BATCH - 1:
                yield
        return found

    def _remember(self, key: Hashable, value: Any, size: int) -> None:
        if key not in self._newer:
            size += _OVERHEAD
            if DECODED_BYTES.is_below(2 * (self._newer_bytes + size)):
                self._rotate()
            self._newer_bytes += size
        self._newer[key] = value

    def _rotate(self) -> None:
        if self._older:
            run_sliced(_free_entries(self._older))
        self._older, self._newer, self._newer_bytes = self._newer, {}, 0


class _BodyFile:
    """Lets an unpacker read a body in pieces, without copying all of it at once."""

    def __init__(self, body: Body) -> None:
        self._body = body
        self._at = 0

    def read(self, size: int) -> bytes:
        """Return the next ``size`` bytes."""
        self._at += size
        return bytes(self._body[self._at - size : self._at])


def _split(body: Body, member: str) -> SlicedWork[tuple[Plain, array[int]]]:
    """Decode a reply's map except for the list in the field ``member``.

    Return the map and the offsets in ``body`` that delimit the list's items. There are
    no offsets if the field is not a list.
    """
    plain: Plain = {}
    offsets = array("Q")
    unpacker = new_unpacker(len(body), _BodyFile(body))
    unpack, skip, tell = unpacker.unpack, unpacker.skip, unpacker.tell
    try:
        for _ in range(unpacker.read_map_header()):
            name = unpack()
            if name != member or offsets or body[tell()] not in _ARRAY:
                plain[name] = unpack()
                continue
            for at in range(1, unpacker.read_array_header() + 1):
                offsets.append(tell())
                skip()
                if not at % _SCAN_BATCH:
                    yield
            offsets.append(tell())
    except MALFORMED as error:
        raise MsgpackError(f"msgpack decode error: {error}") from error
    return plain, offsets


def _decode_items(
    method: RpcMethod, plain: Plain, body: Body, offsets: array[int], args: Any
) -> SlicedWork[Reply]:
    """Decode a reply whose list does not consist of rows."""

    def decode(first: int, end: int) -> Reply:
        data = array_header(end - first) + body[offsets[first] : offsets[end]]
        return method.reply_from_plain(plain | {method.many: decode_value(data)}, args)

    count = len(offsets) - 1
    if count <= LARGE_LIST_ITEMS:
        return decode(0, count)
    reply = method.reply_from_plain(plain, args)
    reply.value = _new_list(count)
    for at in range(0, count, _SCAN_BATCH):
        reply.value += decode(at, min(at + _SCAN_BATCH, count)).value
        yield
    return reply


def _new_list(count: int) -> list[Any]:
    return _LargeList() if count > LARGE_LIST_ITEMS else []


class _LargeList(list[Any]):
    """A list whose items are freed in time slices when the list is discarded."""

    def __del__(self) -> None:
        run_sliced(_free_items(self[:]))


def _free_items(items: list[Any]) -> SlicedWork[None]:
    while items:
        del items[-_SCAN_BATCH:]
        yield


def _free_entries(entries: dict[Hashable, Any]) -> SlicedWork[None]:
    while entries:
        entries.popitem()
        if not len(entries) % _SCAN_BATCH:
            yield
