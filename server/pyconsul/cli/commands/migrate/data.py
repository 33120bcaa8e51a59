"""Check the data in a Consul snapshot."""

from __future__ import annotations

import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, BinaryIO, cast

from pyconsul.acl import rules
from pyconsul.cli.commands.migrate.datacenter import dotted
from pyconsul.cli.commands.migrate.finding import Finding, Severity, listed
from pyconsul.cli.commands.migrate.members import OTHER_VIRTUAL_IPS
from pyconsul.cli.commands.migrate.mesh_ca import MeshCA
from pyconsul.cli.commands.migrate.newer_data import OTHER_RANGE, NewerData
from pyconsul.cli.commands.migrate.rollback import rollback_limits
from pyconsul.cli.commands.migrate.usage import read_usage
from pyconsul.endpoints.authmethod import validators
from pyconsul.endpoints.connect.config_entry import normalise
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.mesh import guards
from pyconsul.state.commands import KVS, REGISTER
from pyconsul.state.snapshot_archive import read_archive_file
from pyconsul.state.snapshot_records import RawRecord, split_state, unpack_for_display
from pyconsul.state.snapshot_report import SnapshotReport, report_archive, report_state
from pyconsul.state.tables.config_entries import CONFIG_ENTRY, decode_record
from pyconsul.state.tables.declared import AUTH_METHODS, INTENTIONS, POLICIES
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.state.unused_records import describe_unused, imported_from
from pyconsul.types.acl import ACLAuthMethod
from pyconsul.types.errors import ConsulError
from pyconsul.types.gomsgpack import pack

_CHUNK_BYTES = 1 << 20
_NOTED_SINCE = (1, 11)
_RESERVED = HIDDEN_PREFIX.encode()
_INSPECTED = (CONFIG_ENTRY, AUTH_METHODS.number, INTENTIONS.number, POLICIES.number)

_RESERVED_KEYS = Finding(
    Severity.WARNING,
    f"The KV API cannot access keys under the reserved prefix {HIDDEN_PREFIX}. Rename "
    "them unless pyconsul wrote them",
)
_SERVER_SERVICE = "consul"
_SERVICES_ON_SERVERS = Finding(
    Severity.WARNING,
    "A server with an empty data_dir deregisters the services that its configuration "
    "does not define. Run this check with -config-dir on each server to see which of "
    "these are affected",
)
_AGENTLESS = Finding(
    Severity.NOTE,
    "consul-dataplane needs the mesh extra and ports.grpc_tls, which has no default, "
    "on every pyconsul server. These nodes have proxies but no agent",
)
_ACCEPTED_PEERINGS = Finding(
    Severity.WARNING,
    "Peerings keep working without new tokens if every pyconsul server sets "
    "ports.grpc_tls, which has no default, to the port that Consul used (8503 by "
    "default). These peers dial this cluster",
)
_JWT_ALGORITHMS = Finding(
    Severity.WARNING,
    "pyconsul enforces JWTSupportedAlgs, which Consul 1.10 ignores without "
    "OIDCDiscoveryURL. Check that it lists the issuer's algorithm in these auth "
    "methods",
)
_LEGACY_INTENTIONS = Finding(
    Severity.NOTE,
    "Legacy intentions become config entries when the last server older than Consul "
    "1.9 leaves. After that, you can roll back only to Consul 1.9 or later, or to an "
    "earlier snapshot. Destinations",
)


def check_snapshot(archive: BinaryIO, ca: MeshCA | None = None) -> Iterator[Finding]:
    """Check a snapshot archive; raises ``ArchiveError`` or ``MsgpackError``."""
    report = report_archive(archive)
    for reason in report.rejections:
        yield Finding(Severity.BLOCKER, f"The restore would be rejected: {reason}")
    yield from _without_effect(report)
    archive.seek(0)
    with tempfile.TemporaryFile() as temporary:
        state = cast(BinaryIO, temporary)
        read_archive_file(archive, state)

        def read() -> Iterator[bytes]:
            state.seek(0)
            return iter(partial(state.read, _CHUNK_BYTES), b"")

        version = report.readable_since
        if not report.rejections:
            version = rollback_limits(read).version
        if report.needs_newer_servers or version >= _NOTED_SINCE:
            yield Finding(
                Severity.NOTE,
                f"The data needs Consul {dotted(version)} or later. Restore it into a "
                "cluster whose servers all run such a version or this release of "
                "pyconsul",
            )
        yield from _check_records(read(), ca or MeshCA())
        header, _, records = split_state(read())
        newer = NewerData()
        newer.add_snapshot(header, records)
        yield from newer.findings()
        usage = read_usage(read())
    for finding, names in (
        (_ACCEPTED_PEERINGS, usage.dialing_peers),
        (_AGENTLESS, usage.agentless_nodes),
    ):
        if names:
            yield Finding(finding.severity, f"{finding.message}: {listed(names)}")


def _without_effect(report: SnapshotReport) -> Iterator[Finding]:
    for what, count in report.without_effect.items():
        yield Finding(Severity.WARNING, f"Kept, but without effect: {what} ({count})")


