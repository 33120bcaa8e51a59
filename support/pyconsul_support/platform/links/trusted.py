"""Resolve paths so that another user's symbolic link cannot redirect root.

Root follows such a link only if its owner could change the target anyway, by owning
it, or by owning or being able to write to its directory. Each directory on the way is
opened relative to the one before it, and the kernel follows no link, so a link that
appears after the check has no effect. The only exception is the ``root`` link of
another container (see ``magic``), for which ``ForeignRoot`` has the rule.

Other users, and all accounts on Windows, follow every link.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Generator
from contextlib import contextmanager, suppress
from copy import copy
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from ..files import (
    NO_FOLLOW,
    NON_BLOCKING,
    ONLY_DIRECTORY,
    ONLY_PATH,
    open_descriptor,
    sync_directory,
)
from ..permissions import is_root
from . import magic
from .control import ForeignRoot, controls, user_of

_LINKS_MAX = 40  # As on Linux.
_DIRECTORY = ONLY_PATH | ONLY_DIRECTORY | NO_FOLLOW
_CHOWN = "run chown -h root"


class ForeignLinkError(PermissionError):
    """A path leads through a link that root must not follow."""

    def __init__(self, link: str | Path, advice: str = _CHOWN) -> None:
        text = f"the owner of the link {link} does not own its target"
        super().__init__(errno.EACCES, f"{text}; if it is intended, {advice}")


class _Link(NamedTuple):
    owner: int
    text: str | None
    """``None`` stands for another container's root, which has no path here."""
    advice: str = _CHOWN


