"""Read a directory or a Git checkout as KV keys and values."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable, Collection, Coroutine, Iterator
from functools import cache
from pathlib import Path
from typing import Any

from pyconsul_client.errors import reason_of
from pyconsul_support.limits import Limit
from pyconsul_support.platform.paths import (
    IGNORES_CASE,
    can_store,
    is_link,
    real_path,
    with_slashes,
)
from pyconsul_support.system.file_watcher import WatchedFiles
from pyconsul_support.system.text_file import decoded

from .case_conflicts import first_conflict
from .documents import expand
from .git import Checkout
from .ignore_files import would_ignore
from .selection import Selection, is_valid_key
from .snapshot import (
    IGNORED,
    LEFT_ALONE,
    Severity,
    Snapshot,
    SourceError,
    Unknown,
    lineage,
)
from .writers import Writers

DIRECTORY_BYTES = Limit(128 << 20, "kv_sync_directory_bytes")
"""Size of the files, keys and values that `kv sync` reads; the run changes nothing.

The command holds all values in memory, and reads the prefix in one response.
"""
QUIET_S = 0.3
"""How long the files must stay unchanged, so that several edits are synced together."""
_CONTROL = re.compile(rb"[\x00-\x08\x0e-\x19\x1c-\x1f]")
"""The control characters that no text file has."""
_ENTRY_BYTES = 128
"""What a file or key counts toward the limit in addition to its name and content."""
_REPOSITORY = "this is a Git repository without a checkout; sync it with -ref=BRANCH"
_FALSE_LINK = "Git wrote this symlink as a plain file; clone with -c core.symlinks=true"
_BACKUP = Unknown(
    "looks like a backup file and is skipped; -include-backups syncs it",
    Severity.WARNING,
)
_NO_DATA = Unknown(
    "has no data; delete the file, or write {} in YAML, if it has no keys",
    Severity.ERROR,
)
_PLACEHOLDERS = {
    b"version https://git-lfs.github.com/spec/v1\n": Unknown(
        "is a Git LFS pointer and is skipped; run git lfs pull", Severity.WARNING
    ),
    b"\0GITCRYPT\0": Unknown(
        "is encrypted and is skipped; run git-crypt unlock", Severity.WARNING
    ),
}
"""How a file starts if its Git filter has not run, so that its content is missing."""
_PLACEHOLDER_STARTS = tuple(_PLACEHOLDERS)


class Directory:
    """A local source. ``name`` replaces the path in messages."""

    def __init__(
        self,
        path: str,
        selection: Selection,
        *,
        name: str = "",
        needs_commit: bool = False,
    ) -> None:
        self._path = path
        self._selection = selection
        self._name = name or path
        self._needs_commit = needs_commit
        self._writers = Writers()

    def contains(self, path: Path) -> bool:
        """Return whether a file at ``path`` would be synced."""
        root, path = Path(real_path(self._path)), Path(real_path(str(path)))
        return path.is_relative_to(root) and not self._selection.skips(
            path.relative_to(root).as_posix()
        )

    async def read(self) -> Snapshot:
        """Return ``snapshot()`` without blocking the event loop."""
        return await asyncio.to_thread(self.snapshot)

    def watch(self, changed: Callable[[], None]) -> Coroutine[Any, Any, None]:
        """Return a coroutine that calls ``changed`` when a file or HEAD changes."""
        files = WatchedFiles(self._watched_files)
        files.add([Path(self._path)])
        return files.watch(lambda _: changed(), QUIET_S)

    def snapshot(self) -> Snapshot:
        """Read all files; raise SourceError if one is invalid or Git is busy."""
        # Resolve once, because a deployment can switch a symlink during the read.
        root = real_path(self._path)
        scan = _Scan(root, self._selection, asks_git=True)
        try:
            if not os.path.isdir(root):
                os.stat(root)
                raise ValueError("not a directory")
            scan.walk()
            scan.require_git_spelling()
            values = scan.read()
            commit = scan.commit() if self._needs_commit else ""
        except (OSError, ValueError) as error:
            scan.require_idle()  # A file that Git is replacing is not invalid.
            reason = reason_of(error) if isinstance(error, OSError) else error
            path = os.path.join(self._name, scan.at) if scan.at else self._name
            raise SourceError(f"{path}: {reason}") from error
        scan.require_idle()
        self._writers.require_finished(root, scan.stats)
        key_of = self._selection.key_of
        return Snapshot(
            name=self._name,
            values=values,
            unknown={
                key: (path, why)
                for path, why in scan.unknown.items()
                for key in (path, key_of(path))
            },
            leaves_alone=self._selection.leaves_alone,
            ignored_files=scan.ignored_files,
            commit=commit,
            unstorable=scan.unstorable,
        )

    def _watched_files(self, _: Path) -> list[Path]:
        scan = _Scan(real_path(self._path), self._selection, asks_git=False)
        scan.walk()
        states = [path for checkout in scan.checkouts for path in checkout.state_files]
        return [*(Path(self._path, name) for name in scan.files), *states]


class _Scan:
    """One pass over a directory. Without ``asks_git``, it only lists the files."""

    def __init__(self, root: str, selection: Selection, *, asks_git: bool) -> None:
        self._root = root
        self._selection = selection
        self._asks_git = asks_git
        self.at = ""
        """The path that is being read, for error messages."""
        self.files: dict[str, str] = {}
        """Each file, with ``""`` or why it is unusable."""
        self.stats: dict[str, os.stat_result] = {}
        self.unknown: dict[str, Unknown] = {}
        self.checkouts: list[Checkout] = []
        self._outer: Checkout | None = None
        self._ignored: set[str] = set()
        self._false_links: set[str] = set()
        self._converted: set[str] = set()
        """The names of the files that Git wrote with CRLF instead of LF."""
        self._tracked: set[str] = set()
        self._mounts = {"": root}
        """The real path of the root and of each symlink to a directory."""

    def walk(self) -> None:
        """Find the files and the unknown paths."""
        self._outer = Checkout.around(self._root)
        if self._outer:
            self._add(self._outer)
        self._walk("", (self._root,))
        for checkout in self.checkouts:
            for path, why in checkout.unknown.items():
                for name in self._names_of(path):
                    is_skipped = self._selection.skips(name)
                    self.unknown.setdefault(name, LEFT_ALONE if is_skipped else why)
            for path in checkout.converted:
                self._converted.update(self._names_of(path))
            for path in checkout.tracked:
                self._tracked.update(self._names_of(path))

    def require_git_spelling(self) -> None:
        """Raise ValueError if the file system has merged or changed Git's names."""
        synced = (name for name in self._tracked if not self._selection.skips(name))
        found, tracked = first_conflict(self.files, synced)
        if found:
            self.at = found
            raise ValueError(
                f'Git has "{tracked}", which differs only in case; use git mv to keep '
                "one spelling, or sync from Linux"
            )

    def unstorable(self, keys: Collection[str]) -> set[str]:
        """Return the keys whose file could not exist on this system.

        Raises SourceError if a key's file might have been merged with another file.
        """
        selection = self._selection
        if IGNORES_CASE:
            # Git's spelling of the tracked files has been checked already.
            stems = (selection.key_of(n) for n in self.files if n not in self._tracked)
            found, stored = first_conflict(stems, filter(can_store, keys))
            if found:
                raise SourceError(
                    f'{self._root}: "{found}" and the stored "{stored}" differ only in '
                    "case, so this system might have merged their files; delete the "
                    "keys that are obsolete, or sync from Linux"
                )
        names = {key for key in keys if not can_store(key)}
        # The field of a document needs no file.
        documents = set(map(selection.key_of, filter(selection.expands, self.files)))
        return {key for key in names if documents.isdisjoint(lineage(key))}

    def read(self) -> dict[str, bytes]:
        """Return the value of each key; raise ValueError or OSError."""
        values: dict[str, bytes] = {}
        origins: dict[str, str] = {}
        size = 0
        for name, problem in self.files.items():
            self.at = name
            if problem:
                raise ValueError(problem)
            with open(f"{self._root}/{name}", "rb", buffering=0) as file:
                stat = self.stats[name] = os.fstat(file.fileno())
                size = _grown(size, stat.st_size)
                data = file.readall()
            if name in self._converted:
                data = data.replace(b"\r\n", b"\n")
            for key, value in self._keys(name, data):
                size = _grown(size, len(key) + (len(value) if key != name else 0))
                if key in origins:
                    raise ValueError(f'key "{key}" is also set by {origins[key]}')
                values[key], origins[key] = value, name
        self.at = ""
        return values

    def commit(self) -> str:
        """Return the commit of the files; raise ValueError if there is none."""
        if self._outer and (commit := self._outer.commit()):
            return commit
        raise ValueError("-commit-key needs Git and a checkout that has a commit")

    def ignored_files(self, keys: Collection[str]) -> dict[str, str]:
        """Return an ignored file that could set each key; raise SourceError.

        A fresh clone has no ignored files, so their absence proves nothing.
        """
        selection, real = self._selection, cache(real_path)
        files = {
            key: [
                name
                for name in selection.files_of(key)
                if name not in self.files and can_store(name)
            ]
            for key in keys
            if is_valid_key(key) and "\0" not in key
        }
        paths: dict[str, str] = {}
        for name in {name for names in files.values() for name in names}:
            parent, _, last = f"{self._root}/{name}".rpartition("/")
            paths[name] = f"{real(parent)}/{last}"
        remaining, ignored = set(paths.values()), set[str]()
        try:
            # Inner checkouts have their own rules.
            for checkout in reversed([c for c in self.checkouts if c.has_git]):
                own = set(filter(checkout.contains, remaining))
                remaining -= own
                ignored |= checkout.would_ignore(own, selection.suffixes)
            ignored |= would_ignore(remaining, selection.suffixes)
        except (OSError, ValueError) as error:
            raise SourceError(f"{self._root}: {error}") from error
        return {
            k: n for k, names in files.items() for n in names if paths[n] in ignored
        }

    def require_idle(self) -> None:
        """Raise BusyError if Git has been changing the files during this scan."""
        for checkout in self.checkouts:
            checkout.require_idle()

    def _add(self, checkout: Checkout) -> None:
        self.checkouts.append(checkout)
        if self._asks_git:
            checkout.inspect()
            self._ignored |= checkout.ignored
            self._false_links |= checkout.false_links

    def _names_of(self, path: str) -> Iterator[str]:
        """Yield the names under which an absolute path, or a part of it, is synced."""
        for name, target in self._mounts.items():
            if f"{target}/".startswith(f"{path}/"):
                yield name
            elif path.startswith(f"{target}/"):
                yield (name + path[len(target) :]).lstrip("/")

    def _keys(self, name: str, data: bytes) -> Iterator[tuple[str, bytes]]:
        selection = self._selection
        if not is_valid_key(name):
            raise ValueError("the file name or the locale is not UTF-8")
        if selection.is_backup(name, data):
            self.unknown[name] = _BACKUP
        elif data.startswith(_PLACEHOLDER_STARTS):
            start = next(filter(data.startswith, _PLACEHOLDERS))
            self.unknown[name] = _PLACEHOLDERS[start]
        elif not selection.expands(name):
            yield name, _trimmed(data) if selection.trim else data
        elif (fields := expand(name, data)) is None:
            self.unknown[name] = _NO_DATA
        else:
            stem = selection.key_of(name)
            for field, value in fields:
                if not is_valid_key(key := stem + field):
                    raise ValueError(f'key "{key}" has an empty or invalid part')
                if not selection.excludes(key):
                    yield key, value

    def _walk(self, parent: str, ancestors: tuple[str, ...]) -> None:
        directory = ancestors[-1]
        try:
            with os.scandir(directory) as scan:
                entries = sorted(scan, key=lambda entry: entry.name)
        except OSError as error:
            self.files[parent] = reason_of(error)
            return
        names = {entry.name for entry in entries}
        if {"HEAD", "objects", "refs"} <= names:
            self.files[parent] = _REPOSITORY
            return
        if parent and names & {".git", ".gitmodules"}:
            self.at = parent[:-1]
            self._add(Checkout(directory, directory))
        for entry in entries:
            name = parent + entry.name
            if self._selection.skips(name):
                self.unknown[name] = LEFT_ALONE
            elif with_slashes(entry.path) in self._ignored:
                self.unknown[name] = IGNORED
            elif self._selection.is_backup(name) and not entry.is_dir():
                self.unknown[name] = _BACKUP
            else:
                self._visit(entry, name, ancestors)

    def _visit(
        self, entry: os.DirEntry[str], name: str, ancestors: tuple[str, ...]
    ) -> None:
        path, links = with_slashes(entry.path), is_link(entry)
        target = real_path(path) if links else path
        if path in self._false_links:
            self.files[name] = _FALSE_LINK
        elif not can_store(entry.name):
            self.files[name] = "this system cannot open a file with such a name"
        elif links and not is_inside(target, self._root):
            self.files[name] = "the symlink leads out of the directory, or into .git"
        elif links and (target in ancestors or not os.path.exists(target)):
            self.files[name] = "the symlink is broken or forms a loop"
        elif entry.is_dir():
            if links:
                self._mounts[name] = target
            self._walk(f"{name}/", (*ancestors, target))
        else:
            self.files[name] = "" if entry.is_file() else "not a regular file"


def is_inside(target: str, root: str) -> bool:
    """Return whether a symlink's target can be synced; both paths are real paths.

    Otherwise a commit could publish any file of this machine, or Git's credentials.
    """
    path = Path(target)
    return path.is_relative_to(root) and ".git" not in path.relative_to(root).parts


def _grown(size: int, more: int) -> int:
    size += more + _ENTRY_BYTES
    if DIRECTORY_BYTES.is_below(size):
        raise ValueError(
            f"the directory has more than {DIRECTORY_BYTES >> 20} MiB; use -exclude"
        )
    return size


def _trimmed(data: bytes) -> bytes:
    """Return text as UTF-8 with LF and no final line ending; keep binary data."""
    is_utf16 = data.startswith((b"\xff\xfe", b"\xfe\xff"))
    if _CONTROL.search(data) and not is_utf16:
        return data
    return decoded(data).rstrip("\n").encode()
