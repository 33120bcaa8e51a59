"""``pyconsul rollout``: show and control the rollouts of the tools."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable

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
from pyconsul_client.commandline import BOOL, KEY, Flag, Flags
from pyconsul_client.records import KVPair
from pyconsul_support.system.terminal import printable
from pyconsul_toolkit.rollout.ledger import Shared, shared_keys
from pyconsul_toolkit.rollout.overview import Overview
from pyconsul_toolkit.rollout.records import prefixes_of

HALTED = 2
"""The exit status of ``rollout status`` for a failed or aborted rollout."""
POLL_S = 0.5
SETTLE_S = 3.0
"""Seconds for which ``-watch`` waits for a change that the hosts are still reading."""
BAR_WIDTH = 30
_COLOURS = {
    **dict.fromkeys(("current", "complete"), GREEN),
    **dict.fromkeys(("applying", "canary", "running", "paused", "held"), YELLOW),
    **dict.fromkeys(("failed", "aborted"), RED),
}
_FAILING = "Error reading the rollout"


@command(
    "Usage: pyconsul rollout status [options] [PREFIX]\n\n"
    "  Prints which host has which version. PREFIX is the lock of the tools' rollout\n"
    "  block; without it, the command lists all rollouts that have hosts. It exits\n"
    "  with status 2 if the rollout at PREFIX has failed or was aborted.\n\n"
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
    if as_json:
        print_json(_as_json(overview))
    else:
        _show(overview)
    return HALTED if overview.halt else 0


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


def _control(flags: Flags, change: Callable[[Overview], Shared], done: str) -> int:
    prefix = require_arguments(flags, 1, "Missing PREFIX argument")[0].strip("/")
    client = AgentClient(flags)
    overview = _read(client, prefix)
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
        (row.prefix, row.phase, str(row.version), f"{row.current} of {len(row.hosts)}")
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
        has_ended = overview.phase not in ("running", "paused") and not overview.is_busy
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
    hosts = overview.hosts
    width, height = screen or (sys.maxsize, sys.maxsize)
    heading = [overview.progress, overview.explanation]
    if sys.stdout.isatty():
        filled = BAR_WIDTH * overview.current // max(len(hosts), 1)
        heading[0] = f"[{'#' * filled:.<{BAR_WIDTH}}] {heading[0]}"
    colour = _COLOURS[overview.phase] if use_colour() else ""
    heading = [printable(text)[: width - 1] for text in heading if text]
    for text in heading:
        sys.stdout.buffer.write(colourize(text, colour).encode() + b"\n")
    rows = [("Host", "Status", "Version", "Next")]
    rows += [
        (
            printable(host.host)[: max(width - 40, 10)],
            host.status,
            "-" if host.version is None else str(host.version),
            "" if host.next_version is None else str(host.next_version),
        )
        for host in hosts[: max(height - 5, 1)]
    ]
    table(rows, {1: _COLOURS})
    return len(heading) + len(rows)


def _as_json(overview: Overview) -> dict[str, object]:
    return {
        "Prefix": overview.prefix,
        "Status": overview.phase,
        "Paused": overview.state.paused,
        "Version": overview.version,
        "FailedHost": overview.state.failed_host,
        "Reason": overview.state.reason,
        "Hosts": msgspec.to_builtins(overview.hosts),
    }
