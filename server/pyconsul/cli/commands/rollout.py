"""``pyconsul rollout``: show and control the rollouts of the tools."""

from __future__ import annotations

import asyncio
import shutil
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import command, optional_argument, require_arguments, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import (
    GREEN,
    RED,
    YELLOW,
    colourize,
    line,
    print_json,
    table,
    use_colour,
)
from pyconsul_client.client import Client
from pyconsul_client.commandline import (
    BOOL,
    DURATION,
    FILE,
    KEY,
    Flag,
    Flags,
    WrongUsageError,
)
from pyconsul_client.errors import ApiError
from pyconsul_client.options import from_flags
from pyconsul_client.records import KVPair
from pyconsul_replicate.sync.cli import WAIT_TIMEOUT_S
from pyconsul_replicate.sync.rollouts import (
    IncompleteRevertError,
    apply_revert,
    report,
    transactions,
    undone_states,
)
from pyconsul_support.system.terminal import printable
from pyconsul_toolkit.rollout.changed_keys import ChangedKey, changed_keys
from pyconsul_toolkit.rollout.keys import ClientKeys
from pyconsul_toolkit.rollout.ledger import Shared, shared_keys
from pyconsul_toolkit.rollout.overview import Overview
from pyconsul_toolkit.rollout.records import prefixes_of
from pyconsul_toolkit.rollout.revert import Restore, Revert, RevertError, plan_revert
from pyconsul_toolkit.rollout.waiting import Result, wait_for_change

T = TypeVar("T")

POLL_S = 0.5
SETTLE_S = 3.0
"""Seconds for which ``-watch`` waits for a change that the hosts are still reading."""
BAR_WIDTH = 30
KEYS_SHOWN = 20
_COLOURS = {
    **dict.fromkeys(("current", "complete"), GREEN),
    **dict.fromkeys(("applying", "canary", "running", "paused", "held"), YELLOW),
    **dict.fromkeys(("failed", "aborted"), RED),
}
_FAILING = "Error reading the rollout"


@command(
    "Usage: pyconsul rollout status [options] [PREFIX]\n\n"
    "  Prints which host has which version, and which keys have changed. PREFIX is\n"
    "  the lock of the tools' rollout block; without it, the command lists all\n"
    "  rollouts that have hosts. It exits with status 2 if the rollout at PREFIX has\n"
    "  failed or was aborted. In a pipeline, use 'pyconsul rollout wait'.\n\n"
    "  Processes with the same host name share one line, which shows the least\n"
    "  advanced of them.\n\n"
    "      $ pyconsul rollout status -watch rollouts/web",
    Flag("watch", "Show the progress until the rollout completes or halts.", BOOL),
    operand=KEY,
    server=True,
    listing=True,
)
def _rollout_status(flags: Flags) -> int:
    client, prefix = AgentClient(flags), optional_argument(flags).strip("/")
    as_json = wants_json(flags)
    if not prefix:
        if flags.switch("watch"):
            raise CommandError("-watch needs the PREFIX of a rollout")
        return _list(client, as_json=as_json)
    if flags.switch("watch"):
        overview = _watch(client, prefix, is_quiet=as_json)
    else:
        overview = _read(client, prefix)
    changes: list[ChangedKey] = []
    if overview.change:
        changes = _run(
            flags, lambda c: changed_keys(ClientKeys(c), overview, _is_denial)
        )
    if as_json:
        print_json(_as_json(overview) | {"Changes": msgspec.to_builtins(changes)})
    else:
        _show(overview)
        _show_changes(client, changes)
    if overview.warning:
        _warn(overview.warning)
    return Result.HALTED.value if overview.halt else 0


