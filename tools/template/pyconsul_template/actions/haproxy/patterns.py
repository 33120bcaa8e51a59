"""Replace the entries of a map or an ACL file in a running HAProxy, atomically.

HAProxy commits a new version even if some additions have failed. The version is
therefore read back first, so that a deny list is never empty or partial.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Iterator

from pyconsul_support.limits import Limit
from pyconsul_template.actions.haproxy.connection import LINE_BYTES_MAX, Worker, escape
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError

FILE_BYTES_MAX = Limit(4 * 1024 * 1024, "template_haproxy_map_bytes")
"""Bytes in a map or ACL file for a runtime update; a larger file reloads HAProxy."""
ENTRY_BYTES_MAX = 2000
"""With an escape for each byte, an entry still fits into a command line."""
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f]")
_MAP_ENTRY = re.compile(r"([^ \t]+)[ \t]*(.*)")


def parse_entries(kind: str, content: bytes) -> list[str]:
    """Return the entries that HAProxy reads from a ``map`` or an ``acl`` file.

    As observed, ``#`` starts a comment only in the first column, and a pattern of an
    ACL keeps its trailing spaces.
    """
    if FILE_BYTES_MAX.is_below(len(content)):
        raise ReloadRequiredError("size", f"the file exceeds {FILE_BYTES_MAX:,} bytes")
    entries: list[str] = []
    for number, line in enumerate(content.split(b"\n"), 1):
        if len(line) > ENTRY_BYTES_MAX:
            raise _unusable(number, f"exceeds {ENTRY_BYTES_MAX:,} bytes")
        if line.startswith(b"#"):
            continue
        try:
            entry = line.removesuffix(b"\r").lstrip(b" \t").decode()
        except UnicodeDecodeError:
            raise _unusable(number, "is not UTF-8") from None
        if _CONTROL.search(entry):
            raise _unusable(number, "has a control character")
        if kind == "map" and (pair := _MAP_ENTRY.match(entry.rstrip(" \t"))):
            if not pair[2]:  # In a payload, the next line would become the value.
                raise _unusable(number, "has a key without a value")
            entry = f"{pair[1]} {pair[2]}"
        if entry:
            entries.append(entry)
    return entries


def _unusable(line: int, problem: str) -> ReloadRequiredError:
    return ReloadRequiredError("content", f"line {line} {problem}")


async def has_entries(worker: Worker, kind: str, name: str, content: bytes) -> bool:
    """Return whether HAProxy is using exactly the entries of ``content``."""
    entries = await asyncio.to_thread(parse_entries, kind, content)
    return await _show(worker, f"{kind} {escape(name)}") == entries


async def replace_entries(worker: Worker, kind: str, name: str, content: bytes) -> None:
    """Replace all entries of the ``map`` or ``acl`` that HAProxy calls ``name``."""
    entries = await asyncio.to_thread(parse_entries, kind, content)
    version = await _prepare(worker, kind, name)
    prepared = f"{kind} @{version} {escape(name)}"
    try:
        replies = await _add(worker, kind, prepared, entries)
        if await _show(worker, prepared) != entries:
            raise _rejected("an entry could not be added", replies)
    except ReloadRequiredError:
        with contextlib.suppress(ReloadRequiredError):
            await worker.send([f"clear {prepared}"])
        raise
    reply = await worker.send([f"commit {prepared}", f"show {kind}"])
    current = rf"\({re.escape(name)}\) .* curr_ver={version} "
    if not re.search(current, reply):
        raise _rejected("the new version is not in use", reply.partition("# id")[0])
    # HAProxy caches the results of requests before the commit until an entry is added
    # or deleted. A commit that replaces an empty file does neither.
    unused = f"{kind} @{await _prepare(worker, kind, name)} {escape(name)}"
    await _add(worker, kind, unused, entries[:1])
    await worker.send([f"clear {unused}"])


async def _prepare(worker: Worker, kind: str, name: str) -> str:
    """Create an empty version, and return its number."""
    reply = await worker.send([f"prepare {kind} {escape(name)}"])
    if not (version := re.search(r"New version created: (\d+)", reply)):
        raise _rejected("a new version could not be created", reply)
    return version[1]


async def _add(worker: Worker, kind: str, prepared: str, entries: list[str]) -> str:
    if kind == "acl":  # This command accepts no payload.
        return await worker.send(f"add {prepared} {escape(e)}" for e in entries)
    batches = _batches(entries)
    return "".join([await worker.send_payload(f"add {prepared}", b) for b in batches])


def _batches(entries: list[str]) -> Iterator[list[str]]:
    batch: list[str] = []
    size = 0
    for entry in entries:
        batch.append(entry)
        size += len(entry.encode()) + 1
        if size >= LINE_BYTES_MAX:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


async def _show(worker: Worker, what: str) -> list[str]:
    return await asyncio.to_thread(_shown, await worker.send([f"show {what}"]))


def _shown(text: str) -> list[str]:
    """Parse lines that begin with an entry's address. Any other is an error message."""
    lines = filter(None, text.split("\n"))
    return [line.partition(" ")[2] if line.startswith("0x") else "" for line in lines]


def _rejected(problem: str, reply: str) -> ReloadRequiredError:
    text = " ".join(reply.strip()[:500].split())
    return ReloadRequiredError("rejected", f"{problem}; HAProxy replied: {text}")
