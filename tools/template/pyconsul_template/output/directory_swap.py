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

from pyconsul_support.platform.files import ONLY_DIRECTORY, sync_file
from pyconsul_support.platform.links.trusted import Location, open_trusted, read_bytes
from pyconsul_support.platform.permissions import set_mode
from pyconsul_support.system import file_types
from pyconsul_template.errors import OutputError, WriteError
from pyconsul_template.output.files import (
    NEW_DIRECTORY_MODE,
    NEW_FILE,
    check_inside,
    file_errors,
    mode_of,
    real_path,
    remove,
    set_owner,
    status_of,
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

    The result is keyed by relative path, and is ``None`` if there is no usable link.
    Raises ``OutputError`` if ``path`` exists but is not a symbolic link.
    """
    with file_errors(path):
        if not file_types.is_symlink(path):
            if file_types.exists(path):
                text = f"{path}: exists and is not a symbolic link; move it away first"
                raise OutputError(text)
            return None
        if (real := _directory_of(path)) is None:
            return None
        files: dict[str, Path] = {}
        for folder, _, names in os.walk(real):
            for name in names:
                file = Path(folder, name)
                files[str(file.relative_to(real))] = file
                if len(files) > FILES_MAX:
                    raise OutputError(f"{path}: over {FILES_MAX} files")
    return files


def _directory_of(link: Path) -> Path | None:
    """Return the directory that a link leads to, unless it must not be followed."""
    with contextlib.suppress(FileNotFoundError), Location(link, follows=True) as found:
        if not found.is_foreign_link:
            return found.path
    return None


def _target_to_restore(link: Path) -> str | None:
    """Return the text for a link of this user that leads to the same directory."""
    if not file_types.is_symlink(link) or (real := _directory_of(link)) is None:
        return None
    # The link's own text could lead elsewhere by then, with the trust of a new owner.
    return os.path.relpath(real, real_path(link.parent))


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
        return read_bytes(path)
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
    check_inside(path, real_path(path.parent), root)
    stamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%S.%f")
    with file_errors(path), Location(path, create=NEW_DIRECTORY_MODE) as link:
        folder = link.path.with_name(f".{path.name}.{stamp}-{secrets.token_hex(6)}")
        swap = Swap(path, folder, _target_to_restore(link.path))
        # Keep the directory private until it is complete.
        os.mkdir(link.sibling(folder.name), 0o700, dir_fd=link.directory)
    try:
        folders = {folder}
        for name, text in texts.items():
            file = folder / name
            inner = file.parent
            while inner != folder:
                folders.add(inner)
                inner = inner.parent
            _write(file, text, None if live is None else live.get(name))
        for directory in folders:
            descriptor = open_trusted(directory, os.O_RDONLY | ONLY_DIRECTORY)
            try:
                set_mode(descriptor, mode)
                sync_file(descriptor)
            finally:
                os.close(descriptor)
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
            old = status_of(before)
    with (
        Location(path, create=NEW_DIRECTORY_MODE) as new,
        open(new.open(new.name, NEW_FILE), "wb") as file,
    ):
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
        if (
            not file_types.is_symlink(swap.path)
            or os.readlink(swap.path) != swap.directory.name
        ):
            return
        if swap.before is None:
            remove(Target(path=swap.path))
        else:
            _point(swap.path, swap.before)


def _point(path: Path, target: str) -> None:
    with Location(path) as link:
        new = link.sibling(f".{path.name}.{secrets.token_hex(6)}.link")
        os.symlink(target, new, dir_fd=link.directory)
        try:
            link.replace(new, link.name)
        except BaseException:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(new, dir_fd=link.directory)
            raise
        link.sync_directory()


def discard(swap: Swap) -> None:
    """Remove the new directory and leave the link unchanged."""
    _remove_tree(swap.directory)


def _remove_tree(path: Path) -> None:
    with contextlib.suppress(OSError), Location(path) as found:
        shutil.rmtree(found.name, ignore_errors=True, dir_fd=found.directory)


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
            _remove_tree(path.with_name(name))
