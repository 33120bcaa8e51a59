"""Replace output files atomically, by writing a temporary file and renaming it.

The temporary file is created in the target's directory. It gets the configured mode and
owner, or else the mode and owner of the existing file. It is synced, optionally checked
by the caller, and renamed over the target. A failure before the rename leaves the
target unchanged. If the target is a symbolic link, the file that it points to is
replaced and the link stays. Every access follows the rules of ``links.trusted``.

A rename is impossible if the file is bind-mounted, as in containers, if its
directory is not writable, or if another program holds it open on Windows. Unless
``atomic`` is ``require``, such a file is written in place, and a concurrent reader
might see partial content.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import stat
from collections import Counter
from collections.abc import Generator
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from pyconsul_support.platform import existing_files, permissions
from pyconsul_support.platform.files import open_descriptor, retry_while_held_open
from pyconsul_support.platform.links import magic
from pyconsul_support.platform.links.trusted import (
    ForeignLinkError,
    Location,
    open_trusted,
    pinned,
    read_bytes,
)
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import TEMP_SUFFIX, replace_file
from pyconsul_template.errors import OutputError, WriteError
from pyconsul_template.settings.plans import Target

log = logging.getLogger("pyconsul_template")

NEW_FILE_MODE = 0o644
NEW_DIRECTORY_MODE = 0o755
NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL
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
    """Resolve symbolic links, except another container's root; tolerate a loop."""
    return Path(magic.resolve(path))


def check_inside(path: Path, resolved: Path, root: Path | None) -> None:
    """Raise ``OutputError`` if ``path``, once ``resolved``, is outside ``root``."""
    if root is not None and not resolved.is_relative_to(real_path(root)):
        raise OutputError(f"{path}: {resolved} is outside of {root}")


def read_current(target: Target) -> bytes | None:
    """Return the content of the destination file, or ``None`` if it does not exist.

    A link that must not be followed counts as a missing file.
    """
    absent = FileNotFoundError, ForeignLinkError
    with file_errors(target.path), contextlib.suppress(*absent):
        return b"" if _is_stream(target.path) else read_bytes(target.path)
    return None


def _is_stream(path: Path) -> bool:
    """Return whether a path is a pipe or a device, whose read could wait forever."""
    try:
        if stat.S_IFMT(os.stat(path).st_mode) not in (stat.S_IFIFO, stat.S_IFCHR):
            return False
        with Location(path, follows=True) as found:
            return not found.is_foreign_link
    except OSError:
        return False


def status_of(path: Path) -> os.stat_result | None:
    """Return the status of the file that ``read_current`` would read, if any."""
    with contextlib.suppress(FileNotFoundError), Location(path, follows=True) as found:
        return found.status()
    return None


def line_changes(old: bytes | None, new: bytes) -> tuple[int, int]:
    """Return how many lines were added and removed between two versions of a file.

    Lines that only moved are not counted, which keeps the cost linear.
    """
    before, after = Counter((old or b"").splitlines()), Counter(new.splitlines())
    return (after - before).total(), (before - after).total()


def fix_attributes(target: Target) -> None:
    """Set the configured mode and owner on an output file with unchanged content."""
    if (target.mode, target.user_id, target.group_id) == (None, None, None):
        return
    with file_errors(target.path):
        now = target.path.stat()
        is_owned = _owner(target, now) == (now.st_uid, now.st_gid)
        if is_owned and permissions.has_mode(target.path, now, mode_of(target, now)):
            return
        with pinned(target.path) as file:
            _fix_mode(file, now := os.stat(file), target)
            set_owner(file, target, now)


def _fix_mode(file: int | Path, now: os.stat_result, target: Target) -> None:
    if target.mode is not None and not permissions.has_mode(file, now, target.mode):
        permissions.set_mode(file, target.mode)


def final_path(target: Target) -> Path:
    """Return the file that a write replaces, after following symbolic links."""
    if target.replaces_links and file_types.is_symlink(target.path):
        return real_path(target.path.parent) / target.path.name
    return real_path(target.path)


def stage(target: Target, content: bytes) -> TemporaryOutput:
    """Write ``content`` to a synced temporary file; raises ``OutputError``."""
    if target.root is not None:  # Before any directory is created.
        check_inside(target.path, final_path(target), target.root)
    follows = not (target.replaces_links and file_types.is_symlink(target.path))
    create = NEW_DIRECTORY_MODE if target.create_directories else 0
    with file_errors(target.path):
        if _is_stream(target.path):
            advice = "use -dry to print the output"
            raise OutputError(f"{target.path}: not a regular file; {advice}")
        with Location(target.path, follows=follows, create=create) as final:
            check_inside(target.path, path := final.path, target.root)
            previous = final.status() if follows else status_of(path)
            if previous is not None and not stat.S_ISREG(previous.st_mode):
                raise OutputError(f"{target.path}: not a regular file")
            if final.is_foreign_link:
                text = "%s: replacing the link, whose owner does not own its target"
                log.warning(text, path)
            if previous is None:
                with contextlib.suppress(OSError):
                    target = _replacing_link(target, path.stat())
            staged, descriptor = _create_temporary(target, final, previous)
        try:
            _write_new(staged, descriptor, content)
        except BaseException:
            discard(staged)
            raise
    return staged


def _replacing_link(target: Target, linked: os.stat_result) -> Target:
    """Give the file that replaces a link the readers of the link's target."""
    user, group = _owner(target, linked)
    mode = linked.st_mode & NEW_FILE_MODE if target.mode is None else target.mode
    return replace(target, mode=mode, user_id=user, group_id=group)


