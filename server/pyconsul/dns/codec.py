"""Strict parsing of DNS queries and size-limited encoding of responses (RFC 1035).

dnslib parses the queries. Responses are encoded here, because cache hits encode them
again to vary their order, and dnslib takes ten times as long. Responses from recursors
are relayed without decoding. If a response is too large, answer records are dropped
from the end, and the TC bit is set if truncation is enabled.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from ipaddress import ip_address
from random import Random
from typing import Any

import dnslib as _dnslib  # pyright: ignore[reportMissingTypeStubs]
import msgspec

from pyconsul.calls.weights import WeightedOrder
from pyconsul.types.durations import DNS_TTL_S_MAX

dnslib: Any = _dnslib
"""The library, which has no type annotations."""

A, NS, CNAME, SOA, PTR, MX, TXT, AAAA, SRV, OPT = 1, 2, 5, 6, 12, 15, 16, 28, 33, 41
AXFR, ANY = 252, 255

NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED = 0, 1, 2, 3, 4, 5
_BADVERS = 1 << 24
"""The upper bits of rcode 16 (BADVERS) in the OPT record's TTL (RFC 6891 6.1.3)."""

QR, AA, TC, RD, RA, CD = 0x8000, 0x0400, 0x0200, 0x0100, 0x0080, 0x0010
_OPCODE = 0x7800

QUERY_BYTES_MAX = 4096
"""The maximum query size in bytes; real queries with options are far smaller."""

_OPT_BYTES_MAX = 512
"""The options of a larger OPT record are ignored, because each takes microseconds."""

TCP_REPLY_BYTES_MAX = 65523
PLAIN_UDP_BYTES_MAX = 512  # RFC 1035 section 4.2.1
EDNS_MARGIN_BYTES = 7  # observed: answers are cut to the client's size - 7
_RECORD_BYTES_MIN = 12
"""The size of a record without its data: a name pointer and ten header bytes."""
ANSWERS_MAX = 4096
SRV_ANSWERS_MAX = 1024

_HOST = re.compile(r"[A-Za-z0-9._-]+")
"""Matches a plain host name, without a URL scheme or port."""
_HEADER = struct.Struct("!HHHHHH")
_RR_TAIL = struct.Struct("!HHIH")
_SRV = struct.Struct("!HHH")
_QUESTION_POINTER = b"\xc0\x0c"
_OPT_START = b"\0\0\x29"  # The root name and the type.
_CLIENT_SUBNET = 8  # RFC 7871


class FormatError(Exception):
    """A DNS query is malformed; ``reply`` is the response to send, if not empty."""

    def __init__(self, reply: bytes = b"") -> None:
        super().__init__("malformed DNS message")
        self.reply = reply


class Edns(msgspec.Struct):
    """The client's OPT record: its UDP size and the subnet option, if any."""

    udp_size: int
    subnet: bytes = b""
    other_options: bool = False
    version: int = 0

    @property
    def client(self) -> str:
        """The EDNS client subnet address, or ``""`` if absent (RFC 7871 section 6)."""
        family, size = self.subnet[:2], {b"\0\1": 4, b"\0\2": 16}
        width = size.get(family)
        address = self.subnet[4:]
        if width is None or len(address) > width:
            return ""
        return str(ip_address(address.ljust(width, b"\0")))


class Query(msgspec.Struct):
    """A parsed DNS query; ``labels`` keep their original case."""

    id: int
    flags: int
    labels: tuple[bytes, ...]
    qtype: int
    qclass: int
    question: bytes
    edns: Edns | None

    @property
    def name(self) -> str:
        """The lower-case name without the final dot."""
        return b".".join(self.labels).decode("latin-1").lower()


class SrvData(msgspec.Struct, frozen=True, gc=False):
    """Data of an SRV record."""

    priority: int
    weight: int
    port: int
    target: str


class SoaData(msgspec.Struct, frozen=True):
    """Data of an SOA record; times in seconds."""

    primary: str
    mailbox: str
    serial: int
    refresh: int
    retry: int
    expire: int
    minimum: int


Data = bytes | str | SrvData | SoaData


class Record(msgspec.Struct, frozen=True, gc=False):
    """One DNS resource record.

    ``name`` is ``None`` if the record has the same name as the question. ``data`` is a
    domain name, an ``SrvData``, a ``SoaData``, or raw bytes. Raw bytes are used for A,
    AAAA and TXT records, and for records relayed from a recursor.
    """

    name: str | None
    type: int
    ttl: int
    data: Data


