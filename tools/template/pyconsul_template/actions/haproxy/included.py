"""Read the configuration files that HAProxy has loaded."""

from __future__ import annotations

import asyncio
from pathlib import Path

from pyconsul_support.system import file_types
from pyconsul_template.actions.haproxy.connection import Worker

BYTES_MAX = 64 * 1024 * 1024


async def earlier_files(worker: Worker, path: Path) -> bytes | None:
    """Return the configuration before ``path``, or ``None`` if it cannot be read."""
    return await asyncio.to_thread(_read_before, path, await _files(worker))


async def all_files(worker: Worker) -> bytes | None:
    """Return the whole configuration, or ``None`` if it cannot be read."""
    return await asyncio.to_thread(_read, await all_paths(worker))


async def all_paths(worker: Worker) -> list[Path]:
    """Return the configuration files, including those of a directory."""
    directory = await _variable(worker, "PWD")
    return [directory / file for file in await _files(worker)]


async def environment(worker: Worker) -> dict[str, str]:
    """Return the variables that a configuration can use."""
    lines = (await worker.send(["show env"])).split("\n")
    return {name: value for name, _, value in (each.partition("=") for each in lines)}


async def _files(worker: Worker) -> list[Path]:
    return [*map(Path, (await _variable(worker, "HAPROXY_CFGFILES")).split(";"))]


async def _variable(worker: Worker, name: str) -> str:
    return (await worker.send([f"show env {name}"])).strip().partition("=")[2]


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
        return _read([ours / file.relative_to(theirs) for file in files[:position]])
    except ValueError:
        return None


def _read(local: list[Path]) -> bytes | None:
    try:
        size = sum(file.stat().st_size for file in local)
        if size > BYTES_MAX or not all(file_types.is_file(file) for file in local):
            return None
        return b"\n".join(file.read_bytes() for file in local)
    except OSError, ValueError:
        return None