def _create_temporary(
    target: Target, final: Location, previous: os.stat_result | None
) -> tuple[TemporaryOutput, int]:
    """Create and open an empty temporary file for the new content of an output file.

    The file is created in the output file's directory. If that directory does not allow
    new files, or the output file's owner could not be kept, but the output file is
    writable, the system's temporary directory is used, unless ``atomic`` is
    ``require``.
    """
    path = final.path
    temporary = path.with_name(f".{path.name}.{os.urandom(6).hex()}{TEMP_SUFFIX}")
    # Keep the file private until its owner and mode are set: it might hold secrets.
    try:
        if previous is not None and permissions.effective_user_id() not in (
            0,
            _owner(target, previous)[0],
        ):
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
        descriptor = final.open(final.sibling(temporary.name), NEW_FILE)
    except OSError as error:
        can_be_written = previous is not None and os.access(path, os.W_OK)
        if (
            target.atomic == "require"
            or error.errno not in _NO_NEW_FILE
            or not can_be_written
        ):
            raise
        import tempfile  # Like shutil, it loads three compression libraries.

        temporary = Path(tempfile.mkdtemp(prefix="pyconsul-template-"), path.name)
        staged = TemporaryOutput(temporary, path, target, previous, in_place=True)
        return staged, open_descriptor(temporary, NEW_FILE, 0o600)
    return TemporaryOutput(temporary, path, target, previous), descriptor


def _write_new(staged: TemporaryOutput, descriptor: int, content: bytes) -> None:
    target, previous = staged.target, staged.previous
    with open(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        if not staged.in_place:
            set_owner(descriptor, target, previous)
            if previous is not None:
                with contextlib.suppress(OSError), pinned(staged.final) as old:
                    existing_files.copy_attributes(old, descriptor)
            # After the owner, whose change clears set-user-ID bits.
            if previous is not None and target.mode is None:
                existing_files.copy_permissions(staged.final, previous, descriptor)
            else:
                permissions.set_mode(descriptor, mode_of(target, previous))
        os.fsync(descriptor)


def set_owner(
    file: int | Path, target: Target, previous: os.stat_result | None
) -> None:
    """Give a file the configured owner, or else the ``previous`` file's owner."""
    now = os.stat(file)
    owner = _owner(target, previous or now)
    if owner != (now.st_uid, now.st_gid):
        permissions.set_owner(file, *owner)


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
        with Location(staged.final) as final:
            if target.keep_backup and not is_new:
                _keep_backup(staged, final, in_place=in_place)
            if not in_place:
                temporary = final.sibling(staged.temporary.name)
                try:
                    retry_while_held_open(lambda: final.replace(temporary, final.name))
                except OSError as error:
                    if target.atomic == "require" or not _allows_writes(staged, error):
                        raise
                    if target.keep_backup:
                        # The backup is a hard link to the file that is about to be
                        # overwritten.
                        _keep_backup(staged, final, in_place=True)
                    in_place = True
            if in_place:
                _write_in_place(staged)
            final.sync_directory()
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


def _keep_backup(staged: TemporaryOutput, final: Location, *, in_place: bool) -> None:
    """Save the existing file with the suffix ``.bak``.

    The backup is a hard link if possible, and otherwise a copy.
    """
    path, directory = staged.final, final.directory
    if existing_files.BLOCKS_REPLACEMENT:
        replace_file(f"{path}.bak", path.read_bytes())
        return
    made = final.sibling(f".{path.name}.{os.urandom(6).hex()}.bak")
    try:
        if in_place:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        places = {"src_dir_fd": directory, "dst_dir_fd": directory}
        os.link(final.name, made, **places, follow_symlinks=False)
    except OSError as error:
        if error.errno not in (*_NO_RENAME, errno.EPERM, errno.EMLINK):
            raise
        try:
            _copy(final, made)
        except OSError as failure:
            if staged.in_place and failure.errno in _NO_NEW_FILE:
                return  # The directory is not writable.
            raise
    final.replace(made, f"{final.name}.bak")


def _copy(final: Location, name: str) -> None:
    """Copy a file like ``shutil.copy2``, which would follow links."""
    with (
        open(final.path, "rb", opener=open_trusted) as old,
        open(final.open(name, NEW_FILE), "wb") as new,
    ):
        status = os.fstat(old.fileno())
        new.write(old.read())
        new.flush()
        existing_files.copy_attributes(old.fileno(), new.fileno())
        # The copy has another owner, so it must not be set-user-ID.
        permissions.set_mode(new.fileno(), status.st_mode & 0o777)
        os.utime(new.fileno(), ns=(status.st_atime_ns, status.st_mtime_ns))


def _write_in_place(staged: TemporaryOutput) -> None:
    content, target = read_bytes(staged.temporary), staged.target
    with open(staged.final, "r+b", opener=open_trusted) as file:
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
    with (
        file_errors(target.path),
        Location(target.path, create=NEW_DIRECTORY_MODE) as found,
        open(found.open(found.name, flags, mode_of(target, None)), "ab") as file,
    ):
        set_owner(file.fileno(), target, None)
        if target.mode is not None:
            permissions.set_mode(file.fileno(), target.mode)
        return _extend(file.fileno(), content)


def remove(target: Target) -> None:
    """Remove a file, or add ``.bak`` to its name if backups are enabled."""
    path = target.path
    with (
        file_errors(path),
        contextlib.suppress(FileNotFoundError),
        Location(path) as at,
    ):
        if target.keep_backup:
            retry_while_held_open(lambda: at.replace(at.name, f"{at.name}.bak"))
        else:
            retry_while_held_open(lambda: os.unlink(at.name, dir_fd=at.directory))


def restore(target: Target, content: bytes | None) -> None:
    """Roll a file back to its previous ``content``.

    If ``content`` is ``None``, the file did not exist before and is removed.
    """
    target = replace(target, keep_backup=False)
    if content is None:
        remove(target)
    else:
        commit(stage(target, content))
