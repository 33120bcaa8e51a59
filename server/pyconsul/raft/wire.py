"""The wire format of Raft requests and responses (sans-IO).

A request is a type byte and a msgpack map. A response is a msgpack error string, which
is empty on success, and a map. Both use the old msgpack format (raw, no bin) with
sorted keys. A response does not repeat fields of its request, such as the log index.
The sender therefore keeps these fields in a ``RequestContext`` and matches responses to
requests by their order.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, cast

import msgpack  # pyright: ignore[reportMissingTypeStubs]
import msgspec

from pyconsul.raft.codec import decode_configuration, encode_configuration
from pyconsul.raft.messages import (
    AppendRequest,
    AppendResponse,
    ConfigurationError,
    Entry,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
    SnapshotMeta,
    SnapshotRequest,
    TimeoutNow,
    TimeoutNowResponse,
    VoteRequest,
    VoteResponse,
)
from pyconsul_support.limits import Limit

_FULL_COMMIT = b"XCommitIndex"
"""pyconsul's own field for the commit index, which tells a follower how far it lags.

Consul ignores it. ``LeaderCommitIndex`` ends at the request's last entry, because
Consul commits up to that index even if the request has not verified those entries.
"""

APPEND = 0
VOTE = 1
SNAPSHOT = 2
TIMEOUT_NOW = 3
PRE_VOTE = 4

PROTOCOL_VERSION = 3
MAX_MESSAGE_BYTES = 64 << 20
"""The maximum size of a Raft request in bytes.

An AppendEntries request holds up to 1 MiB of entries, or a single larger entry.
"""
MAX_COMMAND_BYTES = Limit(MAX_MESSAGE_BYTES - (1 << 16), "raft_command_bytes")
"""Size of one write in the Raft log; a larger write is rejected, because followers
could not accept it and the cluster would stall.
"""
MAX_ENTRIES = 1 << 16
MAX_EXTENSIONS_BYTES = 4096
"""Maximum size of an entry's extensions, which identify a command chunk."""
NO_TIME = b"\x01" + bytes(12) + b"\xff\xff"
"""Go's zero time, sent as ``AppendedAt`` because the real time is not needed."""

_SNAPSHOT_VERSION = 1
_MAX_INDEX = (1 << 63) - 1
_msgpack: Any = cast(Any, msgpack)
_U16 = struct.Struct(">BH").pack
_U32 = struct.Struct(">BI").pack
_U64 = struct.Struct(">BQ").pack


class WireError(Exception):
    """A Raft message is invalid. The error text can be sent in the response."""


class WrongPeerError(WireError):
    """A response came from a different server than the one that was addressed.

    Its vote or acknowledgement must not count for the intended server.
    """


class RequestContext(msgspec.Struct, frozen=True, gc=False):
    """The fields of a sent request that are needed to decode its response."""

    kind: int
    me: str
    peer: str
    term: int
    prev: int = 0
    last: int = 0
    commit: int = 0
    round: int = 0
    heartbeat: bool = False
    epoch: int = 0


class Incoming(msgspec.Struct, frozen=True):
    """A decoded Raft request and its sender's address.

    For a snapshot request, ``size`` is the number of snapshot bytes that follow it.
    """

    message: Message
    address: str
    size: int = 0


def uint(value: int) -> bytes:
    """Return the shortest msgpack encoding of a non-negative integer."""
    if value < 0x80:
        return bytes((value,))
    if value < 0x100:
        return bytes((0xCC, value))
    if value < 0x10000:
        return _U16(0xCD, value)
    if value < 0x1_0000_0000:
        return _U32(0xCE, value)
    return _U64(0xCF, value)


def raw(data: bytes) -> bytes:
    """Encode bytes as a *raw* value, the string type of the old msgpack format."""
    size = len(data)
    if size < 32:
        return bytes((0xA0 | size,)) + data
    if size < 0x10000:
        return _U16(0xDA, size) + data
    return _U32(0xDB, size) + data


