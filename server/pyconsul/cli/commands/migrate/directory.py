"""Check the records in Consul's ``data_dir``: snapshot, log and registrations.

The log is not replayed, because applying a command drops its unknown fields.
"""

from __future__ import annotations

import contextlib
import glob
import json
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from pyconsul.agent.local.persist import StoredCheck, StoredService
from pyconsul.agent.takeover.survey import Survey, entries_after
from pyconsul.cli.commands.migrate.data import unused_in
from pyconsul.cli.commands.migrate.finding import Finding, Severity
from pyconsul.cli.commands.migrate.members import check_untested
from pyconsul.cli.commands.migrate.mesh_ca import MeshCA
from pyconsul.cli.commands.migrate.newer_data import (
    OTHER_RANGE,
    NewerData,
    is_in_mesh,
    unknown_findings,
)
from pyconsul.cli.commands.migrate.stopped_server import commands_in
from pyconsul.cli.commands.migrate.unknown_fields import unknown_paths
from pyconsul.config.model import AgentConfig
from pyconsul.config.virtual_ips import virtual_cidr
from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.entry_kinds.service_intentions import Source
from pyconsul.lib import protobuf
from pyconsul.mesh.virtual_range import parse_range
from pyconsul.net.consul_store import snapshots
from pyconsul.net.consul_store.errors import StoreError
from pyconsul.state import commands
from pyconsul.state.snapshot import MALFORMED_ERRORS
from pyconsul.state.snapshot_records import RawRecord, split_state, unpack_for_display
from pyconsul.state.store import StateStore
from pyconsul.state.tables import declared
from pyconsul.state.tables.config_entries import CONFIG_ENTRY, unpack_record
from pyconsul.state.tables.peerings import PEERINGS, TRUST_BUNDLES
from pyconsul.state.unused_records import UNUSED_TYPES
from pyconsul.types.errors import ConsulError
from pyconsul.types.gomsgpack import Plain, pack
from pyconsul.types.messages import TxnRequest

_METHODS, _POLICIES = declared.AUTH_METHODS.number, declared.POLICIES.number
_CA = declared.CA_ROOTS.number
_RECORD_FIELD = {
    commands.KVS: "DirEnt",
    commands.SESSION: "Session",
    commands.PREPARED_QUERY: "Query",
    commands.AUTOPILOT: "Config",
    commands.SYSTEM_METADATA: "Entry",
    declared.INTENTIONS.number: "Intention",
    declared.TOKENS.number: "Tokens",
    declared.ROLES.number: "Roles",
    declared.BINDING_RULES.number: "BindingRules",
    _POLICIES: "Policies",
    _METHODS: "AuthMethods",
    _CA: "Roots",
}
"""The field in which each type of command has the records that it writes."""
_IS_RECORD = (
    *(commands.REGISTER, commands.FEATURE_GATES, CONFIG_ENTRY),
    declared.FEDERATION_STATES.number,
)
_LOG_CHECKPOINT = 41
_SERVER_SERVICE = "consul"


def check_directory(config: AgentConfig, ca: MeshCA) -> Iterator[Finding]:
    """Report what a server would import but not act on."""
    contents = _Contents(config, ca)
    try:
        contents.read(Path(config.data_dir, "raft"))
    except (StoreError, OSError, ConsulError) as error:
        # A running Consul can replace its files at any time.
        text = f"The records in data_dir were not checked; try again: {error}"
        yield Finding.unchecked(text)
        return
    yield from contents.findings()


def check_saved_fields(data_dir: str) -> Iterator[Finding]:
    """Report the unknown fields of the services and checks that an agent has saved."""
    counts = Counter[str]()
    for kind, struct in (("services", StoredService), ("checks", StoredCheck)):
        # ``check_registrations`` reports the files that cannot be read.
        for name in glob.glob("*", root_dir=Path(data_dir, kind)):
            with contextlib.suppress(OSError, ValueError, RecursionError):
                saved = json.loads(Path(data_dir, kind, name).read_bytes())
                # Only the files that pyconsul has written have a checksum.
                paths = set(unknown_paths(struct, saved)) - {"Checksum"}
                counts.update(f"{path} in saved {kind}" for path in paths)
    return unknown_findings(counts)


