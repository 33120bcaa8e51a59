"""Building blocks for the wire formats of RPC replies.

Most reads return one field plus the flattened ``QueryMeta`` fields. Most writes return
a bare value or an empty map.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from pyconsul.net.rpc.codec.bodies import Body
from pyconsul.net.rpc.codec.row_format import RowFormat
from pyconsul.net.rpc.codec.values import (
    as_bool,
    as_list,
    as_map,
    as_text,
    as_uint,
    plain_list,
    plain_rows,
    records,
    row_decoder,
    rows,
)
from pyconsul.types.gomsgpack import Plain, from_plain, to_plain, try_decode
from pyconsul.types.messages import Reply, Row
from pyconsul.types.records import Record

ToPlain = Callable[[Reply, Any], Any]
FromPlain = Callable[[Any, Any], Reply]

QUERY_NOT_FOUND = "Query not found"
"""The error message that the protocol uses for a missing prepared query."""
_MS = 1_000_000
_FILTERED = "ResultsFilteredByACLs"
"""The name of the ``QueryMeta`` field that says whether ACLs filtered the results.

It exists since Consul 1.11 and is sent only when it is true.
"""


Codec = tuple[Callable[[Any], Any], Callable[[Any], Any]]
"""The functions that convert a value to and from plain msgpack values."""


class ReplyFormat(msgspec.Struct, frozen=True):
    """The encoder (``write``) and decoder (``read``) for one RPC method's reply.

    The other fields are optional:

    - ``absent`` creates the empty value that a client returns when the server responds
      with the error ``QUERY_NOT_FOUND``.
    - ``many`` is the name of the reply field that holds a list.
    - ``has_large_items`` makes the codec process that list one item at a time.
    - ``rows`` is the format of that list's items if they are ``Row`` objects.
    - ``try_decode`` is a faster decoder that takes the reply's msgpack and the
      request's arguments. It returns ``None`` if ``read`` must decode the reply.
    """

    write: ToPlain
    read: FromPlain
    absent: Callable[[], Any] | None = None
    many: str = ""
    has_large_items: bool = False
    rows: RowFormat | None = None
    try_decode: Callable[[Body, Any], Reply | None] | None = None


# -- replies to reads: one field plus QueryMeta


def meta(reply: Reply) -> Plain:
    """Return a reply's ``QueryMeta`` fields; an index of 0 is sent as 1."""
    plain: Plain = {
        "Backend": 0,
        "ConsistencyLevel": "",
        "Index": reply.index or 1,
        "KnownLeader": reply.known_leader,
        "LastContact": reply.last_contact_ms * _MS,
        "NotModified": False,
    }
    if reply.filtered:
        plain[_FILTERED] = True
    if reply.permissions:
        plain["Permissions"] = reply.permissions
    return plain


def with_meta(reply: Reply, **members: Any) -> Plain:
    """Return a reply's wire map: its ``QueryMeta`` fields plus the keyword arguments.

    The keys are sorted.
    """
    return dict(sorted({**meta(reply), **members}.items()))


def reply_from_meta(value: Any, plain: Plain, args: Any) -> Reply:
    """Build a ``Reply`` that holds the decoded result ``value`` of a read RPC.

    Its query metadata comes from the reply's msgpack map ``plain`` and from the request
    ``args``.
    """
    get = plain.get
    reply = Reply(value, as_uint(get("Index"), "Index"))
    if get("KnownLeader") is not True:
        reply.known_leader = as_bool(get("KnownLeader"), "KnownLeader")
    reply.filtered = get(_FILTERED) is True
    if permissions := get("Permissions"):
        reply.permissions = as_text(permissions, "Permissions")
    contact = get("LastContact")
    if contact:
        reply.last_contact_ms = as_uint(contact, "LastContact") // _MS
    if args.allow_stale:
        reply.consistency = "stale"
    elif args.require_consistent:
        reply.consistency = "consistent"
    return reply


