"""Serf query parameters and filters, and the state of queries in progress."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from pyconsul.lib.regex_check import PatternBudget
from pyconsul.serf import codec
from pyconsul.serf.keys import KeyTally
from pyconsul.serf.member import Member
from pyconsul.serf.messages import Kind, Query, WireMember
from pyconsul.types.errors import BadRequestError, TooLargeError
from pyconsul.types.gomsgpack import MsgpackError

INTERNAL_PREFIX: Final = "_serf_"
PING: Final = "_serf_ping"
CONFLICT: Final = "_serf_conflict"


class QueryParams(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a query; ``filter_tags`` maps tag names to regexes."""

    name: str
    payload: bytes = b""
    filter_nodes: Sequence[str] = ()
    filter_tags: Mapping[str, str] = msgspec.field(default_factory=dict[str, str])
    request_ack: bool = False
    relay_factor: int = 0
    timeout_s: float = 0.0
    """The query's timeout; 0 selects a default based on the pool size."""


class PendingQuery(msgspec.Struct):
    """A Serf query that this node sent and that is still collecting responses.

    For a keyring query, the ``keys`` field aggregates the responses.
    """

    handle: int
    query_id: int
    acks: set[str] = msgspec.field(default_factory=set[str])
    responders: set[str] = msgspec.field(default_factory=set[str])
    keys: KeyTally | None = None


def build_filters(params: QueryParams) -> list[bytes]:
    """Return the encoded node and tag filters of a query."""
    filters: list[bytes] = []
    if params.filter_nodes:
        filters.append(codec.encode_node_filter(list(params.filter_nodes)))
    for tag, expression in params.filter_tags.items():
        filters.append(codec.encode_tag_filter(tag, expression))
    return filters


def matches_filters(query: Query, local: Member) -> bool:
    """Return whether the local member matches all of a query's filters.

    An invalid or too expensive filter does not match.
    """
    budget = PatternBudget()
    try:
        for data in query.filters:
            wanted = codec.decode_filter(data)
            if isinstance(wanted, list):
                if local.name not in wanted:
                    return False
            elif not budget.compile(wanted.expr).search(local.tags.get(wanted.tag, "")):
                return False
    except MsgpackError, ValueError, BadRequestError:
        return False
    return True


def conflict_response(member: Member | None) -> bytes:
    """Encode a member record as the response to a ``_serf_conflict`` query."""
    if member is None:
        return codec.encode_typed(Kind.CONFLICT_RESPONSE, None)
    wire = WireMember(
        name=member.name,
        addr=codec.pack_ip(member.host),
        port=member.port,
        tags=dict(member.tags),
        status=int(member.status),
        protocol_min=member.protocol_min,
        protocol_max=member.protocol_max,
        protocol_cur=member.protocol_cur,
        delegate_min=member.delegate_min,
        delegate_max=member.delegate_max,
        delegate_cur=member.delegate_cur,
    )
    return codec.encode_typed(Kind.CONFLICT_RESPONSE, wire)


def check_size(data: bytes, limit: int, what: str) -> bytes:
    """Return ``data``, or raise ``TooLargeError`` if it exceeds ``limit`` bytes.

    ``what`` is the name by which the error message refers to the data.
    """
    if len(data) > limit:
        raise TooLargeError(f"{what} exceeds limit of {limit} bytes")
    return data
