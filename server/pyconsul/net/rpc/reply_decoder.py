"""Decode the bodies of RPC replies, reusing the results for unchanged data.

Successive replies mostly contain the same records (``Row`` objects), so the decoder
caches recent replies and rows. A cached row also keeps its JSON encoding, and a cached
list of rows keeps its HTTP response body (``Reply.encoded``).

The cache key is the msgpack data that the server has just sent. A cache hit is
therefore never stale, and never contains data that the request's token may not read.

A large body is decoded in short steps, so that it does not block the event loop.
"""

from __future__ import annotations

from array import array
from asyncio import Future
from collections.abc import Hashable
from typing import Any

from pyconsul.lib.timeslice import SlicedWork, run_sliced, run_to_end
from pyconsul.net.rpc.codec.bodies import MALFORMED, Body, decode_value
from pyconsul.net.rpc.codec.methods import RpcMethod
from pyconsul.net.rpc.codec.row_format import RowFormat
from pyconsul.net.rpc.framing import (
    array_header,
    new_unpacker,
)
from pyconsul.types.gomsgpack import MsgpackError, Plain
from pyconsul.types.messages import Reply, Row
from pyconsul_support.limits import Limit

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
TURNOVER_REPLIES = 512
TURNOVER_ROTATION_S = 5.0
"""Replaces ``ROTATION_S`` once ``TURNOVER_REPLIES`` new replies have been cached.

Many cached rows have then been changed or deleted, and no reply will have them again.
"""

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
        self._new_replies = 0
        self._rotated_at = 0.0

    def decode(self, method: RpcMethod, body: Body, args: Any) -> Reply | Future[Reply]:
        """Decode the reply to a call with ``args``; raises ``ConsulError``."""
        is_small, rows = len(body) <= SMALL_BODY_BYTES, method.rows
        if (is_small and rows is None) or not method.many or body[0] not in _MAP:
            return method.decode_reply(body, args)
        if rows is None:
            return run_sliced(_decode_items(method, body, args))
        key = None
        if len(body) <= _MAX_CACHED_BODY:
            body, mode = bytes(body), (args.allow_stale, args.require_consistent)
            key = rows, rows.filter_for(args), mode, body
            if (reply := self._find(key, len(body))) is not None:
                return reply
        work = self._decode_list(method, rows, body, args, key)
        return run_to_end(work) if is_small else run_sliced(work)

    def tick(self, now: float) -> None:
        """Release the rows that have not been used for a long time."""
        is_busy = self._new_replies >= TURNOVER_REPLIES
        if now - self._rotated_at >= (TURNOVER_ROTATION_S if is_busy else ROTATION_S):
            self._rotated_at = now
            self._rotate()

    def _decode_list(
        self, method: RpcMethod, rows: RowFormat, body: Body, args: Any, key: Hashable
    ) -> SlicedWork[Reply]:
        """Decode an RPC reply that contains a list of ``Row`` objects.

        The result is cached under ``key``, unless ``key`` is ``None``.
        """
        plain, offsets = yield from _split(body, method.many)
        reply = method.reply_from_plain(plain, args)
        if not offsets:
            return reply
        decoded = yield from self._decode_rows(rows, body, offsets, key is not None)
        if (keep := rows.filter_for(args)) is not None:
            decoded[:] = filter(keep, decoded)
        reply.value = rows.with_rows(reply.value, decoded)
        if key is None:
            return reply
        # The rows can be unchanged although the index or the last contact differs.
        same_rows = rows, tuple(decoded)
        last: Reply | None = self._find(same_rows, len(body))
        if last is not None and last.value == reply.value:
            reply.encoded = last.encoded
        self._new_replies += last is None or not reply.last_contact_ms
        self._remember(same_rows, reply, len(body))
        if not reply.last_contact_ms:  # Otherwise the same bytes hardly ever recur.
            self._remember(key, reply, len(body))
        return reply

    def _decode_rows(
        self, rows: RowFormat, body: Body, offsets: array[int], is_cached: bool
    ) -> SlicedWork[list[Row]]:
        decoded = _new_list(len(offsets) - 1)
        for at in range(len(offsets) - 1):
            data = bytes(body[offsets[at] : offsets[at + 1]])
            if data == _NIL:
                continue
            if not is_cached:
                row = Row(rows.decode(data))
            else:
                # The row is held as msgpack, as a record and as JSON.
                key, size = (rows.decode, data), 3 * len(data)
                if (row := self._find(key, size)) is None:
                    row = Row(rows.decode(data), data)
                    self._remember(key, row, size)
            decoded.append(row)
            if at % _BATCH == _BATCH - 1:
                yield
        return decoded

    def _find(self, key: Hashable, size: int) -> Any:
        value = self._newer.get(key)
        if value is None and (value := self._older.get(key)) is not None:
            self._remember(key, value, size)
        return value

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
        self._new_replies = 0


class _BodyFile:
    """Lets an unpacker read a body in pieces, instead of copying the whole body."""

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
    if len(body) <= SMALL_BODY_BYTES:
        unpacker = new_unpacker(len(body))
        unpacker.feed(body)
    else:
        unpacker = new_unpacker(len(body), _BodyFile(body))
    unpack, skip, tell = unpacker.unpack, unpacker.skip, unpacker.tell
    try:
        for _ in range(unpacker.read_map_header()):
            name = unpack()
            is_array = tell() < len(body) and body[tell()] in _ARRAY
            if name != member or offsets or not is_array:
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


def _decode_items(method: RpcMethod, body: Body, args: Any) -> SlicedWork[Reply]:
    """Decode an RPC reply that contains a list of items other than ``Row`` objects.

    The generator yields between the batches of a long list.
    """
    plain, offsets = yield from _split(body, method.many)
    if not offsets:
        return method.reply_from_plain(plain, args)

    def decode(first: int, end: int) -> Reply:
        data = array_header(end - first) + body[offsets[first] : offsets[end]]
        return method.reply_from_plain(plain | {method.many: decode_value(data)}, args)

    count = len(offsets) - 1
    if count <= LARGE_LIST_ITEMS and not method.has_large_items:
        return decode(0, count)
    reply = method.reply_from_plain(plain, args)
    reply.value = _new_list(count)
    batch = 1 if method.has_large_items else _SCAN_BATCH
    for at in range(0, count, batch):
        reply.value += decode(at, min(at + batch, count)).value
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
