"""``pyconsul snapshot``: save, restore, inspect and decode cluster snapshots."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Generator, Iterator, Sequence
from typing import TYPE_CHECKING, BinaryIO, cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, require_arguments, wants_json
from pyconsul.cli.commands.snapshot_source import SOURCE_FLAGS, SOURCE_HELP, opened
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul.types.errors import format_os_error
from pyconsul_client.commandline import BOOL, FILE, INT, KEY, Flag, Flags
from pyconsul_client.errors import TransportError
from pyconsul_support.platform.links import magic
from pyconsul_support.system.atomic_files import replacing
from pyconsul_support.system.terminal import printable

if TYPE_CHECKING:
    from pyconsul.cli.restored_overrides import Rules
    from pyconsul.state.snapshot_archive import SnapshotMeta
    from pyconsul.state.snapshot_inspect import RecordStats, Summary
    from pyconsul.state.snapshot_report import SnapshotReport

_PATH = "/v1/snapshot"
_CHUNK_SIZE = 1 << 20
_GAP = 6
_LISTED_TOKENS = 10
_PARTS = ("version", "dc", "node", "status")


def _reason(error: OSError, path: str) -> str:
    """Format a failure to open a file as Go does: ``open PATH: reason``."""
    return f"open {path}: {(error.strerror or str(error)).lower()}"


# -- save


@command(
    "Usage: pyconsul snapshot save [options] FILE\n\n"
    "  Saves a snapshot of the server state: KV, catalog, sessions, prepared queries\n"
    "  and ACLs. The file contains secrets. With -stale, any server can provide the\n"
    "  snapshot, even without a leader, if it has had one since its start.",
    Flag(
        "append-filename",
        "Comma-separated details of the agent to append to the file name: version, "
        "dc, node or status (leader or follower).",
    ),
    server=True,
    operand=FILE,
)
def _save(flags: Flags) -> int:
    (path,) = require_arguments(flags, 1, "Missing FILE argument")
    client = AgentClient(flags)
    path = _target(_with_suffixes(client, path, flags.text("append-filename")))
    failing = "Error saving snapshot"
    query = {"stale": ""} if flags.switch("stale") else {}
    chunks = client.stream(_PATH, query, failing=failing)
    try:
        with contextlib.ExitStack() as stack:
            try:
                file = stack.enter_context(replacing(path))
            except OSError as error:
                reason = _reason(error, path)
                text = f"Error writing unverified snapshot file: {reason}"
                raise CommandError(text) from None
            for chunk in chunks:
                file.write(chunk)
            index = _verified(file).index
    except TransportError as error:
        raise CommandError(f"{failing}: {error}") from None
    except OSError as error:
        raise CommandError(
            f"Error writing snapshot file: {format_os_error(error)}"
        ) from None
    finally:
        chunks.close()
    line(f"Saved and verified snapshot to index {index}")
    return 0


def _target(path: str) -> str:
    """Return the path to save the snapshot to, with symlinks resolved.

    Raise ``CommandError`` if the path exists and is not a regular file.
    """
    if os.path.islink(path):
        path = magic.resolve(path)
    if os.path.exists(path) and not os.path.isfile(path):
        raise CommandError(f"Error writing snapshot file: {path} is not a regular file")
    return path


def _with_suffixes(client: AgentClient, path: str, wanted: str) -> str:
    """Return ``path`` with the ``-append-filename`` values added before its extension.

    ``wanted`` lists the agent details to add, such as ``version,dc``.
    """
    words = [word for word in wanted.split(",") if word]
    if not words:
        return path
    for word in words:
        if word not in _PARTS:
            raise CommandError(f"Error: unknown value for -append-filename: {word}")
    response = client.get("/v1/agent/self", failing="Error querying agent")
    about = response.record() or {}
    config = cast("dict[str, str]", about.get("Config") or {})
    stats = cast("dict[str, dict[str, str]]", about.get("Stats") or {})
    is_leader = stats.get("consul", {}).get("leader") == "true"
    values = {
        "version": config.get("Version", ""),
        "dc": config.get("Datacenter", ""),
        "node": config.get("NodeName", ""),
        "status": "leader" if is_leader else "follower",
    }
    stem, extension = os.path.splitext(path)
    return "-".join([stem, *(values[word] for word in words)]) + extension


def _verified(file: BinaryIO) -> SnapshotMeta:
    from pyconsul.state.snapshot_archive import ArchiveError, read_archive_file

    file.seek(0)
    try:
        return read_archive_file(file, None)
    except ArchiveError as error:
        raise CommandError(f"Error verifying snapshot file: {error}") from None


# -- restore


@command(
    "Usage: pyconsul snapshot restore [options] FILE\n\n"
    "  Replaces the entire server state with a snapshot. If the file is corrupt, the\n"
    "  state is not changed." + SOURCE_HELP,
    *SOURCE_FLAGS,
    server=True,
    operand=FILE,
)
def _restore(flags: Flags) -> int:
    from pyconsul.cli.restored_overrides import current_rules

    (path,) = require_arguments(flags, 1, "Missing FILE argument")
    client = AgentClient(flags)
    with opened(flags, path) as file:
        tokens, rules = _current_tokens(client), current_rules(client)
        client.send("PUT", _PATH, {}, file, failing="Error restoring snapshot")
        line("Restored snapshot")
        _warn_after_restore(file, tokens, rules)
    return 0


def _current_tokens(client: AgentClient) -> list[Record]:
    """Return the cluster's ACL tokens, or an empty list if they cannot be listed."""
    try:
        return client.get("/v1/acl/tokens", failing="Error listing tokens").records()
    except CommandError:
        return []  # ACLs are disabled, or the restore will report the same error.


