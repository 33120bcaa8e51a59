"""``pyconsul migrate check``: check a Consul deployment and print the findings."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, BinaryIO, cast

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import command, wants_json
from pyconsul.cli.commands.migrate.finding import Finding, Severity, listed, one_line
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul.config.flags import AGENT_FLAGS, ParsedFlags, settings
from pyconsul.types.errors import ConsulError
from pyconsul_client.commandline import BOOL, FILE, Flag, Flags
from pyconsul_client.errors import ClientError

if TYPE_CHECKING:
    from pyconsul.cli.commands.migrate.mesh_ca import MeshCA
    from pyconsul.config.model import AgentConfig

_CONFIG_FLAGS = [AGENT_FLAGS[f"config-{name}"] for name in ("dir", "file", "format")]
_VERDICTS = {
    Severity.NOTE: "Nothing that was checked would be lost.",
    Severity.WARNING: "You can migrate, but review the warnings first.",
    Severity.BLOCKER: "Fix the blockers before you migrate.",
}
_INCOMPLETE = "The check is incomplete. Review the findings before you migrate."


@command(
    "Usage: pyconsul migrate check [options]\n\n"
    "  Reports what a migration from Consul would not carry over, and changes\n"
    "  nothing. Without -snapshot, -config-dir or -config-file, it reads the agent's\n"
    "  datacenter, which needs a management token. With configuration files, it also\n"
    "  reads their data_dir, and compares their join addresses with the members.\n\n"
    "  The exit status is 0 if there are only notes, 2 for warnings, 3 for blockers,\n"
    "  and 1 if the check could not run. What it could not try is a warning with\n"
    "  -in-place, and otherwise a note.",
    Flag("snapshot", "Path to a Consul snapshot to check.", FILE),
    Flag(
        "in-place",
        "The agent will start here, on Consul's data_dir, so data that it cannot "
        "import is a blocker, not a note. Also try its TLS files, JWT issuer and Vault "
        "CA, and check a server's datacenter, which needs a management token.",
        BOOL,
    ),
    *_CONFIG_FLAGS,
    listing=True,
)
def _check(flags: Flags) -> int:
    if flags.operands:
        raise CommandError("Use -snapshot, -config-dir or -config-file to check a path")
    as_json = wants_json(flags)
    # An installer replaces the program if a check in place exits with status 0.
    unchecked = Severity.WARNING if flags.switch("in-place") else Severity.NOTE
    results = {
        source: sorted(
            (replace(f, severity=unchecked) if f.is_unchecked else f for f in findings),
            key=lambda item: -item.severity.value,
        )
        for source, findings in _sources(flags)
    }
    if "cluster" in results:
        # The running agent usually has the same join addresses as its files.
        said = tuple(f"{f.message} (as " for f in results.get("configuration", ()))
        results["cluster"] = [
            item for item in results["cluster"] if not item.message.startswith(said)
        ]
    found = [item for findings in results.values() for item in findings]
    worst = Severity(max((item.severity.value for item in found), default=0))
    if as_json:
        rows = [
            {"Source": source, "Severity": _label(item), "Message": item.message}
            for source, findings in results.items()
            for item in findings
        ]
        print_json({"Sources": [*results], "Findings": rows})
        return worst.value
    for source, reported in results.items():
        line(f"Checked the {source}:" if reported else f"Checked the {source}.")
        for finding in reported:
            line(f"  {_label(finding):<7}  {one_line(finding.message)}")
    is_incomplete = worst is not Severity.BLOCKER and any(f.is_unchecked for f in found)
    line(_INCOMPLETE if is_incomplete else _VERDICTS[worst])
    return worst.value


def _label(finding: Finding) -> str:
    return finding.severity.name.lower()


def _sources(flags: Flags) -> Iterator[tuple[str, Iterator[Finding]]]:
    """Yield the name and findings of each selected input, such as a snapshot."""
    from pyconsul.cli.commands.migrate.mesh_ca import MeshCA

    config, ca = settings(flags, _CONFIG_FLAGS), MeshCA()
    is_in_place = flags.switch("in-place")
    if is_in_place and not config.sources:
        raise CommandError("-in-place needs -config-dir or -config-file")
    if config.sources:
        from pyconsul.cli.commands.migrate.configuration import check_configuration

        for path in config.sources:
            os.stat(path)  # A mistyped path is an error and not a finding.
        findings = check_configuration(config, flags, ca, is_in_place=is_in_place)
        yield "configuration", findings
        if is_in_place:
            yield from _cluster_of_server(config, flags, ca)
    if "snapshot" in flags.given:
        # A file can be outdated, so Vault is never tried with its settings.
        yield "snapshot", _check_file(flags.text("snapshot"), MeshCA())
    elif not config.sources:
        yield "cluster", _check_cluster(AgentClient(flags), ca)
    # The caller has read the earlier sources by now.
    if found := [*ca.findings(is_in_place=is_in_place)]:
        yield "mesh CA", iter(found)


def _cluster_of_server(
    files: ParsedFlags, flags: Flags, ca: MeshCA
) -> Iterator[tuple[str, Iterator[Finding]]]:
    """Yield the cluster as a source, if the files are those of a server."""
    from pyconsul.agent.main import validated_config

    try:
        config, _ = validated_config(files)
    except ConsulError:
        return  # The configuration's findings have the cause.
    if config.server:
        yield "cluster", _check_in_place(flags, config, ca)


def _check_in_place(flags: Flags, config: AgentConfig, ca: MeshCA) -> Iterator[Finding]:
    from pyconsul.cli.commands.migrate.data import for_server_in_place
    from pyconsul.config.virtual_ips import virtual_cidr

    has_grpc_tls = config.ports.grpc_tls > 0
    try:
        findings = _check_cluster(AgentClient(flags), ca, own=config.node_name)
        yield from for_server_in_place(
            findings, has_grpc_tls=has_grpc_tls, has_range=bool(virtual_cidr(config))
        )
    except (CommandError, ClientError, OSError) as error:
        text = f"The running cluster could not be checked: {error}"
        if not has_grpc_tls:
            text += (
                ". If peers or agentless proxies connect to this server, set "
                "ports.grpc_tls, which has no default (8503 in Consul)"
            )
        yield Finding.unchecked(text)


def _check_file(path: str, ca: MeshCA) -> Iterator[Finding]:
    with open(path, "rb") as file:
        yield from _check_archive(iter(lambda: file.read(1 << 20), b""), ca)
    yield from ca.findings()


def _check_archive(chunks: Iterator[bytes], ca: MeshCA) -> Iterator[Finding]:
    from pyconsul.cli.commands.migrate.data import check_snapshot
    from pyconsul.state.snapshot_archive import ArchiveError
    from pyconsul.types.gomsgpack import MsgpackError

    with tempfile.TemporaryFile() as archive:  # The archive is read twice.
        archive.writelines(chunks)
        archive.seek(0)
        try:
            yield from check_snapshot(cast(BinaryIO, archive), ca)
        except (ArchiveError, MsgpackError) as error:
            raise CommandError(f"Error reading snapshot: {error}") from None


def _check_cluster(client: AgentClient, ca: MeshCA, own: str = "") -> Iterator[Finding]:
    """Check a running datacenter, in which the server ``own`` can be stopped."""
    from pyconsul.cli.commands.migrate.datacenter import (
        PYCONSUL,
        absent_clients,
        read_members,
    )
    from pyconsul.cli.commands.migrate.members import (
        check_client_certificates,
        check_members,
    )
    from pyconsul.cli.commands.migrate.restart import check_running_agent

    # The snapshot is first, because a token that can read it can also see all members.
    failing = "Error saving a snapshot (if it is denied, use a management token)"
    with closing(client.stream("/v1/snapshot", {}, failing=failing)) as chunks:
        yield from _check_archive(chunks, ca)
    failing = "Error querying the agent"
    members = read_members(client, {}, {})
    tags = {m.name: m.tags for m in members if m.status in ("alive", "failed")}
    failed = [m.name for m in members if m.status == "failed" and m.name != own]
    yield from check_members(tags, failed)
    if absent := absent_clients(members, PYCONSUL):
        text = f"These client agents have not returned: {listed(absent)}"
        yield Finding(Severity.NOTE, text)
    about = client.get("/v1/agent/self", failing=failing).record() or {}
    ca.add_agent(about)
    yield from check_client_certificates(tags, about)
    yield from check_running_agent(about, members, PYCONSUL)
    datacenters = client.get("/v1/catalog/datacenters", failing=failing).strings()
    if len(datacenters) > 1:
        yield Finding(
            Severity.NOTE,
            "Run this check against an agent in each datacenter, and migrate the "
            f"primary last: {listed(datacenters)}",
        )
