"""What a running server does so that ``pyconsul migrate hand-back`` can convert it."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from pyconsul.endpoints.server_features import OlderServers
from pyconsul.net.raft.driver import RaftDriver
from pyconsul.types.errors import format_os_error
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replace_file

log = logging.getLogger("server")
CONSUL_BACKUP = "consul-backup"
"""The directory in ``raft/`` with Consul's files from before the import."""
TAKEN_OVER_FILE = "taken-over"
"""An empty file that shows that this log began with an import."""
APPLIED_FILE = "applied-index"
"""The index and term of the last entry that was applied before an orderly stop.

Raft does not store its commit index, but only committed entries can become a snapshot.
"""
POLL_S = 10.0


def has_consul_backup(directory: Path) -> bool:
    """Return whether the operator still keeps the files of an import."""
    # Without an import, such a name is the operator's own, and must change nothing.
    is_imported = file_types.exists(directory / TAKEN_OVER_FILE)
    return is_imported and any(directory.glob(f"{CONSUL_BACKUP}*"))


async def watch_backup(directory: Path, older_servers: OlderServers) -> None:
    """Stop writing by Consul's rules when the operator deletes Consul's backup."""
    log.info(
        "Consul's rules limit writes, so that this server can return to Consul. To end "
        "that, delete the backup on each server: path=%s",
        directory / f"{CONSUL_BACKUP}*",
    )
    while await asyncio.to_thread(has_consul_backup, directory):  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    older_servers.expects_consul = False
    log.info("Consul's backup was deleted, so Consul's rules no longer limit writes")


async def save_applied(directory: Path, driver: RaftDriver) -> None:
    """Write ``APPLIED_FILE``. Without it, a hand-back has more entries to check."""
    if driver.core is not None and (meta := driver.core.applied_meta()) is not None:
        data = b"%d %d\n" % (meta.index, meta.term)
        try:
            await asyncio.to_thread(replace_file, directory / APPLIED_FILE, data)
        except OSError as error:
            log.warning("cannot save the applied index: %s", format_os_error(error))


def read_applied(directory: Path) -> tuple[int, int]:
    """Return the index and term in ``APPLIED_FILE``, or zeros."""
    try:
        index, term = map(int, (directory / APPLIED_FILE).read_bytes().split())
    except FileNotFoundError, ValueError:
        return 0, 0
    return index, term
