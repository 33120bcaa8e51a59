"""The interface for saving and restoring snapshot archives.

Archives are streamed, so they cannot be sent as ordinary RPC requests or replies. The
HTTP and RPC servers use ``SnapshotService`` instead.
"""

from __future__ import annotations

from typing import BinaryIO, Protocol

import msgspec

from pyconsul_support.redaction import SecretStr, hide_secrets

SAVE, RESTORE = 0, 1


@hide_secrets
class SnapshotRequest(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A snapshot request; ``op`` is ``SAVE`` or ``RESTORE``."""

    datacenter: str = ""
    token: SecretStr = ""
    allow_stale: bool = False
    op: int = SAVE
    size: int = 0
    """The size in bytes of the archive to restore; 0 reads until the stream ends.

    An empty archive therefore has the size -1.
    """


class SnapshotReply(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The response header that precedes a snapshot archive on an RPC stream.

    ``last_contact`` is in nanoseconds.
    """

    backend: int = 0
    consistency_level: str = ""
    error: str = ""
    index: int = 0
    known_leader: bool = False
    last_contact: int = 0
    not_modified: bool = False


class SavedSnapshot(Protocol):
    """A snapshot archive being streamed; the caller must always close it."""

    reply: SnapshotReply

    async def read(self) -> bytes:
        """Return the next chunk, or ``b""`` at the end; raises ``ConsulError``."""
        ...

    def close(self) -> None:
        """Close the stream and discard any unread data."""
        ...


class SnapshotService(Protocol):
    """Saves and restores snapshot archives."""

    async def save(self, request: SnapshotRequest) -> SavedSnapshot:
        """Start a snapshot and return its archive stream; raises ``ConsulError``."""
        ...

    async def save_from(self, address: str, request: SnapshotRequest) -> SavedSnapshot:
        """Like ``save``, but send the request to the server with this RPC address."""
        ...

    async def restore(
        self, request: SnapshotRequest, archive: BinaryIO
    ) -> SnapshotReply:
        """Replace the state with a complete archive; raises ``ConsulError``.

        The state is unchanged if the archive is rejected.
        """
        ...
