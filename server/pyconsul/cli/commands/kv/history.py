"""``pyconsul kv history``, ``kv diff`` and ``kv rollback``."""

from __future__ import annotations

import difflib
import sys
import time
from binascii import a2b_base64
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple, cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, optional_argument, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json, table
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.types.errors import is_unknown_method
from pyconsul.types.gotime import time_text
from pyconsul_client.commandline import BOOL, KEY, UINT, Flag, Flags
from pyconsul_support.formats.durations import parse_duration
from pyconsul_support.system.terminal import hint, printable

_ROOT = "/v1/kv-history"
_POINT = "a Raft index, an RFC 3339 time, or a duration such as 10m for ten minutes ago"
_RECURSE = Flag("recurse", "Select all keys under the prefix.", BOOL)
_ACTIONS = ("enable", "disable", "prefixes", "purge")
_BOUNDS = ("max-versions", "max-age", "max-bytes")
_READ_FAILED = "Error reading the KV history"
_PAGE_ITEMS = 1000
_PREVIEW_CHARS = 40


class _Point(NamedTuple):
    """The point for all requests of a command, and its name in the output."""

    at: str
    name: str


def _point(client: AgentClient, key: str, recurse: bool, text: str) -> _Point:
    """Have the servers turn a time or duration into a Raft index."""
    try:
        ago = 0 if text.isdecimal() else abs(parse_duration(text, days=True))
    except ValueError:
        ago = 0
    if not ago and ":" not in text:
        return _Point(text, text)
    now = time.time_ns()
    query = {"at": f"{ago}ns" if ago else text, "now": time_text(now)}
    query |= {"recurse": ""} if recurse else {}
    try:
        response = client.get(
            f"{_ROOT}/point/{key}", query, failing=_READ_FAILED, absent_ok=True
        )
    except CommandError as error:
        if not is_unknown_method(error):
            raise
    else:
        if response.status != 404 and (found := response.record()):
            return _Point(str(found["Index"]), str(found["Time"]) if ago else text)
    if ago:
        text = time_text(now - ago)
        warning = "an older agent needs this host's clock to resolve a duration"
        print(f"Warning: {warning}", file=sys.stderr)
    return _Point(text, text)


def _selection(flags: Flags) -> tuple[str, dict[str, str]]:
    key = optional_argument(flags).removeprefix("/")
    if not key and not flags.switch("recurse"):
        raise CommandError("Error! Missing KEY argument")
    return key, {"recurse": ""} if flags.switch("recurse") else {}


def _pages(client: AgentClient, path: str, query: dict[str, str]) -> Iterator[Record]:
    while True:
        response = client.get(f"{_ROOT}/{path}", query, failing=_READ_FAILED)
        yield from response.records()
        if not response.cursor:
            return
        query = {**query, "after": response.cursor}


def earlier_entries(
    client: AgentClient, key: str, recurse: bool, at: str
) -> list[Record]:
    """Return the entries of a key or prefix at a point of its history."""
    query = {
        "at": _point(client, key, recurse, at).at,
        **({"recurse": ""} if recurse else {}),
    }
    return [*_pages(client, f"entries/{key}", query)]


def _value(version: Record) -> bytes:
    return a2b_base64(str(version.get("Value") or ""))


# -- kv history


