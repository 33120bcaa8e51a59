"""``pyconsul migrate status``: show a live migration's progress and its next step."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import BinaryIO, cast

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import command, require_arguments, wants_json
from pyconsul.cli.commands.migrate.comparison import (
    Comparison,
    Difference,
    ServerData,
    compare,
    hash_records,
)
from pyconsul.cli.commands.migrate.datacenter import (
    CONSUL,
    LEADER,
    PYCONSUL,
    Agent,
    Datacenter,
    dotted,
    read_datacenter,
)
from pyconsul.cli.commands.migrate.finding import listed, one_line
from pyconsul.cli.commands.migrate.hand_back import OLDEST_HAND_BACK
from pyconsul.cli.commands.migrate.losses import MANUAL_IPS, state_losses
from pyconsul.cli.commands.migrate.members import check_untested
from pyconsul.cli.commands.migrate.next_step import (
    Evidence,
    Step,
    next_step,
    with_hand_back,
)
from pyconsul.cli.commands.migrate.registrations import check_for_consul
from pyconsul.cli.commands.migrate.restart import check_running_agent
from pyconsul.cli.commands.migrate.rollback import Rollback, rollback_limits
from pyconsul.cli.commands.migrate.usage import Usage, read_usage
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import STATES, line, print_json, table
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.state.features import restored
from pyconsul.state.snapshot_archive import ArchiveError, read_archive_file
from pyconsul.types.errors import ConsulError
from pyconsul.types.gomsgpack import MsgpackError
from pyconsul_client.commandline import BOOL, Flag, Flags

_CHUNK_BYTES = 1 << 20
_SHOWN = 20


@dataclass(frozen=True, slots=True)
class _Report:
    datacenter: Datacenter
    evidence: Evidence
    step: Step
    ignored: list[str]
    """The findings that ``-ignore`` has overridden."""


@command(
    "Usage: pyconsul migrate status [options]\n\n"
    "  Shows what each agent of the datacenter runs, compares the data of all\n"
    "  servers, and names the next safe step of a live migration. It changes\n"
    "  nothing, and needs a management token. Send it to a pyconsul agent as soon as\n"
    "  there is one.\n\n"
    "  The exit status is 0 if the next step is safe or none is left, 2 if you must\n"
    "  wait, 3 if the migration must stop, and 1 if the command could not run.",
    Flag("rollback", "Name the next step of a rollback to Consul instead.", BOOL),
    Flag(
        "ignore",
        "Continue despite the finding with this name, which the report shows. This "
        "flag can be repeated.",
        multiple=True,
    ),
    listing=True,
)
def _status(flags: Flags) -> int:
    require_arguments(flags, 0)
    as_json, client = wants_json(flags), AgentClient(flags)
    datacenter = read_datacenter(client)
    target = CONSUL if flags.switch("rollback") else PYCONSUL
    restart = [*check_running_agent(datacenter.about, datacenter.members, target)]
    if target == CONSUL:
        restart += check_for_consul(datacenter)
    can_sign = target == CONSUL or _can_sign(client, datacenter)
    evidence = _gather(client, datacenter)._replace(restart=restart, can_sign=can_sign)
    accepted = {*flags.many("ignore")}
    if MANUAL_IPS in accepted and not isinstance(evidence.comparison, str):
        accepted |= {d.finding for d in evidence.comparison.differences if d.is_manual}
    step, ignored = next_step(datacenter, evidence, target, accepted)
    if target == CONSUL and step.action == "add-server":
        step = _offer_hand_back(client, datacenter, evidence, step, accepted)
    report = _Report(datacenter, evidence, step, ignored)
    if as_json:
        print_json(_as_json(report))
    else:
        _print_report(report)
    return step.severity.value


@contextmanager
def _snapshot(
    client: AgentClient, path: str, query: dict[str, str], failing: str
) -> Generator[tuple[int, Callable[[], Iterator[bytes]]]]:
    """Download a snapshot; yield its index and a function that reads its state."""
    with tempfile.TemporaryFile() as archive, tempfile.TemporaryFile() as state:

        def read() -> Iterator[bytes]:
            state.seek(0)
            return iter(partial(state.read, _CHUNK_BYTES), b"")

        with closing(client.stream(path, query, failing=failing)) as chunks:
            archive.writelines(chunks)
        archive.seek(0)
        try:
            meta = read_archive_file(cast(BinaryIO, archive), cast(BinaryIO, state))
            yield meta.index, read
        except (ArchiveError, MsgpackError) as error:
            raise CommandError(f"{failing}: {error}") from None


def _gather(client: AgentClient, datacenter: Datacenter) -> Evidence:
    """Read the servers' data."""
    usage: Usage | None = None

    def read(server: Agent) -> ServerData:
        nonlocal usage
        query, failing = {"address": server.raft_address}, f"cannot read {server.name}"
        with _snapshot(client, "/v1/snapshot/server", query, failing) as (index, state):
            usage = usage or read_usage(state())
            return hash_records(index, state())

    comparison = _compare(datacenter, read)
    if datacenter.peer(CONSUL):
        return Evidence(comparison, usage, None)
    failing = "Error reading the cluster's data"
    with _snapshot(client, "/v1/snapshot", {"stale": ""}, failing) as (_, state):
        usage = usage or read_usage(state())
        return Evidence(comparison, usage, rollback_limits(state, datacenter.name))


