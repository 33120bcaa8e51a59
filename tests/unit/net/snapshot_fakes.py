"""A fake snapshot port and its archive."""

from __future__ import annotations

from typing import BinaryIO

from pyconsul.lib.tempfiles import temporary
from pyconsul.net.rpc.snapshots import FileSnapshot
from pyconsul.types.errors import ConsulError
from pyconsul.types.snapshots import SavedSnapshot, SnapshotReply, SnapshotRequest

ARCHIVE = bytes(range(256)) * 9000  # 2.3 MB
REPLY = SnapshotReply(index=75, known_leader=True, last_contact=3)


class Port:
    """Saves one archive, keeps what is restored."""

    def __init__(self) -> None:
        self.requests: list[SnapshotRequest] = []
        self.restored = b""
        self.error: ConsulError | None = None

    async def save(self, request: SnapshotRequest) -> SavedSnapshot:
        self.requests.append(request)
        if self.error is not None:
            raise self.error
        file = temporary(None)
        file.write(ARCHIVE)
        return FileSnapshot(REPLY, file)

    async def restore(
        self, request: SnapshotRequest, archive: BinaryIO
    ) -> SnapshotReply:
        self.requests.append(request)
        self.restored = archive.read()
        if self.error is not None:
            raise self.error
        return REPLY


async def whole(saved: SavedSnapshot) -> bytes:
    pieces: list[bytes] = []
    try:
        while piece := await saved.read():
            pieces.append(piece)
    finally:
        saved.close()
    return b"".join(pieces)
