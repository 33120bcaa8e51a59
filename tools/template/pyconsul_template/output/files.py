"""Replace output files atomically, by writing a temporary file and renaming it.

The temporary file is created in the target's directory. It gets the configured mode and
owner, or else the mode and owner of the existing file. It is synced, optionally checked
by the caller, and renamed over the target. A failure before the rename leaves the
target unchanged. If the target is a symbolic link, the file that it points to is
replaced and the link stays.

A rename is impossible if the file is bind-mounted, as in containers, if its
directory is not writable, or if another program holds it open on Windows. Unless
``atomic`` is ``require``, such a file is written in place, and a concurrent reader
might see partial content.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections import Counter
from collections.abc import Generator
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from pyconsul_support.platform import existing_files, permissions
from pyconsul_support.platform.files import open_descriptor, retry_while_held_open
from pyconsul_support.system.atomic_files import (
    open_temp_file,
    replace_file,
    sync_directory,
)
from pyconsul_template.errors import OutputError, WriteError
from pyconsul_template.settings.plans import Target

NEW_FILE_MODE = 0o644
NEW_DIRECTORY_MODE = 0o755
_NO_RENAME = frozenset((errno.EBUSY, errno.EXDEV))
"""The errors from renaming onto a bind-mounted file."""
_NO_NEW_FILE = frozenset((errno.EACCES, errno.EPERM, errno.EROFS))
"""The errors from creating a file in a directory that is not writable."""


class TemporaryOutput(Struct, frozen=True):
    """A fully written temporary file that is ready to replace an output file.

    The field ``final`` is the path of the output file.
    """

    temporary: Path
    final: Path
    target: Target
    previous: os.stat_result | None
    in_place: bool = False
    """Whether ``temporary`` is in a separate directory, so the commit writes in
    place.
    """


@contextlib.contextmanager
def file_errors(path: Path) -> Generator[None]:
    """Raise an ``OSError`` of the block as a ``WriteError`` about ``path``."""
    try:
        yield
    except OSError as error:
        raise WriteError(f"{path}: {error.strerror}") from error


def real_path(path: Path) -> Path:
    """Resolve symbolic links; unlike ``Path.resolve``, tolerate a loop."""
    return Path(os.path.realpath(path))


def check_inside(path: Path, resolved: Path, root: Path | None) -> None:
    """Raise ``OutputError`` if ``path``, once ``resolved``, is outside ``root``."""
    if root is not None and not resolved.is_relative_to(os.path.realpath(root)):
        raise OutputError(f"{path}: {resolved} is outside of {root}")


def read_current(target: Target) -> bytes | None:
    """Return the content of the destination file, or ``None`` if it does not exist."""
    with file_errors(target.path), contextlib.suppress(FileNotFoundError):
        return b"" if _is_stream(target.path) else target.path.read_bytes()
    return None


def _is_stream(path: Path) -> bool:
    """Return whether a path is a pipe or a device, whose read could wait forever."""
    return path.is_fifo() or path.is_char_device()


def line_changes(old: bytes | None, new: bytes) -> tuple[int, int]:
    """Return how many lines were added and removed between two versions of a file.

    Lines that only moved are not counted, which keeps the cost linear.
    """
    before, after = Counter((old or b"").splitlines()), Counter(new.splitlines())
    return (after - before).total(), (before - after).total()


def fix_attributes(target: Target) -> None:
    """Set the configured mode and owner on an output file with unchanged content."""
    with file_errors(target.path):
        now = target.path.stat()
        _fix_mode(target.path, now, target)
        wanted = _owner(target, now)
        if wanted != (now.st_uid, now.st_gid):
            permissions.set_owner(target.path, *wanted)


def _fix_mode(file: int | Path, now: os.stat_result, target: Target) -> None:
    if target.mode is not None and not permissions.has_mode(file, now, target.mode):
        permissions.set_mode(file, target.mode)


def final_path(target: Target) -> Path:
    """Return the file that a write replaces, after following symbolic links."""
    if target.replaces_links and target.path.is_symlink():
        return real_path(target.path.parent) / target.path.name
    return real_path(target.path)


def stage(target: Target, content: bytes) -> TemporaryOutput:
    """Write ``content`` to a synced temporary file; raises ``OutputError``."""
    final = final_path(target)
    check_inside(target.path, final, target.root)
    with file_errors(target.path):
        if _is_stream(target.path):
            advice = "use -dry to print the output"
            raise OutputError(f"{target.path}: not a regular file; {advice}")
        if target.create_directories:
            final.parent.mkdir(NEW_DIRECTORY_MODE, parents=True, exist_ok=True)
        try:
            previous = final.stat()
        except FileNotFoundError:
            previous = None
        if previous is not None and not stat.S_ISREG(previous.st_mode):
            raise OutputError(f"{target.path}: not a regular file")
        staged = _create_temporary(target, final, previous)
        try:
            _write_new(staged, content)
        except BaseException:
            discard(staged)
            raise
    return staged


def _create_temporary(
    target: Target, final: Path, previous: os.stat_result | None
) -> TemporaryOutput:
    """Create an empty temporary file to hold the new content of an output file.

    The file is created in the output file's directory. If that directory does not allow
    new files, or the output file's owner could not be kept, but the output file is
    writable, the system's temporary directory is used, unless ``atomic`` is
    ``require``.
    """
    # Keep the file private until its owner and mode are set: it might hold secrets.
    try:
        if previous is not None and permissions.effective_user_id() not in (
            0,
            _owner(target, previous)[0],
        ):
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
        descriptor, temporary = open_temp_file(str(final))
    except OSError as error:
        can_be_written = previous is not None and os.access(final, os.W_OK)
        if (
            target.atomic == "require"
            or error.errno not in _NO_NEW_FILE
            or not can_be_written
        ):
            raise
        import tempfile  # Like shutil, it loads three compression libraries.

        directory = Path(tempfile.mkdtemp(prefix="pyconsul-template-"))
        temporary = directory / final.name
        temporary.touch(0o600)
        return TemporaryOutput(temporary, final, target, previous, in_place=True)
    os.close(descriptor)
    return TemporaryOutput(Path(temporary), final, target, previous)


def _write_new(staged: TemporaryOutput, content: bytes) -> None:
    target, previous = staged.target, staged.previous
    opened = open_descriptor(staged.temporary, os.O_WRONLY, follow_symlinks=False)
    with open(opened, "wb") as file:
        file.write(content)
        file.flush()
        if not staged.in_place:
            set_owner(file.fileno(), target, previous)
            if previous is not None:
                existing_files.copy_attributes(staged.final, file.fileno())
            # After the owner, whose change clears set-user-ID bits.
            if previous is not None and target.mode is None:
                existing_files.copy_permissions(staged.final, previous, file.fileno())
            else:
                permissions.set_mode(file.fileno(), mode_of(target, previous))
        os.fsync(file.fileno())


def set_owner(descriptor: int, target: Target, previous: os.stat_result | None) -> None:
    """Give an open file the configured owner, or else the ``previous`` file's owner."""
    now = os.fstat(descriptor)
    owner = _owner(target, previous or now)
    if owner != (now.st_uid, now.st_gid):
        permissions.set_owner(descriptor, *owner)