def _can_sign(client: AgentClient, datacenter: Datacenter) -> bool | None:
    """Ask a pyconsul leader whether it can issue mesh certificates."""
    leader = next((one for one in datacenter.peers if one.role == LEADER), None)
    if leader is None or leader.program == CONSUL:  # Consul does not report that.
        return True
    with suppress(CommandError):
        reports = client.get("/v1/operator/diagnostics", failing="").record() or {}
        if report := as_map(reports.get(leader.name)):
            return not report.get("CannotSign")
    return None


def _offer_hand_back(
    client: AgentClient,
    datacenter: Datacenter,
    evidence: Evidence,
    step: Step,
    ignored: set[str],
) -> Step:
    """Put the hand-back before ``step``, if it would accept the cluster's data."""
    if evidence.rollback is not None:
        version = max(OLDEST_HAND_BACK, evidence.rollback.version)
    else:
        major, minor = cast(Agent, datacenter.peer(CONSUL)).version[:2]
        if (version := (major, minor)) < OLDEST_HAND_BACK:
            return step
    failing = "cannot read the data"
    try:
        with (
            _snapshot(client, "/v1/snapshot", {"stale": ""}, failing) as (_, state),
            restored(state()) as store,
        ):
            obstacle = next(state_losses(store, datacenter.name, version, ignored), "")
    except (CommandError, ConsulError) as error:
        obstacle = str(error)
    if obstacle:
        message = f"{step.message} A hand-back is not offered: {obstacle}."
        return step._replace(message=message)
    return with_hand_back(step, datacenter, version, MANUAL_IPS in ignored)


def _compare(
    datacenter: Datacenter, read: Callable[[Agent], ServerData]
) -> Comparison | str:
    """Compare all Raft peers, or return the reason why that is not possible."""
    ours = datacenter.peer(PYCONSUL)
    if ours is None:
        return "no Raft peer runs pyconsul"
    if len(datacenter.peers) < 2:
        return "there is only one Raft peer"
    if datacenter.problems:
        return "the servers are not stable"
    if any(
        a.name == datacenter.queried and a.program == CONSUL for a in datacenter.agents
    ):
        return f"run this command on a pyconsul agent, such as {ours.name}"
    try:
        return compare(*(partial(read, server) for server in datacenter.peers))
    except CommandError as error:
        if "wait until the configuration entry" in str(error):
            return "after a server is added, Consul needs one write to take a snapshot"
        return str(error)


def _rollback(report: _Report) -> tuple[tuple[int, ...], str]:
    """Return the oldest Consul version for a rollback, and a description."""
    rollback, usage = report.evidence.rollback, report.evidence.usage
    if rollback is None:
        server = cast(Agent, report.datacenter.peer(CONSUL))
        version = server.version
        text = f"Possible to Consul {dotted(version)}, which {server.name} still runs."
    else:
        version, text = rollback.version, _limits_text(rollback)
    if usage and usage.areas:
        text += f" Consul would not join the network areas with {listed(usage.areas)}."
    return version[:2], text


def _limits_text(rollback: Rollback) -> str:
    text = f"Possible to Consul {dotted(rollback.version)} or later."
    if rollback.needed_by:
        text += f" Older versions cannot keep {listed(rollback.needed_by)}."
    if rollback.remedy:
        text += f" {rollback.remedy}."
    if rollback.losses:
        text += (
            f" Consul would lose {' and '.join(rollback.losses)}. A Consul server can "
            "join only after you remove that data."
        )
    if count := len(rollback.unacceptable):
        text += f" Records that Consul cannot use: {count}; -rollback names them."
    if rollback.loses_virtual_ips:
        text += " Consul might not keep the virtual IPs that pyconsul has assigned."
    return text