@command(
    "Usage: pyconsul kv history [options] [KEY_OR_PREFIX]\n\n"
    "  Lists the writes and deletions of a key or a prefix, newest first. Servers\n"
    "  keep them only under the prefixes that you select with -enable.\n\n"
    "      $ pyconsul kv history -enable config/\n"
    "      $ pyconsul kv history -recurse config/",
    Flag("disable", "Stop the history of the prefix, and delete it.", BOOL),
    Flag("enable", "Start the history of the prefix, or change its bounds.", BOOL),
    Flag("limit", "Number of changes to list. 0 lists all.", UINT, default=50),
    Flag(
        "max-age",
        "With -enable, how long to keep a replaced value. A new history uses 720h.",
        placeholder="duration",
    ),
    Flag(
        "max-bytes",
        "With -enable, the size of the whole history. A new history uses 256 MiB.",
        UINT,
    ),
    Flag(
        "max-versions",
        "With -enable, the earlier values to keep per key. A new history uses 20.",
        UINT,
    ),
    Flag("prefixes", "List the prefixes that have a history.", BOOL),
    Flag("purge", "Delete the earlier values of the key or prefix.", BOOL),
    _RECURSE,
    server=True,
    listing=True,
    operand=KEY,
)
def _history(flags: Flags) -> int:
    actions = [name for name in _ACTIONS if flags.switch(name)]
    if len(actions) > 1:
        raise CommandError(
            f"Error! Cannot specify both -{actions[0]} and -{actions[1]}"
        )
    if actions != ["enable"] and any(name in flags.given for name in _BOUNDS):
        raise CommandError("Error! The -max flags require -enable")
    client = AgentClient(flags)
    if actions == ["prefixes"]:
        return _list_prefixes(client, flags)
    if actions in (["enable"], ["disable"]):
        return _configure(client, flags)
    key, query = _selection(flags)
    if actions:
        failing = f"Error! Did not purge the history of {key}"
        result = client.delete(
            f"{_ROOT}/changes/{key}", query, failing=failing
        ).record()
        line(f"Success! Earlier values purged: {(result or {}).get('Purged')}")
        return 0
    limit = flags.number("limit")
    query["limit"] = str(min(limit + 1, _PAGE_ITEMS) if limit else _PAGE_ITEMS)
    changes = [
        *islice(_pages(client, f"changes/{key}", query), limit + 1 if limit else None)
    ]
    if 0 < limit < len(changes):
        del changes[limit:]
        hint("Older changes exist. Use -limit=0 to list all.")
    if wants_json(flags):
        return print_json(changes)
    if not changes:
        hint(f"The history has no change of {key!r}.")
        return 0
    head = ("Index", "Time", "Accessor", "Operation", "Key", "Value")
    table([head, *map(_change_row, changes)])
    return 0


def _change_row(change: Record) -> tuple[str, ...]:
    text = _value(change)[: _PREVIEW_CHARS * 4].decode(errors="replace")
    if len(text) > _PREVIEW_CHARS:
        text = text[:_PREVIEW_CHARS] + "..."
    if change["Operation"] == "delete-tree":
        text = f"({change['Count']} keys)"
    return (
        str(change["Index"]),
        f"{str(change['Time'])[:19]}Z" if change["Time"] else "-",
        str(change["AccessorID"] or "-"),
        str(change["Operation"]),
        printable(str(change["Key"]), ""),
        printable(text, ""),
    )


def _list_prefixes(client: AgentClient, flags: Flags) -> int:
    prefixes = [*_pages(client, "prefixes", {})]
    if wants_json(flags):
        return print_json(prefixes)
    if not prefixes:
        hint("No prefix has a history. Select one with -enable.")
        return 0
    head = ("Prefix", "MaxVersions", "MaxAge", "MaxBytes", "Bytes", "SinceIndex")
    rows = [[printable(str(p[name]), "") or '""' for name in head] for p in prefixes]
    table([head, *rows])
    return 0


def _configure(client: AgentClient, flags: Flags) -> int:
    if not flags.operands:
        raise CommandError("Error! Missing PREFIX argument", 'Use "" for all keys.')
    prefix = optional_argument(flags).removeprefix("/")
    path, failing = f"{_ROOT}/prefix/{prefix}", f"Error! Did not change {prefix}"
    if flags.switch("disable"):
        client.delete(path, {}, failing=failing)
        line(f"Success! Deleted the history of: {prefix}")
        return 0
    query = {
        name: flags.text(name) if name == "max-age" else str(flags.number(name))
        for name in _BOUNDS
        if name in flags.given
    }
    bounds = client.put(path, query, b"", failing=failing).record() or {}
    line(
        f"Success! Keeping up to {bounds['MaxVersions']} earlier values per key for "
        f"{bounds['MaxAge']} under: {prefix}"
    )
    return 0


# -- kv diff


