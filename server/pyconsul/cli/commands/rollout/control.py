"""The ``pyconsul rollout`` commands that change a rollout."""

from __future__ import annotations

import getpass
import shlex
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import command, require_arguments, wants_json
from pyconsul.cli.commands.rollout.status import (
    read_changes,
    read_overview,
    run_with_client,
    show_changes,
    warn,
)
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul_client.client import Client
from pyconsul_client.commandline import BOOL, FILE, KEY, Flag, Flags, WrongUsageError
from pyconsul_replicate.sync.rollouts import (
    IncompleteRevertError,
    apply_revert,
    transactions,
    undone_states,
)
from pyconsul_support.system.terminal import printable
from pyconsul_toolkit.rollout.shared.control import (
    Control,
    PauseDeniedError,
    check_version,
)
from pyconsul_toolkit.rollout.shared.keys import ClientBackend
from pyconsul_toolkit.rollout.shared.ledger import Shared
from pyconsul_toolkit.rollout.shared.next_step import command_line
from pyconsul_toolkit.rollout.shared.overview import Overview, UnchangedError
from pyconsul_toolkit.rollout.shared.releases import Release
from pyconsul_toolkit.rollout.shared.revert import (
    OutageRevertError,
    Restore,
    Revert,
    RevertError,
    plan_revert,
    revert_command,
)

_COMMANDS_SHOWN = 20
"""Repeating a rejected revert shows the commands for the next keys."""

_VERSION = Flag(
    "version",
    "Change nothing unless the rollout still has this version, as in the last line "
    "of 'rollout status'.",
)


@command(
    "Usage: pyconsul rollout pause [options] PREFIX\n\n"
    "  Stops hosts from starting to apply changes, including later ones. Hosts that\n"
    "  are applying a change finish it.",
    operand=KEY,
    server=True,
)
def _rollout_pause(flags: Flags) -> int:
    return _change(flags, _read(flags), Overview.paused, "Paused")


@command(
    "Usage: pyconsul rollout resume [options] PREFIX\n\n"
    "  Continues a paused rollout. If it is not paused, the hosts try a failed or\n"
    "  aborted version again. If the rollout was both paused and failed, only -retry\n"
    "  does that, so that repeating the command is harmless.",
    Flag("retry", "End any pause, and also try a failed version again.", BOOL),
    _VERSION,
    operand=KEY,
    server=True,
)
def _rollout_resume(flags: Flags) -> int:
    overview = _read(flags)
    _check(flags, overview.label)
    if flags.switch("retry"):
        return _change(flags, overview, Overview.retried, "Resumed")
    _change(flags, overview, Overview.resumed, "Resumed")
    if overview.halt and overview.retry_command != "resume":
        retry = command_line(overview.retry_command, overview.prefix, overview.label)
        line(f"{overview.explanation} To try it again: {retry}")
    return 0


@command(
    "Usage: pyconsul rollout abort [options] PREFIX\n\n"
    "  Marks the version as failed. Hosts that are applying it roll back, and the\n"
    "  other hosts keep what they have. Later changes also wait, until every aborted\n"
    "  key has been written again or reverted.",
    _VERSION,
    operand=KEY,
    server=True,
)
def _rollout_abort(flags: Flags) -> int:
    overview = _read(flags)
    _check(flags, overview.label)
    return _change(flags, overview, Overview.aborted, "Aborted")


@command(
    "Usage: pyconsul rollout promote [options] PREFIX\n\n"
    '  Ends a canary that waits for a person, as it does with promote = "manual".\n'
    "  The remaining steps and their bake time still apply.",
    Flag("force", "Also ignore the fleet-wide probe for this version.", BOOL),
    _VERSION,
    operand=KEY,
    server=True,
)
def _rollout_promote(flags: Flags) -> int:
    overview = _read(flags)
    _check(flags, overview.trial_label)
    # Without -version, the hosts might not have read the intended change yet.
    if flags.text("version") and not (overview.unreleased or overview.halt):
        line(f"Nothing to promote: version {overview.label} is already released")
        return 0
    change = (
        Overview.promoted_without_probe if flags.switch("force") else Overview.promoted
    )
    _change(flags, overview, change, "Promoted")
    line(f"Version {overview.trial_label} continues.")
    return 0