class Answer(msgspec.Struct):
    """The sections of a DNS response, before shuffling, truncation and encoding."""

    rcode: int = NOERROR
    answers: list[Record] = msgspec.field(default_factory=list[Record])
    authority: list[Record] = msgspec.field(default_factory=list[Record])
    additional: list[Record] = msgspec.field(default_factory=list[Record])
    authoritative: bool = True
    recursion_available: bool = False
    """Whether to set the RA flag even if no recursors are configured."""
    ordered: bool = False
    """Whether the order of the answer records matters, so they are not shuffled."""
    weights: WeightedOrder | None = None
    """The weights of the answer records, or ``None`` if they are all equal."""
    belongs_together: bool = False
    """Whether the records must be sent together, ignoring ``udp_answer_limit``."""
    scoped: bool = False
    """Whether the response depends on the client's subnet."""

    @property
    def is_shuffled(self) -> bool:
        """Whether the order of the answer records differs between responses."""
        answers = self.answers
        return len(answers) > 1 and not self.ordered and answers[0].type != CNAME


class Packing(msgspec.Struct, frozen=True):
    """The ``dns_config`` limits and options that affect response encoding."""

    udp_answer_limit: int = 3
    a_record_limit: int = 0
    enable_truncate: bool = False
    compress: bool = True
    recursion_available: bool = False


class _QueryBuffer(dnslib.DNSBuffer):
    """A buffer that rejects compression pointers and accepts any bytes in a label.

    A question has no earlier name to point to. dnslib's own method follows pointer
    loops until the stack overflows, has no length limits, and requires UTF-8.
    """

    def decode_name(self, last: int = -1) -> tuple[bytes, ...]:
        labels: list[bytes] = []
        end = self.offset + 254
        while size := self.get(1)[0]:
            if size > 63 or self.offset + size > end:
                raise dnslib.DNSError("invalid name")
            labels.append(self.get(size))
        return tuple(labels)


def parse_query(data: bytes) -> Query:
    """Parse a DNS message and return its first question.

    Raises ``FormatError`` if the message cannot be handled. For a malformed or
    unsupported query, the error carries a FORMERR, NOTIMP or BADVERS response. For a
    message that is not a query, it carries no response.
    """
    if len(data) < _HEADER.size:
        raise FormatError
    buffer = _QueryBuffer(data)
    header = dnslib.DNSHeader.parse(buffer)
    ident, flags = header.id, header.bitmap
    if flags & QR:
        raise FormatError
    if flags & _OPCODE:
        raise _refusal(ident, flags, NOTIMP)
    if not header.q or len(data) > QUERY_BYTES_MAX:
        raise _refusal(ident, flags, FORMERR)
    try:
        question = dnslib.DNSQuestion.parse(buffer)
    except dnslib.DNSError:
        raise _refusal(ident, flags, FORMERR) from None
    echo, rest = data[_HEADER.size : buffer.offset], data[buffer.offset :]
    # An OPT record is recognized only as the sole additional record, as is usual.
    edns = _parse_edns(rest) if header.ar == header.q == 1 else None
    if edns is not None and edns.version:
        # RFC 6891 section 6.1.3: respond with the EDNS version that is supported.
        head = _HEADER.pack(ident, QR | (flags & RD), 1, 0, 0, 1)
        opt = b"\0" + _RR_TAIL.pack(OPT, edns.udp_size, _BADVERS, 0)
        raise FormatError(head + echo + opt)
    labels = question.qname.label
    return Query(ident, flags, labels, question.qtype, question.qclass, echo, edns)


def _refusal(ident: int, flags: int, rcode: int) -> FormatError:
    flags = QR | (flags & (_OPCODE | RD)) | rcode
    return FormatError(_HEADER.pack(ident, flags, 0, 0, 0, 0))


def _parse_edns(data: bytes) -> Edns | None:
    """Parse the record at the start of ``data`` if it is a valid OPT record."""
    if not data.startswith(_OPT_START):
        return None
    is_long = len(data) > _OPT_BYTES_MAX
    try:
        record = dnslib.RR.parse(_QueryBuffer(data[:9] + b"\0\0" if is_long else data))
    except dnslib.DNSError:
        return None
    # RFC 6891 section 6.2.3: smaller sizes count as 512.
    size = max(record.edns_len, PLAIN_UDP_BYTES_MAX)
    edns = Edns(size, other_options=is_long, version=record.edns_ver)
    for option in record.rdata:
        if option.code == _CLIENT_SUBNET and len(option.data) >= 4:
            edns.subnet = option.data
        else:
            edns.other_options = True
    return edns


