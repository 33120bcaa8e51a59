"""Find a file among the maps, ACL files and certificates of HAProxy, and update it."""

from __future__ import annotations

import asyncio
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pyconsul_support.system import file_types
from pyconsul_template.actions.haproxy import certificates, patterns, routing
from pyconsul_template.actions.haproxy.connection import Worker
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError

NOT_LOADED = "HAProxy has not loaded the file as a map, an ACL file or a certificate"
_PATTERN_FILE = re.compile(r"^-?\d+ \((.+?)\) pattern loaded from file ", re.M)
_CA_FILE = re.compile(r"^(.+) - \d+ certificate", re.M)
_PREFIX = re.compile(r"^(opt|file)@")


class LoadedFile(NamedTuple):
    """A file as HAProxy's configuration spells it."""

    kind: str
    """The noun of the runtime commands: ``map``, ``acl``, ``cert`` or ``ca-file``."""
    name: str

    @property
    def path(self) -> str:
        """The name without the prefix that marks a map as optional."""
        return _PREFIX.sub("", self.name)


def is_pem(*contents: bytes) -> bool:
    """Return whether any version of a file has a certificate or a key."""
    return any(b"-----BEGIN " in content for content in contents)


def might_name_new_backend(
    path: Path, old: bytes, new: bytes, configurations: list[Path]
) -> bool:
    """Return whether a map gains a value that HAProxy might use as a backend's name."""
    if is_pem(old, new) or not routing.map_values(old, new).added:
        return False
    name, uses = os.fsencode(path.name), list[bytes]()
    for each in configurations:
        with suppress(OSError):
            if file_types.is_file(each):
                uses += (
                    line for line in each.read_bytes().split(b"\n") if name in line
                )
    # Without a visible use, the frontend is in a file that the tool does not write.
    return not uses or any(b"use_backend" in x or b"set-var" in x for x in uses)


async def find(worker: Worker, path: Path, old: bytes, new: bytes) -> list[LoadedFile]:
    """Return the loaded files that are, or might be, the file ``path``."""
    if is_pem(old, new):
        listed = certificates.listed_files(await _list(worker, "ssl cert"))
        files = [LoadedFile("cert", name) for name in listed]
        names = await _list(worker, "ssl ca-file")
        files += [LoadedFile("ca-file", name) for name in _CA_FILE.findall(names)]
    else:
        # A map that an ACL also uses is in both lists.
        kinds = {
            name: kind
            for kind in ("acl", "map")
            for name in _PATTERN_FILE.findall(await _list(worker, kind))
        }
        files = [LoadedFile(kind, name) for name, kind in kinds.items()]
    return await asyncio.to_thread(lambda: [f for f in files if _is_at(f.path, path)])


async def _list(worker: Worker, what: str) -> str:
    text = await worker.send([f"show {what}"])
    if text.startswith("Permission denied"):
        raise ReloadRequiredError("rejected", "the socket needs level admin")
    return text


def _is_at(name: str, path: Path) -> bool:
    if os.path.isabs(name):
        try:
            return os.path.samefile(name, path)
        except OSError:
            return False
    # HAProxy does not show the directory in which it has resolved a relative name.
    parts = tuple(part for part in Path(name).parts if part != "..")
    return path.parts[-len(parts) :] == parts


async def update(
    worker: Worker, path: Path, old: bytes, new: bytes, *, can_reload: bool = True
) -> str:
    """Apply a change of the file ``path``, and return a noun for what it is.

    Raises ``ReloadRequiredError`` if HAProxy is not using the new content afterwards.
    """
    files = await find(worker, path, old, new)
    if not files:
        raise ReloadRequiredError("configuration", NOT_LOADED)
    if len(files) > 1 or files[0].kind == "ca-file":
        text = "HAProxy has loaded the file as a CA file, or under several names"
        raise ReloadRequiredError("configuration", text)
    file = files[0]
    if file.kind == "cert":
        certificates.validate(path, new)
    if not (
        os.path.isabs(file.path)
        or await _has(worker, file, old)
        or await _has(worker, file, new)
    ):
        text = f"{file.name} might be another file, because its content differs"
        raise ReloadRequiredError("state", text)
    if file.kind == "cert":
        await certificates.replace_certificate(
            worker, file.name, new, can_reload=can_reload
        )
        return "certificate"
    await patterns.replace_entries(worker, *file, new)
    return "map" if file.kind == "map" else "ACL file"


async def _has(worker: Worker, file: LoadedFile, content: bytes) -> bool:
    if file.kind == "cert":
        return await certificates.has_certificate(worker, file.name, content)
    return await patterns.has_entries(worker, *file, content)