def mode_of(target: Target, previous: os.stat_result | None) -> int:
    """Return the configured mode, or else the ``previous`` file's or the default."""
    if target.mode is not None:
        return target.mode
    return NEW_FILE_MODE if previous is None else stat.S_IMODE(previous.st_mode)


def _owner(target: Target, previous: os.stat_result) -> tuple[int, int]:
    user = previous.st_uid if target.user_id is None else target.user_id
    group = previous.st_gid if target.group_id is None else target.group_id
    return user, group


def commit(staged: TemporaryOutput) -> None:
    """Replace the target with the staged file and sync the directory."""
    target, is_new = staged.target, staged.previous is None
    in_place = staged.in_place or (target.atomic == "never" and not is_new)
    try:
        if target.keep_backup and not is_new:
            _keep_backup(staged, in_place=in_place)
        if not in_place:
            try:
                retry_while_held_open(lambda: staged.temporary.replace(staged.final))
            except OSError as error:
                if target.atomic == "require" or not _allows_writes(staged, error):
                    raise
                if target.keep_backup:
                    # The backup is a hard link to the file that is about to be
                    # overwritten.
                    _keep_backup(staged, in_place=True)
                in_place = True
        if in_place:
            _write_in_place(staged)
        sync_directory(str(staged.final.parent))
    except OSError as error:
        raise WriteError(f"{target.path}: {error.strerror}") from error
    finally:
        discard(staged)