def _warn_after_restore(
    file: BinaryIO, tokens: list[Record], rules: Rules | None
) -> None:
    """Warn about the consequences of restoring the snapshot in ``file``.

    The warnings list the data that has no effect in pyconsul, the changed overrides,
    and the deleted ACL tokens. ``tokens`` and ``rules`` are from before the restore,
    after which the command's token might no longer exist.
    """
    from pyconsul.cli.restored_overrides import note_changes, stored_rules
    from pyconsul.types.gomsgpack import MsgpackError

    file.seek(0)
    # The server might be a Consul server that can read more than this command.
    with contextlib.suppress(CommandError, MsgpackError), _unpacked(file) as (_, state):
        _warn_of_losses(_report(state))
        if rules is not None:
            state.seek(0)
            note_changes(rules, stored_rules(_read_chunks(state)))
        if tokens:
            _warn_of_deleted(_missing_from(state, tokens))


def _report(state: BinaryIO) -> SnapshotReport:
    from pyconsul.state.snapshot_report import report_state

    state.seek(0)
    return report_state(_read_chunks(state))


def _warn_of_losses(report: SnapshotReport) -> None:
    lines = [f"Warning: pyconsul cannot restore this: {r}" for r in report.rejections]
    if report.denying:
        lines.append(
            "Warning: pyconsul cannot apply these restrictions, and denies the traffic "
            "that they protect ('pyconsul doctor' names the services):"
        )
        lines += [f"{n:>8}  {what}" for what, n in report.denying.items()]
    if report.without_effect:
        lines.append("Warning: this data is kept, but has no effect in pyconsul:")
        lines += [f"{n:>8}  {what}" for what, n in report.without_effect.items()]
    sys.stderr.write("".join(f"{printable(text, '')}\n" for text in lines))


def _missing_from(state: BinaryIO, tokens: list[Record]) -> list[Record]:
    """Return the ACL tokens in ``tokens`` that the ``state.bin`` file lacks."""
    from pyconsul.state.snapshot_inspect import records

    known: set[object] = set()
    state.seek(0)
    for record in records(_read_chunks(state)):
        if record.name == "ACLToken":
            known |= {record.body.get("AccessorID"), record.body.get("SecretID")}
        elif record.name == "KVS":
            break  # The tokens come before the keys.
    return [
        token
        for token in tokens
        if (token.get("SecretID") or token.get("AccessorID")) not in known
    ]