class _Contents:
    def __init__(self, config: AgentConfig, ca: MeshCA) -> None:
        self._ca = ca
        addresses = parse_range(virtual_cidr(config))
        self._newer = NewerData(addresses)
        self._lacks_ipv6 = ":" in config.bind_addr and addresses.network.version == 4
        self._has_mesh_of_1_22 = False
        self._servers: dict[str, dict[str, str]] = {}
        self._latest: dict[object, RawRecord] = {}
        """The last version of each record that needs the checks of a snapshot."""

    def read(self, directory: Path) -> None:
        found = Survey()
        if newest := snapshots.newest_directory(directory / "snapshots"):
            found.snapshot = snapshots.open_snapshot(newest)
            header, _, records = split_state(found.snapshot.chunks())
            self._newer.add_snapshot(header, self._noted(records))
        state = StateStore()
        for _, command in commands_in(entries_after(directory, found.base), state):
            # A server also skips a command that it cannot read.
            with contextlib.suppress(ConsulError, *MALFORMED_ERRORS):
                kind = command[0] & ~commands.IGNORE_UNKNOWN
                if state.knows_command(kind) or kind == commands.FEATURE_GATES:
                    self._add_command(kind, command[1:])
                elif kind not in (commands.CENSUS, _LOG_CHECKPOINT):
                    self._newer.unknown[f"Raft commands of type {kind}"] += 1

    def _noted(self, records: Iterable[RawRecord]) -> Iterator[RawRecord]:
        for at, (number, packed) in enumerate(records):
            if number in UNUSED_TYPES:
                self._latest[at] = number, packed
            elif number != commands.KVS:
                self._note(number, unpack_for_display(packed))
            yield number, packed

    def _add_command(self, kind: int, packed: bytes) -> None:
        if kind in (PEERINGS.number, TRUST_BUNDLES.number):
            self._newer.add(kind, protobuf.decode(packed).get(1, b""))
            return
        body = unpack_for_display(packed)
        fields, unknown = as_map(body), self._newer.unknown
        if kind == commands.TXN:
            unknown.update(
                {f"{p} in transactions" for p in unknown_paths(TxnRequest, body)}
            )
        elif source := as_map(fields.get("Mutation")).get("Value"):
            unknown.update(
                {f"{p} in intentions" for p in unknown_paths(Source, source)}
            )
        for number, record in _records_in(kind, body):
            self._newer.add(number, record)
            self._note(number, record)

    def _note(self, number: int, body: Any) -> None:
        fields = as_map(body)
        self._ca.add(number, body)
        if number == commands.REGISTER:
            node, service = str(fields.get("Node")), as_map(fields.get("Service"))
            self._note_service(node, service)
            if as_map(service.get("Proxy")).get("EnvoyExtensions"):
                self._latest[number, node, str(service.get("ID"))] = number, pack(body)
        elif number == CONFIG_ENTRY:
            kind, request = unpack_record(body)
            key = kind, str(request["Entry"].get("Name")).lower()
            self._latest[key] = number, pack(body)
            if str(request.get("Op")).startswith("delete"):
                del self._latest[key]
        elif number in (_METHODS, _POLICIES, declared.CA_CONFIG.number):
            self._latest[number, fields.get("Name")] = number, pack(body)

    def _note_service(self, node: str, service: Plain) -> None:
        # Ports and IPv6 virtual IPs came with the same version.
        self._has_mesh_of_1_22 |= "Ports" in service and is_in_mesh(service)
        if service.get("Service") == _SERVER_SERVICE:
            version = as_map(service.get("Meta")).get("version")
            self._servers[node] = {"build": str(version)}

    def findings(self) -> Iterator[Finding]:
        found = [*unused_in(self._latest.values()), *self._newer.findings()]
        yield from found
        if found:
            yield Finding(
                Severity.NOTE,
                "The data_dir also has records that were changed or deleted since "
                'Consul\'s last snapshot. "consul snapshot save -stale" removes them',
            )
        is_reported = any(one.message.startswith(OTHER_RANGE) for one in found)
        if self._lacks_ipv6 and self._has_mesh_of_1_22 and not is_reported:
            yield Finding(Severity.WARNING, OTHER_RANGE)
        yield from check_untested(self._servers)


def _records_in(kind: int, body: Any) -> Iterator[tuple[int, Any]]:
    """Yield the type and the body of each snapshot record that a command writes."""
    fields = as_map(body)
    if kind in _IS_RECORD:
        yield kind, body
    elif value := fields.get(_RECORD_FIELD.get(kind, "")):
        yield from ((kind, record) for record in maps_in(value) or [value])
    if kind == _CA and fields.get("Config"):
        yield declared.CA_CONFIG.number, fields["Config"]
