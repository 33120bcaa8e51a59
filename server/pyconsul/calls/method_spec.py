"""The types that declare an RPC method: its arguments, reply, permission and flags."""

from __future__ import annotations

import enum
from types import GenericAlias
from typing import Any

import msgspec

from pyconsul.acl.permissions import Permission


class Kind(enum.Enum):
    """Whether a method has side effects, which decides whether it can be retried."""

    READ = "read"
    WRITE = "write"


class Flag(enum.Flag):
    """Flags that change how a server routes, retries or authorizes an RPC method."""

    NONE = 0
    LOCAL = enum.auto()
    """The receiving server handles the call, even without a leader. The call does not
    count against the server's rate limits.
    """
    LEADER = enum.auto()
    """The read depends on state that is not replicated, so a follower forwards it to
    the leader. For a stale read, it does so only with ``LEADER_ONLY_READS``.
    """
    PRIMARY = enum.auto()
    """The primary datacenter handles the call, even if the request names another
    datacenter.
    """
    IDEMPOTENT = enum.auto()
    """The write is retried when its outcome is unknown."""
    NON_BLOCKING = enum.auto()
    """The read supports consistency modes but not blocking queries. Its handler returns
    a `Reply` instead of a `Read`.
    """
    LAZY = enum.auto()
    """The read's handler can return a `LazyValue`, which is computed incrementally.

    If the request's arguments alone determine whether the handler returns a
    `LazyValue`, the method does not need this flag.
    """
    IGNORES_TOKEN = enum.auto()
    """The request's token is ignored, even if it is expired or unknown."""
    READS_TOKEN = enum.auto()
    """The write's handler receives the request's token. Without this flag, the
    server removes the token from a write so that the token cannot enter the Raft log.
    """
    NO_CLIENT_CERT = enum.auto()
    """An agent can call the method before it has a TLS client certificate."""


_READ_FLAGS = Flag.LEADER | Flag.NON_BLOCKING | Flag.LAZY
_WRITE_FLAGS = Flag.IDEMPOTENT | Flag.READS_TOKEN


class Field(msgspec.Struct, frozen=True):
    """A reply that has its value in the field ``name``, next to ``QueryMeta``."""

    name: str
    value_type: Any
    has_large_items: bool = False
    """Whether the codec must process the list one item at a time."""
    summary: type[msgspec.Struct] | None = None
    """A record that replaces the value if an optional request field asks for it."""


class Rows(msgspec.Struct, frozen=True):
    """Like ``Field``, but the value is a list of state store ``Row`` objects."""

    name: str
    record_type: type[msgspec.Struct]


class WithMeta(msgspec.Struct, frozen=True):
    """A reply that has the fields of one record and of ``QueryMeta`` in one map."""

    record_type: type[msgspec.Struct]


class Empty(msgspec.Struct, frozen=True):
    """A reply that is an empty map on the wire, and whose value is ``True``."""


class Custom(msgspec.Struct, frozen=True):
    """A reply whose format is written by hand in ``net/rpc/codec/``."""

    description: str
    """The type of ``Reply.value``, as shown in the method reference."""


ReplyShape = Field | Rows | WithMeta | Empty | Custom | type | GenericAlias | None
"""The layout of a reply. A type or ``None`` is a value without ``QueryMeta``."""


class Method(msgspec.Struct, frozen=True):
    """The declaration of an RPC method: its name, types, ACL permission and flags."""

    kind: Kind
    name: str
    args: type[msgspec.Struct]
    reply: ReplyShape
    permission: Permission
    flags: Flag = Flag.NONE

    def __post_init__(self) -> None:
        invalid = self.flags & (_WRITE_FLAGS if self.kind is Kind.READ else _READ_FLAGS)
        if invalid:
            raise ValueError(
                f"{self.name}: a {self.kind.value} cannot be {invalid.name}"
            )