@command(
    "Usage: pyconsul rollout release [options] PREFIX\n\n"
    "  Sends the present keys, secrets and templates to all hosts, without steps,\n"
    "  bake time or probes, and ends a pause or a failure. The command prints what\n"
    "  it releases, and records your user name and your token's accessor ID.\n\n"
    "  The hosts still keep to their limit. A host rolls back only if the version\n"
    "  cannot be applied or its child exits, and that stops no other host.\n\n"
    "      $ pyconsul kv put config/web/mode safe\n"
    "      $ pyconsul rollout release rollouts/web",
    Flag("dry-run", "Print the change without releasing it.", BOOL),
    _VERSION,
    operand=KEY,
    server=True,
    listing=True,
)
def _rollout_release(flags: Flags) -> int:
    overview, as_json = _read(flags), wants_json(flags)
    prefix = overview.prefix
    plan = _control(flags, overview, lambda control, _: control.plan_release())
    if not plan.is_done:
        _check(flags, plan.label)
    changes = [] if plan.is_done else read_changes(flags, prefix, plan.change)
    if not (as_json or plan.is_done):
        line(f"{prefix}: version {plan.label} skips steps, bake time and probes")
        show_changes(AgentClient(flags), changes)
        line("")
    for text in filter(None, (*plan.warnings, overview.warning)):
        warn(text)
    if is_written := not (plan.is_done or flags.switch("dry-run")):
        by = _operator(flags)
        _control(flags, overview, lambda control, _: control.release(plan, by))
    if as_json:
        result = {"VersionLabel": plan.label, "Released": is_written or plan.is_done}
        print_json(result | {"Changes": msgspec.to_builtins(changes)})
    elif plan.is_done:
        line(f"Nothing to release: version {plan.label} is already released")
    elif is_written:
        line(f"Released the rollout {prefix}")
        line(f"To wait for the hosts: {command_line('wait', prefix)}")
    else:
        line(f"To release it: {command_line('release', prefix, plan.label)}")
    return 0


@command(
    "Usage: pyconsul rollout revert [options] PREFIX\n\n"
    "  Restores the keys of the last released version with check-and-set, and\n"
    "  releases them as 'rollout release' does. The values come from KV history, or\n"
    "  from the undo record that 'pyconsul kv sync' has left on this machine.\n\n"
    "  If neither has exactly that version, the command changes nothing and exits\n"
    "  with status 1. It also fails if 'kv sync -watch' or another program writes\n"
    "  the values back within a few seconds, or if such a sync is stalled and could\n"
    "  do so later. Keys get their earlier flags and a new TTL period.",
    Flag("dry-run", "Print the keys without changing them.", BOOL),
    Flag("previous", "Also undo the last released change of keys.", BOOL),
    Flag("to", "Restore this earlier release, which 'rollout status' lists."),
    Flag("undo-file", "The -undo-file of 'kv sync', if it was not the default.", FILE),
    _VERSION,
    operand=KEY,
    server=True,
)
def _rollout_revert(flags: Flags) -> int:
    overview, previous = _read(flags), flags.switch("previous")
    prefix, to = overview.prefix, _release_of(flags, overview)
    if overview.last_command == revert_command(previous=previous, to=to):
        line(f"Nothing to revert: {prefix} has already been reverted")
        return 0
    _check(flags, overview.label)
    if previous and not overview.has_previous:
        raise CommandError(f"The rollout {prefix} has no previous version")
    if not (previous or to or overview.unreleased):
        if overview.state.paused:
            warn(f"The rollout is paused; run '{command_line('resume', prefix)}'.")
        # Someone who reverts after a release must not believe that it was undone.
        raise CommandError(
            f"Nothing to revert: {prefix} has no unreleased change. "
            "To undo the last released change, add -previous."
        )
    revert = _plan_revert(flags, overview, to)
    if revert.others:
        problem = f"Only keys can be reverted, not {', '.join(revert.others)}"
        if not revert.restores:
            raise CommandError(problem)
        warn(f"{problem}.")
    for restore in revert.restores:
        line(f"{restore.verb} {restore.key}")
    if not revert.restores:
        line("Nothing to revert: the keys already have those values")
    if revert.targets and not flags.switch("dry-run"):
        sys.stdout.flush()
        _write_revert(flags, overview, revert)
    return 0


def _release_of(flags: Flags, overview: Overview) -> int:
    known = [*map(str, overview.releases)]
    if "to" in flags.given and flags.switch("previous"):
        raise WrongUsageError("-to and -previous cannot be combined")
    if "to" in flags.given and flags.text("to") not in known:
        raise CommandError(
            f"-to must be an earlier release: {', '.join(known) or 'none'}",
            "Hosts of pyconsul 0.4 and earlier erase that list; -previous still works.",
        )
    return int(flags.text("to") or 0)