class Location:
    """A ``name`` in an open ``directory``, for the ``dir_fd`` arguments of ``os``.

    Unless this process is root, ``directory`` is ``None`` and ``name`` is a whole path.
    """

    def __init__(
        self, path: str | Path, *, follows: bool = False, create: int = 0
    ) -> None:
        """Resolve ``path``, and a link at its end if ``follows``; raises OSError.

        If ``create`` is set, a missing directory is created with that mode.
        """
        self.directory: int | None = None
        self.is_foreign_link = False
        """Whether ``name`` is a link that was not followed because of its owner."""
        self._parent, self._links = "", 0
        self._root: ForeignRoot | None = None
        if is_root():
            text = os.fspath(path)
            try:
                whole = text if text.startswith("/") else f"{os.getcwd()}/{text}"
                self._resolve(whole, follows, create)
                self._check_mount(self.directory)
            except BaseException:
                self.__exit__()
                raise
            return
        if follows:
            self.name = magic.resolve(path, is_strict=True)
        else:
            parent, name = os.path.split(path)
            self.name = os.path.join(magic.resolve(parent, is_strict=True), name)
        if create:
            self.path.parent.mkdir(create, parents=True, exist_ok=True)

    def __enter__(self) -> Location:
        return self

    def __exit__(self, *_: object) -> None:
        self._move(None, self._parent)

    @cached_property
    def path(self) -> Path:
        """The absolute path, with no link among its directories but a foreign root."""
        if self.directory is None:
            return Path(self.name)
        return Path(os.path.normpath(f"{self._parent}/{self.name}"))

    def status(self) -> os.stat_result | None:
        """Return the status of ``name``, unless it is missing or a foreign link."""
        with suppress(FileNotFoundError):
            if self.is_foreign_link:
                return None
            if self._root is None:
                return os.lstat(self.name, dir_fd=self.directory)
            descriptor = self.open(self.name, ONLY_PATH)
            try:
                return os.fstat(descriptor)
            finally:
                os.close(descriptor)
        return None

    def sibling(self, name: str) -> str:
        """Return what replaces ``name`` for another entry of the directory."""
        return os.path.join(os.path.dirname(self.name), name)

    def open(self, name: str, flags: int, mode: int = 0o600) -> int:
        """Open ``name`` or a ``sibling``, which must not be a link."""
        if self.directory is None:
            return open_descriptor(name, flags, mode, follow_symlinks=False)
        descriptor = os.open(name, flags | NO_FOLLOW, mode, dir_fd=self.directory)
        try:
            self._check_mount(descriptor)
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def replace(self, source: str, name: str) -> None:
        """Rename one entry of the directory to another."""
        os.replace(source, name, src_dir_fd=self.directory, dst_dir_fd=self.directory)

    def sync_directory(self) -> None:
        """Make the directory's new and renamed entries durable."""
        sync_directory(self.sibling("."), dir_fd=self.directory)

    def _move(self, directory: int | None, parent: str) -> None:
        if self.directory is not None:
            os.close(self.directory)
        self.directory, self._parent = directory, parent

    def _resolve(self, text: str, follows: bool, create: int) -> None:
        parent, slash, name = text.rpartition("/")
        if name in ("", ".", ".."):
            parent, name = text, "."
        self._enter(parent or slash, create)
        self.name = name
        if not follows or (link := self._read_link(name)) is None:
            return
        if link.text is None:
            self._resolve(f"{name}/", follows, create)
            return
        if link.owner == 0:
            self._resolve(link.text, follows, create)
            return
        assert self.directory is not None
        start, parent, root = os.dup(self.directory), self._parent, copy(self._root)
        try:
            with suppress(FileNotFoundError, NotADirectoryError, ForeignLinkError):
                self._resolve(link.text, follows, 0)
                if self._controls(link.owner, ".", self.name):
                    return
            self._move(os.dup(start), parent)
        finally:
            os.close(start)
        self.name, self.is_foreign_link, self._root = name, True, root

    def _enter(self, text: str, create: int, owner: int = 0) -> None:
        """Open the directory ``text``, which a link of ``owner`` can have supplied."""
        if text.startswith("/"):
            self._root = None
            self._move(os.open("/", _DIRECTORY), "")
        names = [*filter(None, reversed(text.split("/")))]
        while names:
            name = names.pop()
            mode = create and (0o777 if names else create)
            try:
                self._step(name)
            except FileNotFoundError:
                if not create or (owner and not self._controls(owner, ".")):
                    raise
                self._check_mount(self.directory)
                with suppress(FileExistsError):
                    os.mkdir(name, mode, dir_fd=self.directory)
                self._enter(name, 0)
            except OSError:
                if (link := self._read_link(name)) is None:
                    raise
                if link.text is None:
                    self._enter_foreign_root()
                    continue
                path = f"{self._parent}/{name}"
                self._enter(link.text, mode, link.owner or owner)
                if link.owner and not self._controls(link.owner, ".", ".."):
                    raise ForeignLinkError(path, link.advice) from None

    def _step(self, name: str) -> None:
        root = self._root
        if root and name == ".." and os.path.normpath(self._parent) == root.path:
            return
        directory = os.open(name, _DIRECTORY, dir_fd=self.directory)
        self._move(directory, f"{self._parent}/{name}")
        if root:
            root.enter(directory, name)

    def _enter_foreign_root(self) -> None:
        process = os.path.normpath(self._parent)
        directory = os.open("root", _DIRECTORY & ~NO_FOLLOW, dir_fd=self.directory)
        self._move(directory, f"{process}/root")
        self._root = ForeignRoot(process)
        self._root.enter(directory, "root")

    def _check_mount(self, descriptor: int | None) -> None:
        if self._root and descriptor is not None and not self._root.allows(descriptor):
            raise ForeignLinkError(self._root.path, "use the target's path on the host")

    def _controls(self, owner: int, *names: str) -> bool:
        return any(controls(owner, name, self.directory) for name in names)

    def _read_link(self, name: str) -> _Link | None:
        """Return the owner and the target of an entry, if it is a link."""
        if (found := self._owner_and_text(name)) is None:
            return None
        owner, text = found
        path = os.path.normpath(f"{self._parent}/{name}")
        if self._root and text.startswith("/"):
            return _Link(owner, magic.target_below(self._root.path, path, text))
        if self._root or (process := magic.process_of(path)) is None:
            return _Link(owner, text)
        # A user chooses a process's working directory and files, but not its root.
        owner = 0 if name == "root" else user_of(process)
        advice = f"use the path below {process}/root"
        return _Link(owner, magic.target_of(path, process), advice)

    def _owner_and_text(self, name: str) -> tuple[int, str] | None:
        """Return the owner and the text of one and the same link, if it is a link."""
        try:
            status = os.lstat(name, dir_fd=self.directory)
        except FileNotFoundError:
            return None
        if not stat.S_ISLNK(status.st_mode):
            return None
        self._links += 1
        if self._links > _LINKS_MAX:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
        if ONLY_PATH:
            link = os.open(name, ONLY_PATH | NO_FOLLOW, dir_fd=self.directory)
            try:
                return os.fstat(link).st_uid, os.readlink("", dir_fd=link)
            finally:
                os.close(link)
        text = os.readlink(name, dir_fd=self.directory)
        after = os.lstat(name, dir_fd=self.directory)
        if (after.st_ino, after.st_ctime_ns) != (status.st_ino, status.st_ctime_ns):
            return self._owner_and_text(name)
        return status.st_uid, text


def open_trusted(path: str | Path, flags: int) -> int:
    """Open an existing file. This is an ``opener`` for ``open``."""
    if not is_root():
        return os.open(path, flags)
    # Most paths have no link, and an update can read thousands of files.
    *parents, name = os.fspath(path).split("/")
    directory = None
    try:
        for each in parents:
            step = "/" if directory is None and not each else each
            opened = os.open(step, _DIRECTORY, dir_fd=directory)
            if directory is not None:
                os.close(directory)
            directory = opened
        return os.open(name, flags | NO_FOLLOW, dir_fd=directory)
    except OSError:
        pass
    finally:
        if directory is not None:
            os.close(directory)
    with Location(path, follows=True) as found:
        if found.is_foreign_link:
            raise ForeignLinkError(found.path)
        return found.open(found.name, flags)


def read_bytes(path: str | Path, size: int = -1) -> bytes:
    """Return a file's content, or its first ``size`` bytes."""
    with open(path, "rb", 0 if size < 0 else -1, opener=open_trusted) as file:
        return file.read(size)


@contextmanager
def pinned(path: Path) -> Generator[int | Path]:
    """Yield the argument for calls such as ``os.chmod``, which would follow links."""
    if not is_root():
        yield path
        return
    descriptor = open_trusted(path, os.O_RDONLY | NON_BLOCKING)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
