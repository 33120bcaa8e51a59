"""The replicator's own errors."""

from __future__ import annotations

from pyconsul_client.errors import ApiError, ClientError, ProtocolError


class ReplyError(ProtocolError):
    """The agent's response is malformed."""


class IncompletePassError(ClientError):
    """A replication pass left deletes blocked or conflicts unresolved.

    The message gives the reason.
    """


class LeadershipLostError(ClientError):
    """This instance is no longer the leader, so the transaction wrote nothing."""


class SetupError(ClientError):
    """The source and destination are the same datacenter or form a replication loop."""


class ConcurrentWriterError(ClientError):
    """Another instance of a two-way job wrote first, so the transaction wrote
    nothing.
    """


def write_error(key: str, reason: str) -> ApiError:
    """Return the error for a transaction that was not allowed to write a key."""
    if "ermission denied" in reason:
        reason += f'; the ACL token needs key:write on "{key}"'
    return ApiError(403, f"{key}: {reason}")