def _plan_revert(flags: Flags, overview: Overview, to: int) -> Revert:
    previous, undo_file = flags.switch("previous"), flags.text("undo-file")
    datacenter = flags.text("datacenter")

    async def plan(client: Client) -> Revert:
        recorded = undone_states(client.options, Path(undo_file) if undo_file else None)
        return await plan_revert(
            ClientBackend(client), overview, previous=previous, to=to, recorded=recorded
        )

    try:
        return run_with_client(flags, plan)
    except OutageRevertError as error:
        shown = error.restores[:_COMMANDS_SHOWN]
        commands = [printable(_kv_command(each, datacenter)) for each in shown]
        raise CommandError(
            f"Cannot revert {overview.prefix}: {error}.\n"
            "If ACLs hide those keys from the hosts, use a token that reads the same "
            "keys as theirs.\nIf the keys belong to the hosts, run these commands, and "
            "then repeat the revert:\n  " + "\n  ".join(commands)
        ) from None
    except RevertError as error:
        raise CommandError(
            f"Cannot revert {overview.prefix}: {error}",
            "Write the earlier values yourself, and then run "
            f"'{command_line('release', overview.prefix)}'. "
            "'pyconsul kv history -enable PREFIX' keeps the values of later changes.",
        ) from None


def _kv_command(restore: Restore, default_datacenter: str) -> str:
    """Return the command that makes one write of a revert, without showing a value."""
    if restore.released is None:
        words = ["delete", "-cas", f"-modify-index={restore.index}"]
    else:
        words = ["rollback", f"-at={restore.released.modify_index}"]
    if datacenter := restore.datacenter or default_datacenter:
        words.append(f"-datacenter={datacenter}")
    separator = ["--"] if restore.key.startswith("-") else []
    return shlex.join(["pyconsul", "kv", *words, *separator, restore.key])


def _write_revert(flags: Flags, overview: Overview, revert: Revert) -> None:
    writes, by = [*transactions(revert.restores)], _operator(flags)

    def is_unchanged(error: Exception) -> bool:
        return isinstance(error, IncompleteRevertError) and error.is_unchanged

    async def write(control: Control, client: Client) -> None:
        try:
            await control.revert(
                revert, by, lambda: apply_revert(client.options, writes), is_unchanged
            )
        except PauseDeniedError:
            if len(writes) != 1:  # Hosts could run a part of the revert.
                raise
            await apply_revert(client.options, writes)
            warn(
                f"Without key:write on {overview.prefix}/, the keys get a normal trial."
            )

    _control(flags, overview, write)
    if revert.restores:
        line(f"Reverted the rollout {overview.prefix}")
        warn("If a pipeline writes these keys, correct its source before its next run.")


def _read(flags: Flags) -> Overview:
    prefix = require_arguments(flags, 1, "Missing PREFIX argument")[0].strip("/")
    return read_overview(AgentClient(flags), prefix)


def _check(flags: Flags, label: str) -> None:
    # An unset shell variable must not turn the check off.
    if "version" in flags.given and not flags.text("version"):
        raise WrongUsageError("-version cannot be empty")
    check_version(flags.text("version"), label)


def _control[T](
    flags: Flags, overview: Overview, use: Callable[[Control, Client], Awaitable[T]]
) -> T:
    return run_with_client(
        flags, lambda client: use(Control(ClientBackend(client), overview), client)
    )


def _change(
    flags: Flags, overview: Overview, change: Callable[[Overview], Shared], done: str
) -> int:
    try:
        _control(flags, overview, lambda control, _: control.change(change))
    except UnchangedError as error:
        line(f"The rollout {overview.prefix} {error}")
    else:
        line(f"{done} the rollout {overview.prefix}")
    return 0


def _operator(flags: Flags) -> Release:
    """Return who runs the command. Missing information must not prevent a repair."""
    user, accessor_id = "unknown", ""
    with suppress(KeyError, OSError):
        user = getpass.getuser()
    with suppress(CommandError):  # ACLs can be disabled.
        token = AgentClient(flags).get("/v1/acl/token/self", failing="").record()
        accessor_id = str((token or {}).get("AccessorID", ""))
    return Release(user=f"{user}@{socket.gethostname()}", accessor_id=accessor_id)
