"""The steps that replace one program's Raft files with the other's, despite crashes.

The new files are first written to a staging directory. While the *guard* is in place
and pyconsul's ``log`` is not, neither program can start on the directory, and
``finish`` moves the files. It moves ``log`` or ``raft.db`` last, which ends that state.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import stat
from collections.abc import Generator
from pathlib import Path

from pyconsul.agent.cluster import bootstrap_guard, history_file, log_rules
from pyconsul.agent.cluster.way_back import APPLIED_FILE, CONSUL_BACKUP, TAKEN_OVER_FILE
from pyconsul.net.consul_store.errors import StoreError
from pyconsul.net.consul_store.log import BOLT_FILE, WAL_DIRECTORY
from pyconsul.net.consul_store.snapshots import is_consul_snapshot
from pyconsul.net.disk.hard_state import SPARE_FILE
from pyconsul_support.platform.files import open_descriptor, replace, sync_file
from pyconsul_support.platform.permissions import set_owner
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replace_file, sync_directory

LOG = "log"
SNAPSHOTS = "snapshots"
STALE_BOLT_FILE = "raft.db.stale"
"""A ``raft.db`` that pyconsul had ignored, because it already had its own log."""
PYCONSUL_BACKUP = "pyconsul-backup"
CONSUL_OUTDATED = "consul-outdated"
"""The backup of a log of Consul that was behind pyconsul's log."""
GUARD = b"""\
pyconsul has converted this directory. This file keeps Consul from starting with stale
or empty data, so do not delete it. Your data is intact. To return to Consul, stop the
server and run this command, where DIRECTORY is the parent of this raft directory:

    pyconsul migrate hand-back -data-dir=DIRECTORY

If this host has no pyconsul command, the program was installed under the name consul,
and an installer might have overwritten it. Download the same zip from your mirror
again (its version contains "+py"), and run these commands in an empty directory:

    unzip PATH_OF_THE_ZIP
    ./consul migrate hand-back -data-dir=DIRECTORY

If several servers are down, convert all of them before you start Consul.
"""

_STAGING = "conversion"
_REPLACED = (
    # ``state`` is before ``log-rules``, because ``state`` without it means release 0.1.
    *("state", log_rules.FILE, log_rules.NEW_LOG_FILE, log_rules.CONSUL_RULES_FILE),
    *(log_rules.CONSUL_ENTRIES_FILE, bootstrap_guard.FILE, history_file.FILE),
    *(log_rules.CONSUL_SESSIONS_FILE, log_rules.VIRTUAL_RANGE_FILE),
    *(log_rules.CONSUL_ACL_FILE, SPARE_FILE, TAKEN_OVER_FILE, APPLIED_FILE),
    *(STALE_BOLT_FILE, SNAPSHOTS, WAL_DIRECTORY),
)
_RESERVE_BYTES = 32 << 20
"""The disk space for the first segments of a running server."""