def error_reply(query: Query, rcode: int, *, recursion: bool) -> bytes:
    """Return an encoded response with an error code and no records."""
    answer = Answer(rcode=rcode, authoritative=False)
    packing = Packing(recursion_available=recursion)
    return pack(query, answer, packing, None, tcp=False)


def pack(
    query: Query, answer: Answer, packing: Packing, random: Random | None, *, tcp: bool
) -> bytes:
    """Encode a response with as many of its shuffled answer records as fit.

    The size limit depends on the transport and on the query's EDNS size. The running
    time depends only on the number of records that fit.
    """
    edns = query.edns
    plain_udp = not tcp and (edns is None or edns.udp_size <= PLAIN_UDP_BYTES_MAX)
    size_max = _size_max(query, tcp=tcp)
    answers = _shuffled(answer, random, records_needed(query, tcp=tcp))
    if packing.a_record_limit > 0:
        answers = _limit_addresses(answers, packing.a_record_limit)
    has_services = any(r.type == SRV for r in answers)
    count_max = SRV_ANSWERS_MAX if has_services else ANSWERS_MAX
    if plain_udp and not answer.belongs_together:
        count_max = min(8, packing.udp_answer_limit) or 8
    glue: dict[str | None, Record] = {}

    def build(count: int, *, cut: bool, bare: bool = False) -> bytes:
        kept = answers[:count]
        authority: Sequence[Record] = () if cut else answer.authority
        additional: Sequence[Record] = ()
        if not bare:
            additional = _glue(kept, answer, glue) if cut else answer.additional
        flags = QR | (query.flags & (RD | CD)) | answer.rcode
        flags |= AA if answer.authoritative else 0
        recursion = packing.recursion_available or answer.recursion_available
        flags |= RA if recursion else 0
        flags |= TC if cut and packing.enable_truncate else 0
        sections = kept, authority, additional
        out = _encode(query, flags, sections, packing.compress, size_max)
        if edns is not None:
            _put_edns(out, edns, scoped=answer.scoped)
        return bytes(out)

    if len(answers) <= count_max:
        whole = build(len(answers), cut=False)
        if len(whole) <= size_max:
            return whole
    low, high = 0, min(len(answers), count_max)
    fitting = b""
    guesses = 3
    while low < high:
        middle = (low + high + 1) // 2
        if fitting and guesses:
            # Records usually have similar sizes, so extrapolate.
            guesses -= 1
            middle = min(max(low * size_max // len(fitting), low + 1), high)
        candidate = build(middle, cut=True)
        if len(candidate) <= size_max:
            low, fitting = middle, candidate
        else:
            high = middle - 1
    if fitting:
        return fitting
    # Not even one answer fits with its glue: drop the glue, then the answer.
    for count in (min(1, len(answers)), 0):
        fitting = build(count, cut=True, bare=True)
        if len(fitting) <= size_max:
            break
    return fitting


def _size_max(query: Query, *, tcp: bool) -> int:
    if tcp:
        return TCP_REPLY_BYTES_MAX
    if query.edns is None or query.edns.udp_size <= PLAIN_UDP_BYTES_MAX:
        return PLAIN_UDP_BYTES_MAX
    return query.edns.udp_size - EDNS_MARGIN_BYTES


def records_needed(query: Query, *, tcp: bool) -> int:
    """Return a number of answer records that is too large for any response."""
    return _size_max(query, tcp=tcp) // _RECORD_BYTES_MIN + 1


def _shuffled(answer: Answer, random: Random | None, most: int) -> list[Record]:
    """Return at most ``most`` answer records, shuffled unless their order matters."""
    answers = answer.answers
    if random is None or not answer.is_shuffled:
        return answers[:most]
    if answer.weights is not None:
        return [answers[position] for position in answer.weights.draw(random, most)]
    return random.sample(answers, min(most, len(answers)))


def _limit_addresses(answers: list[Record], limit: int) -> list[Record]:
    kept: list[Record] = []
    addresses = 0
    for record in answers:
        if record.type in (A, AAAA):
            addresses += 1
            if addresses > limit:
                continue
        kept.append(record)
    return kept


def _glue(
    kept: Sequence[Record], answer: Answer, first: dict[str | None, Record]
) -> list[Record]:
    """Return the address records (glue) for the targets of the SRV records in ``kept``.

    ``kept`` holds the answer records that will be sent. The address records come from
    the additional section of ``answer``. ``first`` is a cache that maps each name to
    its first address record. Pass an empty dict; this function fills it, and later
    calls reuse it.
    """
    if not first:
        for record in answer.additional:
            first.setdefault(record.name, record)
    targets = [r.data.target for r in kept if isinstance(r.data, SrvData)]
    return [first[target] for target in targets if target in first]


def _encode(
    query: Query,
    flags: int,
    sections: Sequence[Sequence[Record]],
    compress: bool,
    size_max: int,
) -> bytearray:
    """Encode a response without its EDNS record, which the caller appends.

    Encoding stops early once the output exceeds ``size_max``. A record that cannot be
    encoded because of invalid catalog data is skipped, so the other records are still
    served.
    """
    out = bytearray(_HEADER.size)
    out += query.question
    offsets: dict[str, int] = {}
    own = _QUESTION_POINTER if compress else query.question[:-4]
    if compress:
        at = 12
        for i, label in enumerate(query.labels):
            offsets[b".".join(query.labels[i:]).decode("latin-1")] = at
            at += len(label) + 1
    counts: list[int] = []
    for section in sections:
        counts.append(len(section))
        for record in section:
            begin = len(out)
            if begin > size_max:
                return out
            try:
                if record.name is None:
                    out += own
                else:
                    _put_name(out, record.name, offsets, compress)
                start = len(out)
                out += _RR_TAIL.pack(record.type, 1, min(record.ttl, DNS_TTL_S_MAX), 0)
                _put_data(out, record.data, offsets, compress)
                struct.pack_into("!H", out, start + 8, len(out) - start - 10)
            except struct.error, ValueError:
                del out[begin:]
                offsets = {name: at for name, at in offsets.items() if at < begin}
                counts[-1] -= 1
    counts[-1] += query.edns is not None
    _HEADER.pack_into(out, 0, query.id, flags, 1, *counts)
    return out


def _put_data(
    out: bytearray, data: Data, offsets: dict[str, int], compress: bool
) -> None:
    if isinstance(data, bytes):
        out += data
    elif isinstance(data, str):
        _put_name(out, data, offsets, compress)
    elif isinstance(data, SrvData):
        out += _SRV.pack(data.priority, data.weight, data.port)
        # RFC 2782: the target is not compressed (others may point at it).
        _put_name(out, data.target, offsets, compress=False)
    else:
        _put_name(out, data.primary, offsets, compress)
        _put_name(out, data.mailbox, offsets, compress)
        out += struct.pack(
            "!IIIII",
            data.serial & 0xFFFFFFFF,
            data.refresh,
            data.retry,
            data.expire,
            data.minimum,
        )


def _put_name(
    out: bytearray, name: str, offsets: dict[str, int], compress: bool
) -> None:
    rest = name.rstrip(".")
    while rest:
        if compress and rest in offsets:
            out += struct.pack("!H", 0xC000 | offsets[rest])
            return
        if len(out) < 0x4000:
            offsets.setdefault(rest, len(out))
        label, _, rest = rest.partition(".")
        raw = label.encode("latin-1")
        out.append(len(raw))
        out += raw
    out.append(0)


def _put_edns(out: bytearray, edns: Edns, *, scoped: bool) -> None:
    option = b""
    if edns.subnet:
        # RFC 7871 section 7.2.1: scope 0 if the reply does not depend on it.
        scope = edns.subnet[2:3] if scoped else b"\0"
        value = edns.subnet[:3] + scope + edns.subnet[4:]
        option = struct.pack("!HH", _CLIENT_SUBNET, len(value)) + value
    out += b"\0" + _RR_TAIL.pack(OPT, edns.udp_size, 0, len(option)) + option


def host_name(text: str) -> str:
    """Return a host name in DNS form, or ``""`` if it is not a valid DNS name.

    Non-ASCII names are converted with IDNA (RFC 3490), as clients do.
    """
    name = text.rstrip(".")
    if not name.isascii():
        try:
            name = name.encode("idna").decode()
        except UnicodeError:
            return ""
    return name if _HOST.fullmatch(name) and is_encodable(name) else ""


def is_encodable(name: str) -> bool:
    """Return whether a name can be encoded in a DNS message.

    It must be ASCII, with labels of 1 to 63 bytes and at most 253 bytes in total.
    """
    text = name.rstrip(".")
    if not text or len(text) > 253 or not text.isascii():
        return False
    return all(0 < len(label) <= 63 for label in text.split("."))


def encode_text(text: str) -> bytes:
    """Encode text as TXT record data, split into strings of at most 255 bytes."""
    raw = text.encode()
    pieces = [raw[i : i + 255] for i in range(0, len(raw), 255)] or [b""]
    return b"".join(bytes((len(piece),)) + piece for piece in pieces)