def _warn_of_deleted(tokens: list[Record]) -> None:
    if not tokens:
        return
    names = [
        printable(f"  {token.get('AccessorID')}  {token.get('Description') or ''}", "")
        for token in tokens[:_LISTED_TOKENS]
    ]
    if len(tokens) > len(names):
        names.append(f"  and {len(tokens) - len(names)} more")
    lines = (
        "Warning: these ACL tokens are not in the snapshot and no longer exist:",
        *names,
        "An agent that uses one of them cannot register services or serve DNS.",
        "To repair it, use a management token of the cluster that the snapshot came",
        'from, and give the agent existing tokens with "pyconsul acl set-agent-token",',
        "or put them in acl.tokens in its configuration and restart it.",
    )
    sys.stderr.write("".join(f"{text}\n" for text in lines))


# -- inspect


@command(
    "Usage: pyconsul snapshot inspect [options] FILE\n\n"
    "  Prints a snapshot's metadata and the count and size of its records. FILE can\n"
    "  also be a state.bin from a server's snapshot directory." + SOURCE_HELP,
    Flag("kvdetails", "Print the space used by each KV prefix.", BOOL),
    Flag(
        "kvdepth", "Number of key path segments to group by, with -kvdetails.", INT, 2
    ),
    Flag("kvfilter", "Include only the keys with this prefix, with -kvdetails.", KEY),
    *SOURCE_FLAGS,
    client=False,
    listing=True,
    operand=FILE,
)
def _inspect(flags: Flags) -> int:
    (path,) = require_arguments(flags, 1, "Missing FILE argument")
    from pyconsul.state.snapshot_inspect import Summary

    summary = Summary(
        details=flags.switch("kvdetails"),
        depth=flags.number("kvdepth"),
        prefix=flags.text("kvfilter"),
    )
    with opened(flags, path) as file:
        if os.path.basename(path) == "state.bin":
            meta = _read_sibling_meta(path)
            report = _add(summary, file)
        else:
            with _unpacked(file) as (meta, state):
                report = _add(summary, state)
    if wants_json(flags, "Error outputting enhanced snapshot data: "):
        return _print_json(meta, summary, report)
    _print_pretty(meta, summary)
    _warn_of_losses(report)
    return 0


@contextlib.contextmanager
def _unpacked(archive: BinaryIO) -> Generator[tuple[SnapshotMeta, BinaryIO]]:
    """Yield an archive's metadata, and its state in a temporary file."""
    import tempfile

    from pyconsul.state.snapshot_archive import ArchiveError, read_archive_file

    with tempfile.TemporaryFile() as temporary:
        state = cast("BinaryIO", temporary)
        try:
            meta = read_archive_file(archive, state)
        except ArchiveError as error:
            raise CommandError(f"Error reading snapshot: {error}") from None
        state.seek(0)
        yield meta, state


def _read_sibling_meta(path: str) -> SnapshotMeta:
    import msgspec

    from pyconsul.state.snapshot_archive import SnapshotMeta

    meta_path = os.path.join(os.path.dirname(path), "meta.json")
    try:
        with open(meta_path, "rb") as file:
            return msgspec.json.decode(file.read(_CHUNK_SIZE), type=SnapshotMeta)
    except OSError as error:
        raise CommandError(
            f"Error reading metadata: {_reason(error, meta_path)}"
        ) from None
    except msgspec.DecodeError as error:
        raise CommandError(f"Error decoding metadata: {error}") from None


def _read_chunks(state: BinaryIO) -> Iterator[bytes]:
    while block := state.read(_CHUNK_SIZE):
        yield block


def _add(summary: Summary, state: BinaryIO) -> SnapshotReport:
    from pyconsul.types.gomsgpack import MsgpackError

    try:
        summary.add_all(_read_chunks(state))
        return _report(state)
    except MsgpackError as error:
        raise CommandError(f"Error extracting snapshot data: {error}") from None