@command(
    "Usage: pyconsul rollout wait [options] PREFIX [KEY...]\n\n"
    "  Waits until every live host that reads the KEYs runs their present values. A\n"
    "  KEY that ends with a slash is a prefix. The default is all keys that the hosts\n"
    "  read. The exit status is 0 for success, 1 for an error, 2 for a halt, 3 for a\n"
    "  timeout, 4 if no host reads the keys, and 5 if they are changed again.\n\n"
    "  Once the wait has begun, an outage of the cluster is retried until the\n"
    "  timeout. A killed host counts until its session expires, and a host with an\n"
    "  older release is expected to read all keys.\n\n"
    "      $ pyconsul kv put config/web/mode fast\n"
    "      $ pyconsul rollout wait rollouts/web config/web/mode",
    Flag(
        "timeout", "Maximum time to wait, or 0 for no limit.", DURATION, WAIT_TIMEOUT_S
    ),
    operand=KEY,
    server=True,
)
def _rollout_wait(flags: Flags) -> int:
    if not flags.operands or not flags.operands[0].strip("/"):
        raise CommandError("Missing PREFIX argument")
    prefix, *paths = flags.operands
    if any(path[:1] in ("", "-") for path in paths):
        raise WrongUsageError("A KEY cannot be empty, and flags must precede PREFIX")
    if flags.seconds("timeout") < 0:
        raise WrongUsageError("-timeout cannot be negative")
    outcome = _run(
        flags,
        lambda client: wait_for_change(
            client,
            [prefix.strip("/")],
            lambda text: print(printable(text), flush=True),
            paths=[path.removeprefix("/") for path in paths],
            timeout_s=flags.seconds("timeout"),
        ),
    )
    return report(outcome)


@command(
    "Usage: pyconsul rollout pause [options] PREFIX\n\n"
    "  Stops hosts from starting to apply changes, including later ones. Hosts that\n"
    "  are applying a change finish it.",
    operand=KEY,
    server=True,
)
def _rollout_pause(flags: Flags) -> int:
    return _control(flags, Overview.paused, "Paused")


@command(
    "Usage: pyconsul rollout resume [options] PREFIX\n\n"
    "  Continues a paused rollout. If it is not paused, the hosts try a failed or\n"
    "  aborted version again.",
    operand=KEY,
    server=True,
)
def _rollout_resume(flags: Flags) -> int:
    return _control(flags, Overview.resumed, "Resumed")


@command(
    "Usage: pyconsul rollout abort [options] PREFIX\n\n"
    "  Marks the version as failed. Hosts that are applying it roll back, and the\n"
    "  other hosts keep what they have. A later change starts a new rollout.",
    operand=KEY,
    server=True,
)
def _rollout_abort(flags: Flags) -> int:
    return _control(flags, Overview.aborted, "Aborted")


@command(
    "Usage: pyconsul rollout promote [options] PREFIX\n\n"
    '  Ends a canary that waits for a person, as it does with promote = "manual".',
    operand=KEY,
    server=True,
)
def _rollout_promote(flags: Flags) -> int:
    return _control(flags, Overview.promoted, "Promoted")


@command(
    "Usage: pyconsul rollout revert [options] PREFIX\n\n"
    "  Restores the keys of the last released version with check-and-set, which ends\n"
    "  a trial or a halt. The values come from KV history, or from the undo record\n"
    "  that 'pyconsul kv sync' has left on this machine.\n\n"
    "  If neither has exactly that version, the command changes nothing and exits\n"
    "  with status 1. Keys get their earlier flags and a new TTL period.",
    Flag("dry-run", "Print the keys without changing them.", BOOL),
    Flag("previous", "Undo the last released change, with a new rollout.", BOOL),
    Flag("undo-file", "The -undo-file of 'kv sync', if it was not the default.", FILE),
    operand=KEY,
    server=True,
)
def _rollout_revert(flags: Flags) -> int:
    overview = _read(AgentClient(flags), _prefix(flags))
    previous = flags.switch("previous")
    if previous and not overview.before_release:
        raise CommandError(f"The rollout {overview.prefix} has no previous version")
    try:
        revert = _run(flags, lambda client: _plan_revert(client, overview, flags))
    except RevertError as error:
        raise CommandError(
            f"Cannot revert {overview.prefix}: {error}",
            "Write the earlier values yourself. 'pyconsul kv history -enable PREFIX' "
            "keeps the values of later changes.",
        ) from None
    if revert.others:
        problem = f"Only keys can be reverted, not {', '.join(revert.others)}"
        if not revert.restores:
            raise CommandError(problem)
        _warn(f"{problem}.")
    if not revert.restores:
        if previous or overview.unreleased:
            line("Nothing to revert: the keys already have those values")
            _warn_of_pause(overview)
            return 0
        # Someone who reverts after a release must not believe that it was undone.
        raise CommandError(
            f"Nothing to revert: {overview.prefix} has no unreleased change. "
            "To undo the last released change, add -previous."
        )
    for restore in revert.restores:
        line(f"{restore.verb} {restore.key}")
    if not flags.switch("dry-run"):
        _write_revert(flags, overview, revert.restores)
    return 0