@command(
    "Usage: pyconsul kv diff [options] -from=POINT KEY_OR_PREFIX\n\n"
    "  Prints how a key or a prefix has changed, as a unified diff.\n\n"
    "      $ pyconsul kv diff -from=1h -recurse config/",
    Flag("from", f"The earlier point: {_POINT}.", placeholder="point"),
    _RECURSE,
    Flag("to", "The later point. The default is the present.", placeholder="point"),
    server=True,
    listing=True,
    operand=KEY,
)
def _diff(flags: Flags) -> int:
    key, query = _selection(flags)
    if "from" not in flags.given:
        raise CommandError("Error! Missing -from", f"Give {_POINT}.")
    client, recurse = AgentClient(flags), flags.switch("recurse")
    for name in ("from", "to"):
        if name in flags.given:
            query[name] = _point(client, key, recurse, flags.text(name)).at
    differences = _pages(client, f"diff/{key}", query)
    if wants_json(flags):
        return print_json([*differences])
    for difference in differences:
        for text in _diff_lines(difference):
            line(printable(text, "\t"))
    return 0


def _diff_lines(difference: Record) -> Iterator[str]:
    key = difference["Key"]
    if difference["Unknown"]:
        yield f"??? {key} (the history no longer has its value)"
        return
    old, new = as_map(difference["Old"]), as_map(difference["New"])
    for mark, version in (("---", old), ("+++", new)):
        label = f"index {version['Index']}" if version else "absent"
        yield f"{mark} {key} ({label})"
    if old and new and old["Flags"] != new["Flags"]:
        yield f"Flags changed from {old['Flags']} to {new['Flags']}"
    if old and new and old.get("TTL") != new.get("TTL"):
        yield f"TTL changed from {old.get('TTL', 'none')} to {new.get('TTL', 'none')}"
    try:
        texts = [_value(v).decode().split("\n") if v else [] for v in (old, new)]
    except UnicodeDecodeError:
        if _value(old) != _value(new):
            yield "Binary values differ"
        return
    yield from islice(difflib.unified_diff(texts[0], texts[1], lineterm=""), 2, None)


# -- kv rollback


@command(
    "Usage: pyconsul kv rollback [options] -at=POINT KEY_OR_PREFIX\n\n"
    "  Restores the values of an earlier point, and deletes the keys that did not\n"
    "  exist then. To preview the changes in reverse, use 'kv diff -from=POINT'.\n\n"
    "      $ pyconsul kv rollback -at=10m -recurse config/",
    Flag("at", f"The point to restore: {_POINT}.", placeholder="point"),
    Flag("force", "Also change the keys that a session holds or held.", BOOL),
    _RECURSE,
    Flag(
        "skip-unknown",
        "Leave a key unchanged if the history no longer has its value, instead of "
        "changing nothing.",
        BOOL,
    ),
    server=True,
    listing=True,
    operand=KEY,
)
def _rollback(flags: Flags) -> int:
    key, query = _selection(flags)
    if "at" not in flags.given:
        raise CommandError("Error! Missing -at", f"Give {_POINT}.")
    client, failing = AgentClient(flags), f"Error rolling back {key}"
    point = _point(client, key, flags.switch("recurse"), flags.text("at"))
    query["at"] = point.at
    query |= {name: "" for name in ("skip-unknown", "force") if flags.switch(name)}
    try:
        result = client.put(
            f"{_ROOT}/rollback/{key}", query, b"", failing=failing
        ).record()
    except CommandError as error:
        if 400 <= (error.status or 0) < 500 or error.is_connection_refused:
            raise
        raise CommandError(
            f"{error}\nSome keys may have changed. To complete the rollback, repeat it "
            f"with -at={query['at']}"
        ) from None
    numbers = dict(result or {})
    named = cast("list[str]", numbers.pop("LockedKeys", None) or [])
    if locked := numbers.get("Locked"):
        names = printable(", ".join(named) or key, "") + ", ..." * (
            locked != len(named)
        )
        text = (
            f"a session holds or held these keys, so only -force changes them: {names}"
        )
        if not flags.switch("recurse"):
            raise CommandError(f"{failing}: {text}")
        print(f"Warning: {text}", file=sys.stderr)
    if wants_json(flags):
        return print_json(result)
    counts = ", ".join(f"{n} {what.lower()}" for what, n in numbers.items())
    line(f"Success! Rolled back {key} to {point.name}: {counts}")
    return 0
