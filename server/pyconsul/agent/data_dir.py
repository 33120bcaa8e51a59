"""The owner of a ``data_dir``: its node ID, and a lock that excludes other agents.

Two servers would corrupt a shared Raft log. The kernel releases the lock when its
holder exits for any reason, so a copied or leftover lock file is harmless. The file
contains the holder's PID for error messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import uuid
from collections.abc import Callable

from pyconsul.types.errors import StartError, format_os_error
from pyconsul_support.platform.files import lock, open_descriptor, pread, pwrite
from pyconsul_support.platform.permissions import make_directories

log = logging.getLogger("agent")
FILE = "agent.lock"
LOCK_WAIT_S = 10.0
"""Seconds to wait for the ``data_dir`` lock.

Waiting is needed because an old container can still be running when its replacement
starts.
"""
_RETRY_S = 0.1


async def lock_data_dir(
    folder: str,
    closing: contextlib.AsyncExitStack,
    wait_s: float | None = None,
    on_locked: Callable[[int], None] = lambda descriptor: None,
) -> Callable[[], None]:
    """Lock a data directory until the exit stack ``closing`` exits.

    Raises ``StartError`` if another agent uses the directory. The result deletes the
    lock file if this call created it, for a start that must change nothing.
    ``on_locked`` gets the descriptor, with which another process can share the lock.
    """
    if not folder:
        return lambda: None
    path = os.path.join(folder, FILE)
    existed = os.path.exists(path)  # noqa: ASYNC240 - the agent serves nothing yet
    loop = asyncio.get_running_loop()
    deadline = loop.time() + (LOCK_WAIT_S if wait_s is None else wait_s)
    file = _open(path, closing)
    warned = False
    while not (is_locked := _try_lock(file)) or _is_deleted(file, path):
        if is_locked:  # The previous holder has deleted the file.
            file = _open(path, closing)
            continue
        holder = pread(file, 20, 0).decode("ascii", "replace").strip() or "unknown"
        if loop.time() >= deadline:
            raise StartError(
                f'data_dir "{folder}" is used by another agent, process {holder}: '
                "stop that agent, or use a different data_dir"
            )
        if not warned:
            warned = True
            log.warning("Waiting for data_dir: path=%s used_by=%s", folder, holder)
        await asyncio.sleep(_RETRY_S)
    # The PID is only for messages, so a full disk does not prevent the start.
    pid = b"%d\n" % os.getpid()
    with contextlib.suppress(OSError):
        pwrite(file, pid, 0)
        os.ftruncate(file, len(pid))
    on_locked(file)
    return lambda: None if existed else os.unlink(path)


def _open(path: str, closing: contextlib.AsyncExitStack) -> int:
    try:
        make_directories(os.path.dirname(path), 0o700)
        file = open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise StartError(f"failed to lock data_dir: {format_os_error(error)}") from None
    closing.callback(os.close, file)
    return file


def _is_deleted(file: int, path: str) -> bool:
    # Some file systems report no link counts, and others have no stable inode numbers.
    if (opened := os.fstat(file)).st_nlink:
        return False
    return not (os.path.exists(path) and os.path.samestat(opened, os.stat(path)))


def _try_lock(file: int) -> bool:
    try:
        lock(file)
    except BlockingIOError:
        return False
    except OSError as error:
        # Some network file systems have no locks; Consul does not start there either.
        raise StartError(f"failed to lock data_dir: {format_os_error(error)}") from None
    return True


def read_node_id(path: str | os.PathLike[str]) -> str:
    """Return the ID in a ``node-id`` file, or ``""``; raises ``StartError``."""
    try:
        with open(path, encoding="ascii") as file:
            return str(uuid.UUID(file.read(64).strip()))
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise StartError(f"failed to setup node ID: {format_os_error(error)}") from None
    except ValueError:
        raise StartError(
            f"failed to setup node ID: {path} is damaged: write the node's ID into "
            "it, as other members know it, or delete the file for a new one"
        ) from None
