"""File system operations for ``atomic_dir``: write a directory and link to it.

The configured ``path`` is a symbolic link to a sibling directory named
``.name.TIME-RANDOM``. A new directory is fully written and synced before the link is
replaced. Readers therefore see either all the new files or all the previous files.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shutil
import stat
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

from msgspec import Struct

from pyconsul_support.platform.files import open_descriptor
from pyconsul_support.platform.permissions import set_mode
from pyconsul_support.system.atomic_files import sync_directory
from pyconsul_template.errors import OutputError, WriteError
from pyconsul_template.output.files import (
    NEW_DIRECTORY_MODE,
    check_inside,
    file_errors,
    mode_of,
    real_path,
    set_owner,
)
from pyconsul_template.settings.plans import Target

FILES_MAX = 100_000
"""Maximum number of files to scan in one directory tree."""
_VERSION = r"\.{}\.\d{{8}}T\d{{6}}\.\d{{6}}-[0-9a-f]{{12}}"


class FileContent(Struct, frozen=True):
    """The content and attributes of one file in a new directory."""

    content: bytes
    target: Target
    """The file's mode and owner."""


def live_files(path: Path) -> dict[str, Path] | None:
    """Return the files in the directory that the symbolic link ``path`` points to.

    The result is keyed by relative path, and is ``None`` if the link does not exist.
    Raises ``OutputError`` if ``path`` exists but is not a symbolic link.
    """
    with file_errors(path):
        if not path.is_symlink():
            if path.exists():
                text = f"{path}: exists and is not a symbolic link; move it away first"
                raise OutputError(text)
            return None
        real = real_path(path)
        files: dict[str, Path] = {}
        for folder, _, names in os.walk(real):
            for name in names:
                file = Path(folder, name)
                files[str(file.relative_to(real))] = file
                if len(files) > FILES_MAX:
                    raise OutputError(f"{path}: over {FILES_MAX} files")
    return files


def changed_names(
    live: Mapping[str, Path] | None, texts: Mapping[str, FileContent]
) -> list[str]:
    """Return the sorted names of the files that were added, removed or modified.

    ``live`` holds the files that are currently on disk, and ``texts`` holds the newly
    rendered files.
    """
    changed = set(live or ()) - set(texts)
    for name, text in texts.items():
        file = None if live is None else live.get(name)
        if file is None or _bytes_of(file, len(text.content)) != text.content:
            changed.add(name)
    return sorted(changed)


def _bytes_of(path: Path, size: int) -> bytes | None:
    try:
        now = path.lstat()
        if not stat.S_ISREG(now.st_mode) or now.st_size != size:
            return None
        return path.read_bytes()
    except OSError:
        return None


class Swap(Struct, frozen=True):
    """A pending update of an ``atomic_dir``.

    The new directory is fully written, and the symbolic link can now be pointed to it.
    """

    path: Path
    """The path of the symbolic link."""
    directory: Path
    before: str | None
    """The link's previous target, or ``None`` if the link did not exist."""


def prepare(
    path: Path,
    texts: Mapping[str, FileContent],
    live: Mapping[str, Path] | None,
    *,
    mode: int = NEW_DIRECTORY_MODE,
    root: Path | None = None,
) -> Swap:
    """Write the files in ``texts`` to a new directory next to the link ``path``.

    The directory gets the permissions ``mode`` and is synced to disk, but the link is
    not changed yet. ``live`` lists the files that the link currently leads to. If
    ``root`` is given, the new directory must be inside it. Raises ``OutputError`` on
    failure.
    """
    parent = real_path(path.parent)
    check_inside(path, parent, root)
    stamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%S.%f")
    folder = parent / f".{path.name}.{stamp}-{secrets.token_hex(6)}"
    swap = Swap(path, folder, os.readlink(path) if path.is_symlink() else None)
    try:
        parent.mkdir(NEW_DIRECTORY_MODE, parents=True, exist_ok=True)
        # Keep the directory private until it is complete.
        folder.mkdir(0o700)
        folders = {folder}
        for name, text in texts.items():
            file = folder / name
            file.parent.mkdir(NEW_DIRECTORY_MODE, parents=True, exist_ok=True)
            inner = file.parent
            while inner != folder:
                folders.add(inner)
                inner = inner.parent
            _write(file, text, None if live is None else live.get(name))
        for directory in folders:
            directory.chmod(mode)
            sync_directory(directory)
    except OSError as error:
        discard(swap)
        raise WriteError(f"{path}: {error.strerror}") from error
    except BaseException:
        discard(swap)
        raise
    return swap


def _write(path: Path, text: FileContent, before: Path | None) -> None:
    target, old = text.target, None
    if before is not None:
        with contextlib.suppress(OSError):
            old = before.stat()
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    with open(open_descriptor(path, flags, 0o600, follow_symlinks=False), "wb") as file:
        file.write(text.content)
        file.flush()
        set_owner(file.fileno(), target, old)
        set_mode(file.fileno(), mode_of(target, old))
        os.fsync(file.fileno())


def switch(swap: Swap) -> None:
    """Atomically point the link to the new directory; raises ``OutputError``."""
    try:
        _point(swap.path, swap.directory.name)
    except OSError as error:
        discard(swap)
        raise WriteError(f"{swap.path}: {error.strerror}") from error


def undo(swap: Swap) -> None:
    """Point an ``atomic_dir`` symbolic link back to the directory it had before.

    If the link did not exist before ``swap``, it is removed. Nothing happens if the
    link no longer points to the new directory of ``swap``.
    """
    with file_errors(swap.path):
        if not swap.path.is_symlink() or os.readlink(swap.path) != swap.directory.name:
            return
        if swap.before is None:
            swap.path.unlink()
        else:
            _point(swap.path, swap.before)


def _point(path: Path, target: str) -> None:
    link = path.with_name(f".{path.name}.{secrets.token_hex(6)}.link")
    link.symlink_to(target)
    try:
        link.replace(path)
    except BaseException:
        link.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def discard(swap: Swap) -> None:
    """Remove the new directory and leave the link unchanged."""
    shutil.rmtree(swap.directory, ignore_errors=True)


def remove_old_versions(path: Path, keep: int) -> None:
    """Delete the directories that the ``atomic_dir`` link ``path`` pointed to earlier.

    The ``keep`` most recent previous directories are kept, and so is the current one. A
    directory is deleted only if its name has the form that this module generates.
    """
    parent = real_path(path.parent)
    own = re.compile(_VERSION.format(re.escape(path.name)))
    with contextlib.suppress(OSError):
        live = real_path(path).name
        names = [
            entry.name
            for entry in os.scandir(parent)
            if own.fullmatch(entry.name)
            and entry.is_dir(follow_symlinks=False)
            and entry.name != live
        ]
        for name in sorted(names, reverse=True)[keep:]:
            shutil.rmtree(parent / name, ignore_errors=True)
