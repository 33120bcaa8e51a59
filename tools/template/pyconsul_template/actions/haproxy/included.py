"""Read the files that HAProxy loads before a rendered one, for their ``defaults``."""

from __future__ import annotations

import asyncio
from pathlib import Path

from pyconsul_template.actions.haproxy.connection import Worker

BYTES_MAX = 64 * 1024 * 1024


async def earlier_files(worker: Worker, path: Path) -> bytes | None:
    """Return the configuration before ``path``, or ``None`` if it cannot be read."""
    response = await worker.send(["show env HAPROXY_CFGFILES"])
    files = [*map(Path, response.strip().partition("=")[2].split(";"))]
    return await asyncio.to_thread(_read_before, path, files)


def _read_before(path: Path, files: list[Path]) -> bytes | None:
    names = [file.name for file in files]
    if len(files) == 1 and names[0]:
        return b""
    if names.count(path.name) != 1:
        return None
    position = names.index(path.name)
    # HAProxy can have another working directory, or see the files through a mount.
    theirs, ours = files[position], path.absolute()
    while theirs.name and theirs.name == ours.name:
        theirs, ours = theirs.parent, ours.parent
    try:
        local = [ours / file.relative_to(theirs) for file in files[:position]]
        size = sum(file.stat().st_size for file in local)
        if size > BYTES_MAX or not all(file.is_file() for file in local):
            return None
        return b"\n".join(file.read_bytes() for file in local)
    except (OSError, ValueError):
        return None