def _allows_writes(staged: TemporaryOutput, error: OSError) -> bool:
    """Return whether a file can be written in place after its rename has failed."""
    if existing_files.is_held_open(error):
        with contextlib.suppress(OSError), open(staged.final, "r+b"):
            return True
    return error.errno in _NO_RENAME


def discard(staged: TemporaryOutput) -> None:
    """Remove the staged file and leave the target unchanged."""
    with contextlib.suppress(OSError):
        staged.temporary.unlink(missing_ok=True)
        if staged.in_place:
            staged.temporary.parent.rmdir()


def _keep_backup(staged: TemporaryOutput, *, in_place: bool) -> None:
    """Save the existing file with the suffix ``.bak``.

    The backup is a hard link if possible, and otherwise a copy.
    """
    path = staged.final
    backup = path.with_name(path.name + ".bak")
    if existing_files.BLOCKS_REPLACEMENT:
        replace_file(backup, path.read_bytes())
        return
    made = path.with_name(f".{path.name}.{os.urandom(6).hex()}.bak")
    try:
        if in_place:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        os.link(path, made)
    except OSError as error:
        if error.errno not in (*_NO_RENAME, errno.EPERM, errno.EMLINK):
            raise
        import shutil

        try:
            shutil.copy2(path, made)
        except OSError as failure:
            if staged.in_place and failure.errno in _NO_NEW_FILE:
                return  # The directory is not writable.
            raise
    made.replace(backup)


def _write_in_place(staged: TemporaryOutput) -> None:
    content, target = staged.temporary.read_bytes(), staged.target
    with open(staged.final, "r+b") as file:
        # Grow the file first, so that a full disk leaves the old content whole.
        _extend(file.fileno(), content[file.seek(0, os.SEEK_END) :])
        file.seek(0)
        file.write(content)
        file.truncate()
        file.flush()
        now = os.fstat(file.fileno())
        set_owner(file.fileno(), target, now)
        _fix_mode(file.fileno(), now, target)
        os.fsync(file.fileno())


def _extend(descriptor: int, content: bytes) -> int:
    """Write all of ``content`` at a file's end, or nothing; return the earlier size."""
    size, rest = os.fstat(descriptor).st_size, memoryview(content)
    try:
        while rest:
            rest = rest[os.write(descriptor, rest) :]
    except OSError:
        os.ftruncate(descriptor, size)
        raise
    return size


def append(target: Target, content: bytes) -> int:
    """Append to a file, which must not be a link, and return its earlier size."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    with file_errors(target.path):
        target.path.parent.mkdir(NEW_DIRECTORY_MODE, parents=True, exist_ok=True)
        mode = mode_of(target, None)
        opened = open_descriptor(target.path, flags, mode, follow_symlinks=False)
        with open(opened, "ab") as file:
            set_owner(file.fileno(), target, None)
            if target.mode is not None:
                permissions.set_mode(file.fileno(), target.mode)
            return _extend(file.fileno(), content)


def remove(target: Target) -> None:
    """Remove a file, or add ``.bak`` to its name if backups are enabled."""
    path = target.path
    with file_errors(path), contextlib.suppress(FileNotFoundError):
        if target.keep_backup:
            backup = path.with_name(path.name + ".bak")
            retry_while_held_open(lambda: path.replace(backup))
        else:
            retry_while_held_open(path.unlink)


def restore(target: Target, content: bytes | None) -> None:
    """Roll a file back to its previous ``content``.

    If ``content`` is ``None``, the file did not exist before and is removed.
    """
    if content is not None:
        commit(stage(replace(target, keep_backup=False), content))
        return
    with file_errors(target.path), contextlib.suppress(FileNotFoundError):
        retry_while_held_open(target.path.unlink)