def unused_in(records: Iterable[RawRecord]) -> Iterator[Finding]:
    """Report the settings of these records that pyconsul would not apply."""
    state = [pack({}), *(b"%c%b" % record for record in records)]
    yield from _without_effect(report_state(state))
    for finding in _check_records(state, MeshCA()):
        # These records can be outdated, so they must not block a migration.
        if not finding.message.startswith(_JWT_ALGORITHMS.message):
            yield Finding(Severity.WARNING, finding.message)


def for_server_in_place(
    findings: Iterable[Finding], *, has_grpc_tls: bool, has_range: bool = False
) -> Iterator[Finding]:
    """Adapt a cluster's findings to a server that keeps its ``data_dir``."""
    # Advice that shows no loss must not stop an installer that tests the exit status.
    advice = OTHER_VIRTUAL_IPS, _JWT_ALGORITHMS.message
    if has_grpc_tls:
        advice += (_ACCEPTED_PEERINGS.message,)
    for finding in findings:
        if has_range and finding.message.startswith(OTHER_RANGE):
            continue  # The check of the data_dir uses the configured range.
        if finding.message.startswith(advice):
            yield Finding(Severity.NOTE, finding.message)
        elif not finding.message.startswith(_SERVICES_ON_SERVERS.message):
            yield finding


def _check_records(chunks: Iterable[bytes], ca: MeshCA) -> Iterator[Finding]:
    """Report snapshot records that pyconsul restores but Consul treats differently."""
    names: dict[Finding, set[str]] = defaultdict(set)
    services: dict[str, set[str]] = defaultdict(set)
    entries: dict[tuple[str, str], dict[str, Any]] = {}
    native: set[str] = set()
    for number, packed in split_state(chunks)[2]:
        if number == REGISTER:
            fields = as_map(unpack_for_display(packed))
            if imported_from(fields):
                continue
            node, instance = str(fields.get("Node")), as_map(fields.get("Service"))
            if service := instance.get("Service"):
                services[node].add(str(service))
            if as_map(instance.get("Connect")).get("Native"):
                native.add(str(service))
            if instance.get("Kind"):
                for guard in guards.unapplied("", as_map(instance.get("Proxy"))):
                    names[_guard_finding(guard)].add(f"{service} on {node}")
        elif number in ca.RECORDS:
            ca.add(number, unpack_for_display(packed))
        elif number in _INSPECTED or (number == KVS and _RESERVED in packed):
            body = unpack_for_display(packed)
            for finding, name in _problems(number, body):
                names[finding].add(name)
            if number == CONFIG_ENTRY and not describe_unused(CONFIG_ENTRY, body):
                entry = decode_record(body).entry
                entries[entry.kind, entry.name] = entry.fields
    for guard, place in guards.unapplied_in(entries, native):
        names[_guard_finding(guard)].add(place)
    for node, on_node in services.items():
        if _SERVER_SERVICE in on_node:
            for service in on_node - {_SERVER_SERVICE}:
                names[_SERVICES_ON_SERVERS].add(f"{service} on {node}")
    for finding, affected in names.items():
        yield Finding(finding.severity, f"{finding.message}: {listed([*affected])}")


def _problems(number: int, body: Any) -> Iterator[tuple[Finding, str]]:
    """Yield each migration problem of a snapshot record, with the record's name.

    ``number`` is the record's type in the snapshot format.
    """
    if number == CONFIG_ENTRY:
        yield from _entry_problems(body)
        return
    fields = as_map(body)
    if number == KVS:
        if (key := str(fields.get("Key"))).startswith(HIDDEN_PREFIX):
            yield _RESERVED_KEYS, key
    elif number == INTENTIONS.number:
        yield _LEGACY_INTENTIONS, str(fields.get("DestinationName"))
    elif number == AUTH_METHODS.number:
        config = as_map(fields.get("Config"))
        if config.get("JWTSupportedAlgs") and not config.get("OIDCDiscoveryURL"):
            yield _JWT_ALGORITHMS, str(fields.get("Name"))
        if (kind := str(fields.get("Type"))) in validators.TYPES:
            try:
                validators.sample_identity(ACLAuthMethod(type=kind, config=config))
            except ConsulError as error:
                text = f"Logins with these auth methods can fail ({error})"
                yield Finding(Severity.WARNING, text), str(fields.get("Name"))
    else:
        try:
            rules.parse(str(fields.get("Rules") or ""))
        except ConsulError as error:
            text = f"pyconsul cannot read the rules of these ACL policies ({error})"
            yield Finding(Severity.BLOCKER, text), str(fields.get("Name"))


def _entry_problems(body: Any) -> Iterator[tuple[Finding, str]]:
    if describe_unused(CONFIG_ENTRY, body):
        return  # The snapshot report counts the entries of unsupported kinds.
    entry = decode_record(body).entry
    try:
        normalise(entry)
    except ConsulError as error:
        text = f"These config entries are kept, but cannot be written again ({error})"
        yield Finding(Severity.WARNING, text), f"{entry.kind}/{entry.name}"


def _guard_finding(guard: guards.Guard) -> Finding:
    text = f"pyconsul cannot apply {guard.name}, and would "
    if guard.denies:
        return Finding(Severity.BLOCKER, text + "deny the traffic that it protects")
    return Finding(Severity.WARNING, text + "let the traffic pass without it")
