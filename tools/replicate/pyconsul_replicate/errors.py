"""The replicator's own errors."""

from __future__ import annotations

import msgspec

from pyconsul_client.advice import mentions_denial
from pyconsul_client.errors import ApiError, ClientError, ProtocolError


class ReplyError(ProtocolError):
    """The agent's response is malformed."""


class IncompletePassError(ClientError):
    """A replication pass finished with blocked deletes, conflicts or skipped keys.

    The error message gives the reason.
    """


class LeadershipLostError(ClientError):
    """This instance is no longer the leader, so the transaction wrote nothing."""


class SetupError(ClientError):
    """The source and destination are the same datacenter or form a replication loop."""


class ConcurrentWriterError(ClientError):
    """A transaction failed because another replicator updated the status key first.

    The transaction wrote nothing.
    """


def is_unwritable(reason: str) -> bool:
    """Return whether an operation's error means that repeating it would not help."""
    return mentions_denial(reason) or "too large" in reason


def write_error(key: str, reason: str) -> ApiError:
    """Return the error for a transaction that was not allowed to write a key."""
    if mentions_denial(reason) and "key:write on" not in reason:
        reason += f'; the ACL token needs key:write on "{key}"'
    return ApiError(403, f"{key}: {reason}")


def decode_reply[T](decoder: msgspec.json.Decoder[T], body: bytes, path: str) -> T:
    """Decode the body of a response from the API ``path``; raises ReplyError."""
    try:
        return decoder.decode(body)
    except msgspec.MsgspecError as error:
        raise ReplyError(f"{path}: {error}") from error