def encode_entries(
    entries: Sequence[Entry], times: Sequence[bytes] | None = None
) -> bytes:
    """Encode log entries as a msgpack array of HashiCorp Raft's ``Log`` structs.

    ``times`` optionally gives the encoded ``AppendedAt`` value of each entry.
    """
    count = len(entries)
    head = bytes((0x90 | count,)) if count < 16 else _U16(0xDC, count)
    parts = [head]
    add = parts.append
    prefix = b"\x86\xaaAppendedAt\xaf" + NO_TIME + b"\xa4Data"
    plain = b"\xaaExtensions\xc0\xa5Index"
    term = -1
    tail = b""
    for position, entry in enumerate(entries):
        if entry.term != term:
            term = entry.term
            tail = b"\xa4Term" + uint(term) + b"\xa4Type"
        if times is not None:
            prefix = b"\x86\xaaAppendedAt\xaf" + times[position] + b"\xa4Data"
        data = entry.data
        add(prefix)
        add(raw(data) if data else b"\xc0")
        extensions = entry.extensions
        if extensions:
            add(b"\xaaExtensions" + raw(extensions) + b"\xa5Index")
        else:
            add(plain)
        add(uint(entry.index))
        add(tail)
        add(uint(entry.type))
    return b"".join(parts)


class Encoder:
    """Encodes the Raft requests and responses that one server sends.

    With ``identify``, each message includes the sender's ``ID`` and ``Addr`` fields, as
    newer Consul servers do. The last encoded batch of entries is cached, because
    followers usually get the same batch.
    """

    def __init__(self, server_id: str, address: str, *, identify: bool = True) -> None:
        self.server_id = server_id
        self.address = address
        self._id = _text(server_id)
        self._address = _text(address)
        self._identify = identify
        leader = b"\xa6Leader" + raw(self._address) + b"\xb1LeaderCommitIndex"
        if identify:
            where = b"\x00\x89\xa4Addr" + raw(self._address) + b"\xa7Entries"
            who = b"\xa2ID" + raw(self._id) + leader
            self._response_head = b"\xa0\x87\xa4Addr" + raw(self._address) + b"\xa2ID"
            self._response_head += raw(self._id) + b"\xa7LastLog"
        else:
            where = b"\x00\x87\xa7Entries"
            who = leader
            self._response_head = b"\xa0\x85\xa7LastLog"
        self._append_head = where
        self._append_middle = who
        self._batch_key = (0, 0, 0)
        self._batch = b""

    def request(
        self,
        message: Message,
        *,
        size: int = 0,
        times: Sequence[bytes] | None = None,
    ) -> bytes:
        """Encode a Raft request for the wire.

        For a snapshot request, ``size`` is the length of the snapshot that follows it.
        For an AppendEntries request, ``times`` optionally gives each entry's encoded
        ``AppendedAt`` timestamp.
        """
        if isinstance(message, AppendRequest):
            return self._append(message, self._entries(message.entries, times))
        if isinstance(message, HeartbeatRequest):
            return self._heartbeat(message)
        fields: dict[str, Any] = {"ProtocolVersion": PROTOCOL_VERSION}
        if isinstance(message, VoteRequest):
            fields["Term"] = message.term
            fields["LastLogIndex"] = message.last_index
            fields["LastLogTerm"] = message.last_term
            if message.pre:
                return self._map(PRE_VOTE, fields)
            fields["Candidate"] = self._address
            fields["LeadershipTransfer"] = message.transfer
            return self._map(VOTE, fields)
        if isinstance(message, SnapshotRequest):
            meta = message.meta
            servers = meta.configuration.servers
            fields["Term"] = message.term
            fields["Leader"] = self._address
            fields["SnapshotVersion"] = _SNAPSHOT_VERSION
            fields["LastLogIndex"] = meta.index
            fields["LastLogTerm"] = meta.term
            fields["Peers"] = _pack([_text(s.address) for s in servers])
            fields["Configuration"] = encode_configuration(meta.configuration)
            fields["ConfigurationIndex"] = meta.configuration_index
            fields["Size"] = size
            return self._map(SNAPSHOT, fields)
        if isinstance(message, TimeoutNow):
            return self._map(TIMEOUT_NOW, fields)
        raise TypeError(f"{type(message).__name__} is not a request")

    def response(self, kind: int, message: Message) -> bytes:
        """Encode the response to a request of type ``kind``."""
        if kind == APPEND and isinstance(message, (AppendResponse, HeartbeatResponse)):
            success = True
            last = 0
            if isinstance(message, AppendResponse):
                success = message.success
                last = message.hint_index
            return b"".join(
                (
                    self._response_head,
                    uint(last),
                    # Otherwise Consul doubles its delay with each step back.
                    b"\xaeNoRetryBackoff",
                    b"\xc2" if success else b"\xc3",
                    b"\xafProtocolVersion\x03\xa7Success",
                    b"\xc3" if success else b"\xc2",
                    b"\xa4Term",
                    uint(message.term),
                )
            )
        fields: dict[str, Any] = {"ProtocolVersion": PROTOCOL_VERSION}
        if isinstance(message, TimeoutNowResponse):
            if not message.accepted:
                return self.error("the server is stopping or leaving")
            fields["ProtocolVersion"] = 0
        else:
            fields["Term"] = message.term
        if isinstance(message, VoteResponse):
            fields["Granted"] = message.granted
            if kind == VOTE:
                fields["Peers"] = None
        elif isinstance(message, AppendResponse):
            fields["Success"] = message.success
        return b"\xa0" + self._map(None, fields)

    def error(self, text: str) -> bytes:
        """Encode the response to a Raft request that failed with the error ``text``."""
        return cast(bytes, _pack(_text(text)[:4096])) + self._map(
            None, {"ProtocolVersion": PROTOCOL_VERSION}
        )

    def _entries(
        self, entries: Sequence[Entry], times: Sequence[bytes] | None
    ) -> bytes:
        if not entries:
            return b"\x90"
        if times is not None:
            return encode_entries(entries, times)
        # By log matching, an index and term identify all entries up to them.
        key = (entries[0].index, entries[-1].index, entries[-1].term)
        if key != self._batch_key:
            self._batch = encode_entries(entries)
            self._batch_key = key
        return self._batch

    def _heartbeat(self, message: HeartbeatRequest) -> bytes:
        empty = AppendRequest(
            sender="",
            target="",
            term=message.term,
            prev_index=0,
            prev_term=0,
            commit=message.commit,
        )
        return self._append(empty, b"\xc0")

    def _append(self, message: AppendRequest, entries: bytes) -> bytes:
        verified = min(message.commit, message.prev_index + len(message.entries))
        data = b"".join(
            (
                self._append_head,
                entries,
                self._append_middle,
                uint(verified),
                b"\xacPrevLogEntry",
                uint(message.prev_index),
                b"\xabPrevLogTerm",
                uint(message.prev_term),
                b"\xafProtocolVersion\x03\xa4Term",
                uint(message.term),
            )
        )
        if verified == message.commit:
            return data
        head = bytes((APPEND, data[1] + 1))  # The map gets one more field.
        return head + data[2:] + raw(_FULL_COMMIT) + uint(message.commit)

    def _map(self, kind: int | None, fields: dict[str, Any]) -> bytes:
        if self._identify:
            fields["ID"] = self._id
            fields["Addr"] = self._address
        packed = cast(bytes, _pack({k: fields[k] for k in sorted(fields)}))
        return packed if kind is None else bytes((kind,)) + packed