async def _plan_revert(client: Client, overview: Overview, flags: Flags) -> Revert:
    previous, undo_file = flags.switch("previous"), flags.text("undo-file")
    recorded = undone_states(client.options, Path(undo_file) if undo_file else None)
    return await plan_revert(
        ClientKeys(client), overview, previous=previous, recorded=recorded
    )


def _write_revert(flags: Flags, overview: Overview, restores: list[Restore]) -> None:
    """Write the keys. A pause keeps hosts from a mix of two versions."""
    writes, prefix = [*transactions(restores)], overview.prefix
    pauses = len(writes) > 1 and not overview.state.paused
    if pauses:
        _control(flags, Overview.paused, "Paused")
        sys.stdout.flush()
    try:
        _run(flags, lambda client: apply_revert(client, writes))
    except IncompleteRevertError as error:
        if pauses and error.is_unchanged:
            _control(flags, Overview.unpaused, "Resumed")
        if error.is_unchanged or len(writes) == 1:
            raise
        raise CommandError(
            f"{error}, and the rollout stays paused",
            f"Run the revert again, and then 'pyconsul rollout resume {prefix}'.",
        ) from None
    line(f"Reverted the rollout {prefix}")
    if pauses:
        _control(flags, Overview.unpaused, "Resumed")
    _warn_of_pause(overview)


def _warn_of_pause(overview: Overview) -> None:
    if overview.state.paused:
        _warn(
            f"The rollout is paused; run 'pyconsul rollout resume {overview.prefix}'."
        )


def _prefix(flags: Flags) -> str:
    return require_arguments(flags, 1, "Missing PREFIX argument")[0].strip("/")


def _run(flags: Flags, use: Callable[[Client], Awaitable[T]]) -> T:
    async def run() -> T:
        async with Client(options=from_flags(flags)) as client:
            return await use(client)

    return asyncio.run(run())


def _is_denial(error: Exception) -> bool:
    return isinstance(error, ApiError) and error.status == 403


def _warn(text: str) -> None:
    sys.stdout.flush()
    print(printable(f"Warning: {text}"), file=sys.stderr)


def _control(flags: Flags, change: Callable[[Overview], Shared], done: str) -> int:
    prefix, client = _prefix(flags), AgentClient(flags)
    overview = _read(client, prefix)
    trial = overview.trial
    while True:
        try:
            shared = change(overview)
        except ValueError as error:
            raise CommandError(f"The rollout {prefix} {error}") from None
        body = msgspec.json.encode(shared.operations(prefix))
        try:
            client.put("/v1/txn", {}, body, failing="Error updating the rollout")
        except CommandError as error:
            if "code: 409" not in error.message or "denied" in error.message.lower():
                raise
        else:
            line(f"{done} the rollout {prefix}")
            if shared.state.halt and change is Overview.resumed:
                line(f"{overview.explanation} Resume again to retry it.")
            return 0
        # Hosts write often, and reading all of their records would lose every race.
        pairs = _pairs(client, shared_keys(prefix), {"recurse": ""})
        overview = msgspec.structs.replace(overview, shared=Shared.of(prefix, pairs))
        is_other = trial and overview.trial and overview.trial.id != trial.id
        if is_other and change is Overview.promoted:
            raise CommandError("Another change is now on trial. Nothing was promoted")


def _pairs(client: AgentClient, key: str, query: dict[str, str]) -> list[KVPair]:
    response = client.get(f"/v1/kv/{key}", query, failing=_FAILING, absent_ok=True)
    if response.status == 404:
        return []
    return msgspec.convert(response.records(), list[KVPair])


def _read(client: AgentClient, prefix: str) -> Overview:
    overview = Overview.of(prefix, _pairs(client, f"{prefix}/", {"recurse": ""}))
    if not overview.exists:
        raise CommandError(
            f"No rollout at {prefix}, or the token cannot read its keys",
            "Run 'pyconsul rollout status' to list the rollouts.",
        )
    return overview


def _list(client: AgentClient, *, as_json: bool) -> int:
    sessions = client.get("/v1/session/list", failing=_FAILING).records()
    overviews = [
        Overview.of(prefix, _pairs(client, f"{prefix}/", {"recurse": ""}))
        for prefix in prefixes_of(str(session.get("Name")) for session in sessions)
    ]
    overviews = [overview for overview in overviews if overview.exists]
    if as_json:
        return print_json([_as_json(overview) for overview in overviews])
    if not overviews:
        line("No rollouts have hosts, or the token lacks session:read or key:read.")
        return 0
    rows = [("Rollout", "Status", "Version", "Updated hosts")]
    rows += [
        (row.prefix, row.phase, str(row.version), f"{row.current} of {row.total}")
        for row in overviews
    ]
    table(rows, {1: _COLOURS})
    return 0


