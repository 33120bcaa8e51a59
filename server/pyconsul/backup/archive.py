"""Take one snapshot, verify it, and store it in a destination.

The records are decoded once, after which only the gzip header's comment changes. An
encrypted file must decrypt to those bytes. Each destination's copy is then read back
and compared. Old archives are deleted only after that. All functions block.
"""

from __future__ import annotations

import contextlib
import io
import os
import tempfile
import time
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain
from typing import Any, BinaryIO, cast
from urllib.parse import urlencode

from pyconsul.backup import encryption
from pyconsul.backup.errors import BackupError
from pyconsul.backup.inventory import (
    HEAD_BYTES,
    StoredArchive,
    describe_head,
    marked,
    write_lineage,
)
from pyconsul.backup.lineage import read_lineage
from pyconsul.backup.storage import Storage, archive_name, read_chunks, sha256
from pyconsul.state.snapshot_archive import STATE_LIMIT, ArchiveError, read_archive_file
from pyconsul.state.snapshot_inspect import records
from pyconsul.types.gomsgpack import MsgpackError
from pyconsul_client import oneshot
from pyconsul_client.errors import ApiError, ClientError, reason_of
from pyconsul_client.options import Options
from pyconsul_support.platform.files import pread

READ_TIMEOUT_S = 300.0
"""Seconds to wait for more of a snapshot; a server compresses it before it responds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Archive:
    """A verified snapshot in a temporary file that has no name."""

    id: int
    name: str
    stored: StoredArchive
    """What an inventory will say about it."""
    size: int
    sha256: bytes
    file: BinaryIO

    def open(self) -> BinaryIO:
        """Open the archive for reading, with an independent file position.

        The returned file stays usable after the archive's own ``file`` is closed.
        """
        return io.BufferedReader(_Reader(os.dup(self.file.fileno())))


class _Reader(io.RawIOBase):
    """A binary reader for a file descriptor that keeps its own file position.

    Duplicated descriptors normally share one position. With this class, several readers
    can read the same file concurrently.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = pread(self._descriptor, len(buffer), self._at)
        buffer[: len(data)] = data
        self._at += len(data)
        return len(data)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        size = os.fstat(self._descriptor).st_size
        self._at = (0, self._at, size)[whence] + offset
        return self._at

    def close(self) -> None:
        if not self.closed:
            os.close(self._descriptor)
        super().close()


def scratch_file(directory: str = "") -> BinaryIO:
    """Return a temporary file without a name, so that a crash leaves no secrets."""
    return cast("BinaryIO", tempfile.TemporaryFile(dir=directory or None))


def spool(chunks: Iterable[bytes], file: BinaryIO) -> None:
    """Write a download to ``file``, and rewind the file."""
    for chunk in chunks:
        file.write(chunk)
        if file.tell() > STATE_LIMIT:
            raise BackupError(f"the archive is larger than {STATE_LIMIT >> 30} GiB")
    file.seek(0)


def create_archive(options: Options, key: bytes | None, scratch: str) -> Archive:
    """Download, encrypt and verify a snapshot. The caller must close its ``file``.

    ``scratch`` is the directory for temporary files. Raises BackupError.
    """
    snapshot_id = time.time_ns()
    name = archive_name(snapshot_id, encrypted=key is not None)
    try:
        with contextlib.ExitStack() as stack:
            file = stack.enter_context(scratch_file(scratch))
            if key is None:
                _download(options, file, snapshot_id)
                stored = _verify(file, name, scratch)
            else:
                with scratch_file(scratch) as plain:
                    _download(options, plain, snapshot_id)
                    stored = _verify(plain, name, scratch)
                    verified = sha256(read_chunks(plain))
                    plain.seek(0)
                    encryption.encrypt(key, plain, file)
                with scratch_file(scratch) as plain:
                    file.seek(0)
                    encryption.decrypt(key, file, plain)
                    plain.seek(0)
                    if sha256(read_chunks(plain)) != verified:
                        raise BackupError("the snapshot differs when it is decrypted")
            file.seek(0)
            digest = sha256(read_chunks(file))
            stack.pop_all()
    except OSError as error:
        raise BackupError(
            f"cannot write to snapshot.local_scratch_path "
            f"({scratch or 'the temporary directory'}): {reason_of(error)}"
        ) from error
    return Archive(
        id=snapshot_id,
        name=name,
        stored=stored,
        size=file.tell(),
        sha256=digest,
        file=file,
    )


def _download(options: Options, file: BinaryIO, snapshot_id: int) -> None:
    query = {"stale": ""} if options.stale else {}
    if options.datacenter:
        query["dc"] = options.datacenter
    target = f"/v1/snapshot?{urlencode(query)}".rstrip("?")
    advice = ""
    try:
        status, _, chunks = oneshot.stream(
            "GET", target, options=options, timeout=READ_TIMEOUT_S
        )
        with contextlib.closing(chunks):
            if status != 200:
                if status == 403:
                    advice = '; token must have the rule acl = "write"'
                text = next(chunks, b"")[:1000].decode("utf-8", "replace")
                raise ApiError(status, text.strip())
            head = b""
            while len(head) < HEAD_BYTES and (chunk := next(chunks, b"")):
                head += chunk
            spool(chain([marked(head, snapshot_id)], chunks), file)
    except ClientError as error:
        raise BackupError(f"cannot take a snapshot: {error}{advice}") from error


def _verify(file: BinaryIO, name: str, scratch: str) -> StoredArchive:
    """Check an archive's checksums, decode every record, and add its lineage."""
    file.seek(0)
    with scratch_file(scratch) as state:
        try:
            read_archive_file(file, state)
            state.seek(0)
            lineage = read_lineage(records(read_chunks(state)))
        except (ArchiveError, MsgpackError) as error:
            raise BackupError(f"the snapshot failed verification: {error}") from error
    write_lineage(file, lineage)
    described = describe_head(name, "agent", file.read(HEAD_BYTES))
    file.seek(0)
    return described


def store(storage: Storage, archive: Archive, file: BinaryIO) -> None:
    """Upload an archive from the open ``file``, and verify the copy by reading it back.

    Raises BackupError. A copy that cannot be verified is deleted, so that
    ``-latest`` cannot select it.
    """
    storage.put(archive.name, file)
    try:
        _verify_copy(storage, archive, archive.name)
    except BackupError:
        with contextlib.suppress(BackupError):
            storage.delete(archive.name)
        raise


def overwrite(storage: Storage, archive: Archive, file: BinaryIO, name: str) -> None:
    """Upload a snapshot archive from ``file`` under ``name``, replacing any old file.

    The upload is verified by reading it back, and a failure raises BackupError. Call
    ``store`` first, so that a verified copy exists even if this upload fails.
    """
    storage.put(name, file)
    _verify_copy(storage, archive, name)


def _verify_copy(storage: Storage, archive: Archive, name: str) -> None:
    if sha256(storage.get(name)) != archive.sha256:
        raise BackupError(f"{name} differs from the snapshot when it is read back")
