"""The outputs that ``Serf`` produces for queries, keyring operations and leaving.

They also report name conflicts and lines for the Serf snapshot file. The I/O layer must
process outputs in order.
"""

from __future__ import annotations

import msgspec

from pyconsul.serf.keys import KeyResponse


class QueryEvent(msgspec.Struct, frozen=True, kw_only=True):
    """Reports that this node has received a Serf query.

    To respond, call ``Serf.respond`` before the time in the ``deadline`` field, at
    which the query expires.
    """

    ltime: int
    id: int
    name: str
    payload: bytes
    source_node: str
    source: tuple[str, int]
    deadline: float
    relay_factor: int = 0


class QueryAck(msgspec.Struct, frozen=True, kw_only=True):
    """Reports that another node acknowledged a query that this node sent.

    The ``id`` field identifies the query.
    """

    id: int
    node: str


class QueryReply(msgspec.Struct, frozen=True, kw_only=True):
    """Reports a node's response to a query that this node sent.

    The ``id`` field identifies the query. Duplicate responses are not reported.
    """

    id: int
    node: str
    payload: bytes


class QueryDone(msgspec.Struct, frozen=True, kw_only=True):
    """Reports that query ``id`` has timed out and accepts no more responses."""

    id: int


class KeysDone(msgspec.Struct, frozen=True, kw_only=True):
    """Reports the aggregated result of keyring operation ``id``."""

    id: int
    response: KeyResponse


class SnapshotLine(msgspec.Struct, frozen=True, kw_only=True):
    """A line to append to the Serf snapshot file, without its newline."""

    text: str


class LeaveDone(msgspec.Struct, frozen=True, kw_only=True):
    """Reports that the graceful leave is complete, so the process can stop."""


class NameConflict(msgspec.Struct, frozen=True, kw_only=True):
    """Another node uses the name of a live member."""

    name: str
    known: tuple[str, int]
    other: tuple[str, int]


class FormerMemberSilent(msgspec.Struct, frozen=True, kw_only=True):
    """A member from before this node's restart has answered none of its probes."""

    name: str


class StateIgnored(msgspec.Struct, frozen=True, kw_only=True):
    """A push/pull has merged its nodes, but Serf's part of it could not be decoded."""

    reason: str


SerfOutput = (
    QueryEvent
    | QueryAck
    | QueryReply
    | QueryDone
    | KeysDone
    | SnapshotLine
    | LeaveDone
    | NameConflict
    | FormerMemberSilent
    | StateIgnored
)
"""The union of the output types defined in this module."""