def _watch(client: AgentClient, prefix: str, *, is_quiet: bool) -> Overview:
    """Show the progress until the rollout has ended; return its last overview."""
    is_live = sys.stdout.isatty() and not is_quiet
    settled_at = time.monotonic() + SETTLE_S
    first = overview = _read(client, prefix)
    shown, height, has_begun = "", 0, False
    while True:
        # The halt of an earlier change lasts until a host tries the next one.
        is_pending = overview.is_busy or any(
            host.status == "waiting" and host.next_sources for host in overview.hosts
        )
        has_ended = overview.phase not in ("running", "paused") and not is_pending
        has_begun |= not has_ended or overview.state.number != first.state.number
        if is_live:
            # Move the cursor back over the previous frame, and erase it.
            sys.stdout.buffer.write(b"\x1b[%dF\x1b[J" % height if height else b"")
        if has_ended and (has_begun or time.monotonic() >= settled_at):
            return overview
        if is_live:
            height = _show(overview, shutil.get_terminal_size())
        elif (
            not (is_quiet or has_ended or overview.halt) and overview.progress != shown
        ):
            line(shown := overview.progress)
        sys.stdout.flush()
        time.sleep(POLL_S)
        overview = _read(client, prefix)


def _show(overview: Overview, screen: tuple[int, int] | None = None) -> int:
    """Print the overview, cut to fit ``screen``; return the number of lines."""
    hosts = overview.listed
    width, height = screen or (sys.maxsize, sys.maxsize)
    heading = [overview.progress, overview.explanation, overview.stage]
    if sys.stdout.isatty():
        filled = BAR_WIDTH * overview.current // max(len(hosts), 1)
        heading[0] = f"[{'#' * filled:.<{BAR_WIDTH}}] {heading[0]}"
    colour = _COLOURS[overview.phase] if use_colour() else ""
    heading = [printable(text)[: width - 1] for text in heading if text]
    for text in heading:
        sys.stdout.buffer.write(colourize(text, colour).encode() + b"\n")
    rows = [["Host", "Status", "Version", "Next", "Detail"]]
    shown = hosts[: max(height - len(heading) - 3, 1)]
    for host, detail in ((each.record, each.detail) for each in shown):
        rows.append(
            [
                printable(host.host)[: max(width - 40, 10)],
                host.status,
                "-" if host.version is None else str(host.version),
                "" if host.next_version is None else str(host.next_version),
                printable(detail),
            ]
        )
    # A line that wraps would leave a part of a live frame on the screen.
    used = sum(max(len(row[column]) for row in rows) + 2 for column in range(4))
    left = max(width - used - 1, 0) if any(row[4] for row in rows[1:]) else 0
    table(([*row[:4], row[4][:left]] for row in rows), {1: _COLOURS})
    return len(heading) + len(rows)


def _show_changes(client: AgentClient, changes: Sequence[ChangedKey]) -> None:
    if not changes:
        return
    shown = changes[:KEYS_SHOWN]
    tokens = {id: _token(client, id) for id in {each.accessor_id for each in shown}}
    rows = [("Changed key", "Operation", "Time", "Token")]
    rows += [
        (
            printable(each.key),
            each.operation,
            f"{each.time[:19]}Z" if each.time else "-",
            tokens[each.accessor_id],
        )
        for each in shown
    ]
    line("")
    table(rows)
    if more := len(changes) - len(shown):
        line(f"{more} more; -format=json lists all keys")


def _token(client: AgentClient, accessor: str) -> str:
    """Return a token's accessor ID, with its description if the caller can read it."""
    if not accessor:
        return "-"
    try:
        token = client.get(f"/v1/acl/token/{accessor}", failing=_FAILING).record()
    except CommandError:
        return accessor
    description = (token or {}).get("Description")
    return printable(f"{accessor} ({description})") if description else accessor


def _as_json(overview: Overview) -> dict[str, object]:
    cause, trial = overview.cause, overview.trial
    return {
        "Prefix": overview.prefix,
        "Status": overview.phase,
        "Paused": overview.state.paused,
        "Version": overview.version,
        "FailedHost": cause.host if cause else "",
        "Reason": cause.reason if cause else "",
        "Awaits": trial.awaits if trial else "",
        "Hosts": msgspec.to_builtins([each.record for each in overview.listed]),
    }