def request_context(message: Message) -> RequestContext:
    """Return the fields of a request that are needed later to decode its response."""
    me, peer, term = message.sender, message.target, message.term
    if isinstance(message, AppendRequest):
        last = message.prev_index + len(message.entries)
        return RequestContext(
            APPEND,
            me,
            peer,
            term,
            message.prev_index,
            last,
            min(message.commit, last),
            epoch=message.epoch,
        )
    if isinstance(message, HeartbeatRequest):
        return RequestContext(
            APPEND, me, peer, term, round=message.round, heartbeat=True
        )
    if isinstance(message, SnapshotRequest):
        return RequestContext(SNAPSHOT, me, peer, term, last=message.meta.index)
    if isinstance(message, VoteRequest):
        return RequestContext(PRE_VOTE if message.pre else VOTE, me, peer, term)
    return RequestContext(TIMEOUT_NOW, me, peer, term)


def implicit_pre_vote_grant(context: RequestContext) -> VoteResponse:
    """Return a granted pre-vote on behalf of a peer that does not support pre-votes.

    This is safe because the peer can still deny its vote in the real election.
    """
    return VoteResponse(
        sender=context.peer,
        target=context.me,
        term=context.term,
        granted=True,
        pre=True,
    )


def rejected_transfer(context: RequestContext) -> TimeoutNowResponse:
    """Return the response for a ``TimeoutNow`` request that failed with an error."""
    return TimeoutNowResponse(
        sender=context.peer, target=context.me, term=context.term, accepted=False
    )