def indexed(
    member: str, write: Callable[[Any], Any], read: Callable[[Any], Any]
) -> ReplyFormat:
    """Return the wire format of a reply that has one data field, named ``member``.

    The ``QueryMeta`` fields are in the same map. ``write`` encodes the field's value
    and ``read`` decodes it.
    """
    # Updating a map keeps its order, so the keys are sorted once and not per reply.
    layouts = {
        filtered: with_meta(Reply(None, filtered=filtered), **{member: None})
        for filtered in (False, True)
    }

    def to_wire(reply: Reply, args: Any) -> Plain:
        plain = layouts[bool(reply.filtered)] | meta(reply)
        plain[member] = write(reply.value)
        return plain

    def from_wire(plain: Any, args: Any) -> Reply:
        body = as_map(plain, "reply")
        return reply_from_meta(read(body.get(member)), body, args)

    return ReplyFormat(to_wire, from_wire, many=member)


def optional_row(member: str, kind: type[Any]) -> ReplyFormat:
    """Return the format of a reply whose field ``member`` lists at most one row.

    The reply's value is that ``Row`` or ``None``. Its record has the type ``kind``.
    """
    fields = [("rows", list[kind] | None, msgspec.field(name=member, default=None))]
    wire = msgspec.defstruct("Reply", fields, bases=(_QueryMeta,), frozen=True)

    def read(value: Any) -> Row | None:
        listed = as_list(value, member)
        return Row(from_plain(listed[0], kind)) if listed else None

    def decode(body: Body, args: Any) -> Reply | None:
        wire_reply: Any = try_decode(body, wire)
        if wire_reply is None or wire_reply.last_contact < 0:
            return None
        reply = Reply(
            Row(wire_reply.rows[0]) if wire_reply.rows else None, wire_reply.index
        )
        reply.known_leader = wire_reply.known_leader
        reply.last_contact_ms = wire_reply.last_contact // _MS
        reply.filtered = wire_reply.filtered
        if args.allow_stale or args.require_consistent:
            reply.consistency = "stale" if args.allow_stale else "consistent"
        return reply

    plain = indexed(member, lambda row: row and [to_plain(row.record)], read)
    return replace(plain, try_decode=decode)


class _QueryMeta(Record, frozen=True):
    index: int = 0
    known_leader: bool = False
    last_contact: int = 0
    filtered: bool = msgspec.field(name=_FILTERED, default=False)


def row_list(
    member: str,
    write: Callable[[Any], Any],
    read: Callable[[Any], Any],
    kind: type[Any] | None = None,
) -> ReplyFormat:
    """Return the wire format of a reply whose field ``member`` lists ``Row`` objects.

    ``write`` encodes one row's record and ``read`` decodes it. Pass the record's struct
    type as ``kind`` if its fields match the fields on the wire, to enable a faster
    decoder.
    """
    plain = indexed(member, lambda value: plain_rows(value, write), rows(member, read))
    return replace(plain, rows=RowFormat(write, row_decoder(read, kind)))


def record_list(member: str, kind: type[Any]) -> ReplyFormat:
    """Return the wire format of a reply whose field ``member`` is a list of records.

    Each record has the type ``kind``.
    """
    return indexed(
        member, lambda value: plain_list(value, to_plain), records(member, kind)
    )


def meta_record(kind: type[Any]) -> ReplyFormat:
    """Return the wire format of a reply that is one record of type ``kind``.

    The record's fields and the ``QueryMeta`` fields are in the same map.
    """

    def from_wire(plain: Any, args: Any) -> Reply:
        body = as_map(plain, "reply")
        return reply_from_meta(from_plain(body, kind), body, args)

    return ReplyFormat(
        lambda reply, args: with_meta(reply, **to_plain(reply.value)), from_wire
    )


# -- replies without QueryMeta


def bare(write: Callable[[Any], Any], read: Callable[[Any], Any]) -> ReplyFormat:
    """Return the wire format of an RPC reply that is one value without ``QueryMeta``.

    ``write`` encodes the value and ``read`` decodes it.
    """
    return ReplyFormat(
        lambda reply, args: write(reply.value), lambda plain, args: Reply(read(plain))
    )


def _read_empty(plain: Any) -> bool:
    as_map(plain, "reply")
    return True


def identity(value: Any) -> Any:
    """Return the value unchanged (the identity codec)."""
    return value


EMPTY = bare(lambda value: {}, _read_empty)


def record(kind: type[Any]) -> ReplyFormat:
    """Return the format of a reply that is one record without ``QueryMeta``."""

    def decode(body: Body, args: Any) -> Reply | None:
        value = try_decode(body, kind)
        return None if value is None else Reply(value)

    plain = bare(to_plain, lambda plain: from_plain(as_map(plain, "reply"), kind))
    return replace(plain, try_decode=decode)