def _joined(servers: Iterable[Agent]) -> str:
    *names, last = (server.name for server in servers)
    return f"{', '.join(names)} and {last}" if names else last


def _difference_text(difference: Difference, servers: list[Agent]) -> str:
    parts: list[str] = []
    if difference.missing_on:
        lacking = _joined(servers[at] for at in difference.missing_on)
        parts.append(f"is missing on {lacking}")
    if difference.differs_on:
        parts.append(f"differs in {', '.join(difference.fields)}")
        if len(servers) > 2:
            parts[-1] += f" on {_joined(servers[at] for at in difference.differs_on)}"
    return f"{difference.kind} {difference.name}".rstrip() + f" {' and '.join(parts)}"


def _open_findings(report: _Report) -> list[str]:
    """Return the names that ``-ignore`` needs to get past the reported step."""
    comparison, ignored = report.evidence.comparison, {*report.ignored}
    differences = () if isinstance(comparison, str) else comparison.differences
    names = [d.finding for d in differences if d.finding not in ignored]
    finding = report.step.finding
    return names if finding in names else [finding] if finding else []


def _notes(report: _Report) -> list[str]:
    consul = {s.name: s.tags for s in report.datacenter.servers if s.program == CONSUL}
    notes = [finding.message for finding in check_untested(consul)]
    unknown = "To see whether the leader can sign, run this command on the leader"
    return [*notes, unknown] if report.evidence.can_sign is None else notes


def _print_report(report: _Report) -> None:
    datacenter, comparison = report.datacenter, report.evidence.comparison
    rows = [
        (agent.name, agent.role, agent.status, agent.program, dotted(agent.version))
        for agent in datacenter.agents
    ]
    table([("Node", "Role", "Status", "Program", "Version"), *rows], {2: STATES})
    if isinstance(comparison, str):
        lines = [f"Data: Not compared: {comparison}."]
    else:
        servers, ignored = datacenter.peers, {*report.ignored}
        differences = sorted(comparison.differences, key=lambda d: d.finding in ignored)
        lines = [
            f"Data: {_joined(servers)} have {comparison.equal} equal and "
            f"{len(differences)} different records. {comparison.changing} changed "
            "during the comparison.",
            *(f"  {_difference_text(d, servers)}" for d in differences[:_SHOWN]),
        ]
        if len(differences) > _SHOWN:
            lines.append("  Use -format=json to list all differences.")
    lines += [f"Restart: {finding.message}" for finding in report.evidence.restart]
    lines += [f"Note: {note}" for note in _notes(report)]
    if report.ignored:
        lines.append(f"Ignored: {listed(report.ignored, _SHOWN)}")
    lines += [f"Rollback: {_rollback(report)[1]}", f"Next step: {report.step.message}"]
    if names := _open_findings(report)[:_SHOWN]:
        flags = " ".join(f"-ignore={name}" for name in names)
        lines.append(f"To accept the risk instead, add: {flags}")
    for text in ("", *lines):
        line(one_line(text))


def _as_json(report: _Report) -> dict[str, object]:
    datacenter, comparison = report.datacenter, report.evidence.comparison
    if isinstance(comparison, str):
        data: dict[str, object] = {"Compared": False, "Reason": comparison}
    else:
        servers = datacenter.peers
        data = {
            "Compared": True,
            "Servers": [server.name for server in servers],
            "Equal": comparison.equal,
            "Changing": comparison.changing,
            "Differences": [
                _difference_text(d, servers) for d in comparison.differences
            ],
        }
    step, (version, message) = report.step, _rollback(report)
    return {
        "Datacenter": datacenter.name,
        "Agents": [
            {
                "Node": agent.name,
                "Role": agent.role,
                "Status": agent.status,
                "Program": agent.program,
                "Version": dotted(agent.version),
            }
            for agent in datacenter.agents
        ],
        "Data": data,
        "Restart": [finding.message for finding in report.evidence.restart],
        "Notes": _notes(report),
        "Ignored": report.ignored,
        "Rollback": {"Version": dotted(version), "Message": message},
        "NextStep": {
            "Action": step.action,
            "Node": step.node,
            "Message": step.message,
            "Findings": _open_findings(report),
        },
    }
