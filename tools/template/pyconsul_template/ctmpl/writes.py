"""The ``writeToFile`` function, with which a template writes additional files.

Files are written only after a complete render, and never through a symbolic link. If
``sandbox_path`` is set, the files must be inside that directory. Otherwise they must be
inside ``destination_root``, if that is set.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from pyconsul_support.platform import permissions
from pyconsul_support.platform.links import magic
from pyconsul_support.platform.paths import can_store
from pyconsul_template.ctmpl.values import go_bytes
from pyconsul_template.data.result import Write
from pyconsul_template.errors import GoExecError


def parse_write(args: Sequence[str], root: Path | None) -> Write:
    """Validate the arguments of a ``writeToFile`` call and return the requested write.

    ``args`` has the form ``path user group perms [flags] content``. If ``root`` is not
    ``None``, the file must be inside that directory.
    """
    if len(args) > 6:
        raise GoExecError(f"writeToFile: want at most 6 arguments, got {len(args)}")
    name, user, group, perms = args[:4]
    flags = args[4] if len(args) == 6 else ""
    content = args[-1]
    if "\n" in name:  # Such a path is probably a key, which later errors would show.
        raise GoExecError("writeToFile: the path has a newline; the content comes last")
    # The directory path can contain symbolic links, but the file must not be one.
    path = Path(magic.resolve(Path(name).parent)) / Path(name).name
    if Path(name).name in ("", "..") or not can_store(Path(name).name):
        raise GoExecError(f"writeToFile: {name!r} is not the name of a file")
    if root is not None and not path.is_relative_to(magic.resolve(root)):
        raise GoExecError(
            f"writeToFile: {name} is outside sandbox_path or destination_root {root}"
        )
    if os.path.islink(path):
        raise GoExecError(f"writeToFile: {name} is a symbolic link")
    if perms and not re.fullmatch(r"0?[0-7]{3,4}", perms):
        raise GoExecError(f"writeToFile: invalid permissions {perms!r}")
    words = {word.strip() for word in flags.split(",") if word.strip()}
    if unknown := sorted(words - {"append", "newline", "preserve_on_empty"}):
        raise GoExecError(f"writeToFile: unknown flag {unknown[0]!r}")
    return Write(
        path=path,
        user=_owner_id("user", user, permissions.user_id),
        group=_owner_id("group", group, permissions.group_id),
        mode=int(perms, 8) if perms else None,
        is_appended="append" in words,
        content=go_bytes(content + "\n" * ("newline" in words)),
        only_if_empty=not content and "preserve_on_empty" in words,
    )


def _owner_id(kind: str, name: str, look_up: Callable[[str], int]) -> int | None:
    """Return the ID of a user or group."""
    if not name:
        return None
    if not permissions.HAS_OWNERS:
        raise GoExecError(f"writeToFile: {permissions.NO_OWNERS}")
    try:
        return int(name) if name.isdigit() else look_up(name)
    except KeyError:
        raise GoExecError(f"writeToFile: there is no {kind} {name!r}") from None