def is_unknown_request(error: str) -> bool:
    """Return whether an error means that the peer does not support the request type."""
    return "unknown rpc type" in error or "unexpected command" in error


def decode_response(context: RequestContext, plain: object) -> Message:
    """Decode a Raft response from the msgpack map ``plain``.

    ``context`` holds the fields of the request that it responds to. Raises
    ``WrongPeerError`` if a different server responded, and ``WireError`` if the
    response is invalid.
    """
    fields = _fields(plain)
    me, peer = context.peer, context.me
    responder = _string(fields, b"ID")
    if responder and responder != me:
        raise WrongPeerError(f"{responder!r} responded instead of {me!r}")
    if context.kind == TIMEOUT_NOW:
        return TimeoutNowResponse(sender=me, target=peer, term=context.term)
    term = _number(fields, b"Term")
    if context.kind in (VOTE, PRE_VOTE):
        pre = context.kind == PRE_VOTE
        granted = fields.get(b"Granted") is True
        if pre and granted and term < context.term:
            # Other implementations respond to a pre-vote with their current term.
            term = context.term
        return VoteResponse(sender=me, target=peer, term=term, granted=granted, pre=pre)
    success = fields.get(b"Success") is True
    if context.heartbeat and success:
        return HeartbeatResponse(sender=me, target=peer, term=term, round=context.round)
    return AppendResponse(
        sender=me,
        target=peer,
        term=term,
        success=success,
        index=context.last if success else context.prev,
        hint_index=_number(fields, b"LastLog"),
        commit=context.commit if success else 0,
        # An epoch has a meaning only in its own term.
        epoch=context.epoch if term == context.term else 0,
    )


def decode_request(kind: int, plain: object, target: str, tag: int = 0) -> Incoming:
    """Decode a Raft request of type ``kind`` from the msgpack map ``plain``.

    ``target`` is the ID of the local server, and ``tag`` is the transport's ID for the
    request. The decoded message's sender is empty if the request does not include the
    sender's ID. Raise ``WireError`` if the request is invalid.
    """
    fields = _fields(plain)
    version = _number(fields, b"ProtocolVersion")
    if not PROTOCOL_VERSION - 2 <= version <= PROTOCOL_VERSION:
        raise WireError(f"protocol version {version} is not supported")
    sender = _string(fields, b"ID")
    address = _string(fields, b"Addr")
    if kind == TIMEOUT_NOW:
        return Incoming(
            TimeoutNow(sender=sender, target=target, term=0, tag=tag), address
        )
    term = _number(fields, b"Term")
    if kind == APPEND:
        message = _read_append(fields, sender, target, term, tag)
        return Incoming(message, address or _string(fields, b"Leader"))
    if kind in (VOTE, PRE_VOTE):
        vote = VoteRequest(
            sender=sender,
            target=target,
            term=term,
            tag=tag,
            last_index=_number(fields, b"LastLogIndex"),
            last_term=_number(fields, b"LastLogTerm"),
            pre=kind == PRE_VOTE,
            transfer=fields.get(b"LeadershipTransfer") is True,
        )
        return Incoming(vote, address or _string(fields, b"Candidate"))
    if kind == SNAPSHOT:
        if _number(fields, b"SnapshotVersion") != _SNAPSHOT_VERSION:
            raise WireError("this snapshot version is not supported")
        try:
            configuration = decode_configuration(_bytes(fields, b"Configuration"))
        except ConfigurationError as error:
            raise WireError(str(error)) from error
        meta = SnapshotMeta(
            index=_number(fields, b"LastLogIndex"),
            term=_number(fields, b"LastLogTerm"),
            configuration=configuration,
            configuration_index=_number(fields, b"ConfigurationIndex"),
        )
        snapshot = SnapshotRequest(
            sender=sender, target=target, term=term, tag=tag, meta=meta
        )
        address = address or _string(fields, b"Leader")
        return Incoming(snapshot, address, _number(fields, b"Size"))
    raise WireError(f"unknown rpc type {kind}")