# -- decode


@command(
    "Usage: pyconsul snapshot decode [options] FILE\n\n"
    "  Prints each record of a snapshot as one line of JSON, including secrets. FILE\n"
    "  can also be a state.bin from a server's snapshot directory." + SOURCE_HELP,
    *SOURCE_FLAGS,
    client=False,
    operand=FILE,
)
def _decode(flags: Flags) -> int:
    (path,) = require_arguments(flags, 1, "Missing FILE argument")
    with opened(flags, path) as file:
        if os.path.basename(path) == "state.bin":
            _print_records(file)
        else:
            with _unpacked(file) as (_, state):
                _print_records(state)
    return 0


def _print_records(state: BinaryIO) -> None:
    """Print the snapshot header and each record as one line of JSON."""
    import json

    from pyconsul.state.snapshot_inspect import plain, records
    from pyconsul.types.gomsgpack import MsgpackError

    def one(name: str, data: object) -> None:
        about = {"Type": name, "Data": data}
        line(json.dumps(about, separators=(",", ":"), ensure_ascii=False))

    try:
        for record in records(
            _read_chunks(state), lambda head: one("SnapshotHeader", head)
        ):
            one(record.name, plain(record))
    except MsgpackError as error:
        raise CommandError(f"Error extracting snapshot data: {error}") from None


def _about(meta: SnapshotMeta) -> Record:
    return {
        "ID": meta.id,
        "Size": meta.size,
        "Index": meta.index,
        "Term": meta.term,
        "Version": meta.version,
    }


def _print_pretty(meta: SnapshotMeta, summary: Summary) -> None:
    _columns([(name, str(value)) for name, value in _about(meta).items()])
    line("")
    _print_sizes("Type", summary.types, summary.total)
    if summary.keys:
        line("")
        _print_sizes("Key Name", summary.keys, summary.total_keys)


def _print_sizes(what: str, shares: dict[str, RecordStats], total: int) -> None:
    from pyconsul.state.snapshot_inspect import by_size

    rows = [(what, "Count", "Size"), ("----", "----", "----")]
    rows += [
        (share.name, str(share.count), size_text(share.sum))
        for share in by_size(shares)
    ]
    rows += [("----", "----", "----"), ("Total", "", size_text(total))]
    _columns(rows)


def _columns(rows: Sequence[tuple[str, ...]]) -> None:
    """Print rows indented by one space, with six spaces between columns."""
    widths = [max(map(len, column)) + _GAP for column in zip(*rows, strict=True)]
    for row in rows:
        padded = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        line(" " + "".join(padded).rstrip())


def size_text(size: int) -> str:
    """Format a byte count, for example ``150B``, ``4.9KB`` or ``2.5GB``."""
    for unit, bytes_ in (("GB", 1 << 30), ("MB", 1 << 20), ("KB", 1 << 10)):
        if size >= bytes_:
            return f"{size / bytes_:.1f}{unit}"
    return f"{size}B"


def _print_json(meta: SnapshotMeta, summary: Summary, report: SnapshotReport) -> int:
    from pyconsul.state.snapshot_inspect import by_size

    def listed(shares: dict[str, RecordStats]) -> list[Record] | None:
        return [
            {"Name": share.name, "Sum": share.sum, "Count": share.count}
            for share in by_size(shares)
        ] or None

    value: Record = {
        "Meta": _about(meta),
        "Stats": listed(summary.types),
        "StatsKV": listed(summary.keys),
        "TotalSize": summary.total,
        "TotalSizeKV": summary.total_keys,
    }
    if report.without_effect:
        counts = report.without_effect.items()
        value["WithoutEffect"] = [{"Name": what, "Count": n} for what, n in counts]
    if report.denying:
        counts = report.denying.items()
        value["DeniesTraffic"] = [{"Name": what, "Count": n} for what, n in counts]
    if report.rejections:
        value["Rejections"] = report.rejections
    return print_json(value, 3)