class Conversion:
    """The conversion of one ``raft`` directory. Hold the ``data_dir`` lock to write."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._staging = directory / _STAGING
        self.new = self._staging / "new"
        """The files that will be moved into the directory."""
        self.old = self._staging / "old"
        """The files that will become the backup."""

    @property
    def has_guard(self) -> bool:
        """Whether ``raft.db`` is the text file at which Consul exits."""
        try:
            with (self.directory / BOLT_FILE).open("rb") as file:
                return file.read(8) == GUARD[:8]
        except FileNotFoundError, IsADirectoryError, NotADirectoryError:
            return False

    @property
    def has_own_log(self) -> bool:
        """Whether pyconsul's log is in place."""
        return os.path.lexists(self.directory / LOG)

    @property
    def is_unfinished(self) -> bool:
        """Whether a conversion has been committed, but has not moved all files."""
        return not self.has_own_log and self.has_guard

    def check_resumable(self) -> None:
        """Raise ``StoreError`` unless an unfinished conversion has its new files."""
        if not {LOG, BOLT_FILE}.intersection(_names(self.new)):
            raise StoreError(
                f"{self.directory / LOG} is missing, although pyconsul has converted "
                f"this directory. If the other servers have a leader, move "
                f"{self.directory} away, and the leader sends the data"
            )

    def check_possible(self, needed_bytes: int) -> None:
        """Raise ``StoreError`` if the file system would fail a step."""
        for name in (LOG, SNAPSHOTS, WAL_DIRECTORY):
            if os.path.ismount(path := self.directory / name):
                raise StoreError(
                    f"{path} is a mount point, so it cannot be moved into a backup: "
                    f"mount {self.directory} or the whole data_dir instead"
                )
        needed = needed_bytes + _RESERVE_BYTES
        if (free := shutil.disk_usage(self.directory).free) < needed:
            raise StoreError(
                f"the disk of {self.directory} is too full: it has {free >> 20} MiB "
                f"free, and the conversion needs {-(-needed >> 20)} MiB"
            )

    @contextlib.contextmanager
    def staging(self) -> Generator[None]:
        """Create ``new`` and ``old``, and sync their content after the block."""
        self.discard()
        try:
            for path in (self._staging, self.new, self.old, self.new / SNAPSHOTS):
                path.mkdir(mode=0o700)
            yield
            self._seal_tree(self._staging)
        except BaseException:
            with contextlib.suppress(OSError):
                self.discard()
            raise

    def discard(self) -> None:
        """Delete the staged files, unless the conversion has been committed."""
        if os.path.lexists(self._staging) and not self.is_unfinished:
            shutil.rmtree(self._staging)

    def stage_guard(self) -> None:
        """Write the guard, so that the commit needs no disk space."""
        replace_file(self._staging / BOLT_FILE, GUARD, 0o644)

    def commit_import(self) -> Path | None:
        """Replace Consul's files with the staged ones, and return the backup."""
        move(self._staging / BOLT_FILE, self.directory / BOLT_FILE)
        return self.finish()

    def update_guard(self) -> None:
        """Replace the text of an earlier release's guard, if the disk allows it."""
        path = self.directory / BOLT_FILE
        with contextlib.suppress(OSError):
            if self.has_guard and path.read_bytes() != GUARD:
                replace_file(path, GUARD, 0o644, lasting=True)

    def set_own_log_aside(self) -> Path:
        """Move pyconsul's outdated log to a backup, which leaves Consul's data.

        The files that belong to the log are copied, so that one rename decides.
        """
        backup = self._new_backup(PYCONSUL_BACKUP)
        for name in _REPLACED:
            if file_types.is_file(self.directory / name):
                shutil.copy(self.directory / name, backup / name)
        self._link_snapshots(backup, of_consul=False)
        self._seal_tree(backup)
        move(self.directory / LOG, backup / LOG)
        return backup

    def set_consul_log_aside(self) -> Path:
        """Move Consul's outdated log and snapshots to a backup."""
        backup = self._new_backup(CONSUL_OUTDATED)
        linked = self._link_snapshots(backup, of_consul=True)
        self._seal_tree(backup)
        for name in (WAL_DIRECTORY, BOLT_FILE):  # ``raft.db`` hides an older WAL.
            if os.path.lexists(self.directory / name):
                move(self.directory / name, backup / name)
        if file_types.exists(self.directory / TAKEN_OVER_FILE):
            replace_file(self.directory / BOLT_FILE, GUARD, 0o644, lasting=True)
        for path in linked:
            shutil.rmtree(path)
        return backup

    def _new_backup(self, name: str) -> Path:
        (backup := self._unused(name)).mkdir(mode=0o700)
        return backup

    def _link_snapshots(self, backup: Path, *, of_consul: bool) -> list[Path]:
        """Add one program's snapshots to a backup, and return their old paths."""
        paths = [
            meta.parent for meta in self.directory.glob(f"{SNAPSHOTS}/*/meta.json")
        ]
        paths = [path for path in paths if is_consul_snapshot(path) == of_consul]
        for path in paths:
            (target := backup / SNAPSHOTS / path.name).mkdir(parents=True)
            for file in path.iterdir():
                link_or_copy(file, target / file.name)
        return paths

    def _seal_tree(self, top: Path) -> None:
        owner = self.directory.stat()
        for parent, _, files in os.walk(top, topdown=False):
            for path in (*(Path(parent, name) for name in files), Path(parent)):
                _seal(path, owner)
        sync_directory(self.directory)

    def commit_hand_back(self) -> Path | None:
        """Replace pyconsul's files with the staged ones, and return the backup."""
        database, stale = self.directory / BOLT_FILE, self.directory / STALE_BOLT_FILE
        if not self.has_guard:
            if file_types.exists(database):
                stale.unlink(missing_ok=True)
                link_or_copy(database, stale)
                _seal(stale, self.directory.stat())
                sync_directory(self.directory)
            move(self._staging / BOLT_FILE, database)
        move(self.directory / LOG, self.old / LOG)
        return self.finish()

    def finish(self) -> Path | None:
        """Move the files of a committed conversion, and return a new backup's path."""
        self.check_resumable()
        # An earlier attempt might have been killed between a rename and its sync.
        for path in filter(
            file_types.exists, (self.old, self.new, self._staging, self.directory)
        ):
            sync_directory(path)
        is_import = file_types.exists(self.new / LOG)
        backup = None
        if file_types.exists(self.old):
            for name in _REPLACED:
                if os.path.lexists(self.directory / name):
                    move(self.directory / name, self.old / name)
            backup = self._unused(CONSUL_BACKUP if is_import else PYCONSUL_BACKUP)
            move(self.old, backup)
        last = LOG if is_import else BOLT_FILE
        for name in sorted(_names(self.new), key=lambda name: (name == last, name)):
            move(self.new / name, self.directory / name)
        self.discard()
        return backup

    def _unused(self, name: str) -> Path:
        names = itertools.chain([name], (f"{name}-{n}" for n in itertools.count(2)))
        paths = (self.directory / one for one in names)
        return next(itertools.filterfalse(os.path.lexists, paths))


def move(source: Path, target: Path) -> None:
    """Rename a file or directory, and wait until the rename is durable."""
    replace(source, target)
    sync_directory(target.parent)
    sync_directory(source.parent)


def link_or_copy(source: Path, target: Path) -> None:
    """Give a file that nothing changes any more a second name."""
    try:
        os.link(source.resolve(), target)
    except OSError:
        shutil.copyfile(source, target)
        target.chmod(0o600)


def _names(directory: Path) -> list[str]:
    return os.listdir(directory) if file_types.is_dir(directory) else []


def _seal(path: Path, owner: os.stat_result) -> None:
    """Sync a staged file. If root wrote it, the server's user becomes its owner."""
    descriptor = open_descriptor(path, os.O_RDONLY, follow_symlinks=False)
    try:
        found = os.fstat(descriptor)
        is_new = stat.S_ISDIR(found.st_mode) or found.st_nlink == 1
        if is_new and found.st_uid == 0 and owner.st_uid != 0:
            set_owner(descriptor, owner.st_uid, owner.st_gid)
        sync_file(descriptor)
    finally:
        os.close(descriptor)
