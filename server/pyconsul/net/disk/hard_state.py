"""The file with Raft's term and vote, which can also be replaced on a full disk.

A restarted server must store a new term before it can lead, and so before it can serve
reads. A spare file reserves the disk block for that. Nothing reads the spare file.
"""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path
from zlib import crc32

import msgspec

from pyconsul.net.disk.segments import write_all
from pyconsul.raft.messages import HardState
from pyconsul_support.platform.files import open_descriptor, replace, sync_file
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replace_file, sync_directory

STATE_FILE = "state"
SPARE_FILE = "state.spare"
_PREVIOUS_FILE = "state.previous"


def read_hard_state(directory: Path) -> HardState:
    """Return the stored term and vote; raises ``ValueError`` if they are damaged."""
    try:
        data = (directory / STATE_FILE).read_bytes()
    except FileNotFoundError:
        return HardState()
    if crc32(data[4:]) != int.from_bytes(data[:4], "little"):
        raise ValueError("checksum mismatch")
    try:
        return msgspec.msgpack.decode(data[4:], type=HardState)
    except msgspec.MsgspecError as error:
        raise ValueError(str(error)) from error


def write_hard_state(directory: Path, state: HardState) -> None:
    """Durably replace the term and vote in a ``raft`` directory."""
    body = msgspec.msgpack.encode(state)
    data = crc32(body).to_bytes(4, "little") + body
    try:
        replace_file(directory / STATE_FILE, data, lasting=True)
    except OSError as error:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        if not (is_full and _has_spare(directory)):
            raise
        _replace_with_spare(directory, data)


def reserve_hard_state(directory: Path) -> None:
    """Create the spare file if it is missing and the disk has space for it."""
    with contextlib.suppress(OSError):
        (directory / _PREVIOUS_FILE).unlink(missing_ok=True)
        if not _has_spare(directory):
            replace_file(directory / SPARE_FILE, b"spare")


def _has_spare(directory: Path) -> bool:
    # A file with a second name might be the current state, or part of a backup.
    spare = directory / SPARE_FILE
    return file_types.exists(spare) and spare.stat().st_nlink == 1


def _replace_with_spare(directory: Path, data: bytes) -> None:
    """Overwrite the spare file, and let it trade places with the state file."""
    spare, previous = directory / SPARE_FILE, directory / _PREVIOUS_FILE
    descriptor = open_descriptor(spare, os.O_WRONLY)
    try:
        write_all(descriptor, data, 0)
        os.ftruncate(descriptor, len(data))
        sync_file(descriptor)
    finally:
        os.close(descriptor)
    # The link keeps the old file's block, which another process would otherwise take.
    with contextlib.suppress(OSError):
        previous.unlink(missing_ok=True)
        os.link(directory / STATE_FILE, previous)
    replace(spare, directory / STATE_FILE)
    # The old file must not be overwritten while a power cut could bring it back.
    sync_directory(directory)
    with contextlib.suppress(OSError):
        replace(previous, spare)