def _read_append(
    fields: dict[bytes, object], sender: str, target: str, term: int, tag: int
) -> Message:
    prev = _number(fields, b"PrevLogEntry")
    prev_term = _number(fields, b"PrevLogTerm")
    commit = _number(fields, b"LeaderCommitIndex")
    logs = fields.get(b"Entries")
    if not logs and not prev and not prev_term and not commit:
        return HeartbeatRequest(
            sender=sender,
            target=target,
            term=term,
            tag=tag,
            commit=_number(fields, _FULL_COMMIT),
        )
    entries: list[Entry] = []
    if logs:
        if not isinstance(logs, list):
            raise WireError("Entries is not an array")
        expected = prev
        newest = prev_term
        try:
            for log in cast(list[dict[bytes, Any]], logs):
                expected += 1
                data = log.get(b"Data") or b""
                extra = log.get(b"Extensions") or b""
                entry = Entry(log[b"Index"], log[b"Term"], log[b"Type"], data, extra)
                if (
                    entry.index != expected
                    or not newest <= entry.term <= term
                    or not 0 <= entry.type < 256
                    or type(data) is not bytes
                ):
                    raise WireError("entries are not in order")
                if type(extra) is not bytes or len(extra) > MAX_EXTENSIONS_BYTES:
                    raise WireError("an entry's extensions are too large")
                newest = entry.term
                entries.append(entry)
        except (KeyError, TypeError, AttributeError) as error:
            raise WireError(f"bad entry: {error}") from error
    return AppendRequest(
        sender=sender,
        target=target,
        term=term,
        tag=tag,
        prev_index=prev,
        prev_term=prev_term,
        entries=entries,
        commit=max(commit, _number(fields, _FULL_COMMIT)),
    )


def _fields(plain: object) -> dict[bytes, object]:
    if not isinstance(plain, dict):
        raise WireError("a message must be a map")
    return cast(dict[bytes, object], plain)


def _number(fields: dict[bytes, object], name: bytes) -> int:
    value = fields.get(name) or 0
    if type(value) is not int or not 0 <= value <= _MAX_INDEX:
        raise WireError(f"{name.decode()} is not a valid index")
    return value


def _bytes(fields: dict[bytes, object], name: bytes) -> bytes:
    value = fields.get(name) or b""
    if not isinstance(value, bytes):
        raise WireError(f"{name.decode()} is not a string")
    return value


def _string(fields: dict[bytes, object], name: bytes) -> str:
    value = _bytes(fields, name)
    if len(value) > 1024:
        raise WireError(f"{name.decode()} is too long")
    return value.decode("utf-8", "surrogateescape")


def _text(value: str) -> bytes:
    return value.encode("utf-8", "surrogateescape")


def _pack(value: object) -> Any:
    return _msgpack.packb(value, use_bin_type=False)
