"""Report the data in a snapshot that pyconsul rejects or does not use.

Tools call ``report_archive``, and a server calls ``report_state`` before a restore. The
two functions share their checks, so a tool predicts whether a server will accept a
snapshot.
"""

from __future__ import annotations

import re
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from dataclasses import field as dataclass_field
from functools import partial
from typing import Any, BinaryIO, cast

from pyconsul.acl.builtin_policies import MANAGEMENT_ID
from pyconsul.acl.rules import tenancy_blocks
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.mesh import guards
from pyconsul.state.commands import (
    KVS,
    RECORD_NAMES,
    REGISTER,
    SKIPPED_TYPES,
    TOMBSTONE,
)
from pyconsul.state.snapshot import MALFORMED_ERRORS
from pyconsul.state.snapshot_archive import read_archive_file
from pyconsul.state.snapshot_inspect import check_state
from pyconsul.state.snapshot_records import split_state, unpack_for_display
from pyconsul.state.tables.config_entries import (
    CONFIG_ENTRY,
    decode_record,
    unpack_record,
)
from pyconsul.state.tables.declared import CA_CONFIG, POLICIES
from pyconsul.state.unused_records import (
    ENTERPRISE_TYPES,
    NAMESPACE,
    PARTITION,
    PARTLY_USED_TYPES,
    UNUSED_TYPES,
    describe_unused,
    is_peering_data,
    record_since,
)
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.consul_versions import OLDEST, Version
from pyconsul.types.gomsgpack import (
    MsgpackError,
    Plain,
    raw_bytes,
    replace_invalid_utf8,
)
from pyconsul.types.wire_fields import has_malformed, newer_fields

_CHUNK_BYTES = 1 << 20
_NAMES_SHOWN = 5
_DEFAULT_TENANCY = ("", "default", "*")
_TENANCIES = {"Namespace": "namespaces", "Partition": "admin partitions"}
_SUBSCRIPT = re.compile(r"\[.*?\]")
_PROTOBUF_FIELD_1 = 0x0A


@dataclass(frozen=True, slots=True)
class SnapshotReport:
    """Describes the data in a snapshot that pyconsul would reject or leave unused."""

    without_effect: dict[str, int]
    """The number of records that would have no effect, by description.

    Each description is a plural noun phrase, such as ``Enterprise namespaces``.
    """
    rejections: list[str]
    """The reasons why a server rejects the snapshot. It is empty for most snapshots."""
    readable_since: Version
    """The first Consul version that can read all records of the snapshot."""
    denying: dict[str, int] = dataclass_field(default_factory=dict[str, int])
    """The number of records whose traffic would be denied, by restriction."""
    has_skipped_records: bool = False

    @property
    def needs_newer_servers(self) -> bool:
        """Whether the snapshot has records that Consul 1.10 and older cannot read."""
        return self.readable_since > OLDEST


def report_archive(archive: BinaryIO) -> SnapshotReport:
    """Report the data in a snapshot archive that pyconsul rejects or ignores.

    The file ``archive`` is read from its current position. If nothing is rejected, the
    state is also loaded into temporary tables to verify it. Raises ``ArchiveError`` or
    ``MsgpackError`` if the snapshot is corrupt.
    """
    with tempfile.TemporaryFile() as temporary:
        state = cast(BinaryIO, temporary)
        read_archive_file(archive, state)
        report = report_state(_chunks(state))
        if not report.rejections:
            check_state(_chunks(state))
    return report


def report_state(chunks: Iterable[bytes]) -> SnapshotReport:
    """Return a report of the data in a ``state.bin`` that pyconsul rejects or ignores.

    Raises ``MsgpackError`` if the data is corrupt.
    """
    survey = _Survey()
    for number, packed in split_state(chunks)[2]:
        # Most records are keys, which need decoding only in Enterprise snapshots.
        if number not in (KVS, TOMBSTONE) or b"\xa9Namespace" in packed:
            try:
                survey.add(number, unpack_for_display(packed))
            except (MsgpackError, *MALFORMED_ERRORS) as error:
                survey.malformed[number] = f"snapshot record of type {number}: {error}"
    return survey.report()


def _chunks(state: BinaryIO) -> Iterator[bytes]:
    state.seek(0)
    return iter(partial(state.read, _CHUNK_BYTES), b"")


class _Survey:
    """Collects the data in a snapshot's records that pyconsul rejects or ignores."""

    def __init__(self) -> None:
        self.malformed: dict[int, str] = {}
        self._counts = Counter[str]()
        self._denying = Counter[str]()
        self._tenants: dict[str, set[str]] = {field: set() for field in _TENANCIES}
        self._denying_policies: set[str] = set()
        self._wildcard_intentions = 0
        self._is_enterprise = False
        self._has_skipped_records = False
        self._readable_since = OLDEST

    def add(self, number: int, body: Any) -> None:
        if number in SKIPPED_TYPES:
            self._has_skipped_records = True
            return
        if number not in RECORD_NAMES and number not in UNUSED_TYPES:
            self.malformed[number] = f"Unrecognized msg type {number}"
            return
        unused = UNUSED_TYPES.get(number, "")
        if number in PARTLY_USED_TYPES:
            unused = describe_unused(number, body)
        if unused or number in PARTLY_USED_TYPES or is_peering_data(number, body):
            self._readable_since = max(self._readable_since, record_since(number, body))
        if number in ENTERPRISE_TYPES:
            self._add_enterprise(number, body)
        if unused:
            self._counts[unused] += 1
        elif number == CONFIG_ENTRY:
            self._add_entry(decode_record(body).entry)
            kind, request = unpack_record(body)
            if has_malformed(KINDS[kind].definitions(), request["Entry"]):
                self._counts[f"malformed values in {kind} config entries"] += 1
        else:
            fields = as_map(body)
            self._add_tenants(fields, fields.get("Service"), fields.get("Check"))
            if number == POLICIES.number:
                self._add_policy(fields)
            elif number == REGISTER:
                self._add_proxy(as_map(as_map(fields.get("Service")).get("Proxy")))
            self._counts.update(_ignored_settings(number, fields))

    def _add_proxy(self, proxy: Plain) -> None:
        if proxy.get("EnvoyExtensions"):
            self._add_unsupported(set(), "", proxy, "proxy registrations")

    def _add_unsupported(
        self, paths: set[str], kind: str, fields: Plain, place: str
    ) -> None:
        """Count a record's unsupported fields as denying or as having no effect."""
        for name, denies in guards.unapplied(kind, fields):
            (self._denying if denies else self._counts)[f"{name} in {place}"] += 1
        holders = guards.denying_fields(kind, fields)
        self._counts.update(
            f"{path} in {place}"
            for path in paths
            if holders.isdisjoint(path.split("."))
        )

    def _add_enterprise(self, number: int, body: Any) -> None:
        self._is_enterprise = True
        if number in (NAMESPACE, PARTITION):
            field = "Namespace" if number == NAMESPACE else "Partition"
            self._add_tenants(body, {field: _tenant_name(body)})
            if any(as_map(as_map(body).get("ACLs")).values()):
                self._counts["namespaces with default ACL policies or roles"] += 1

    def _add_tenants(self, *records: Any) -> None:
        for record in map(as_map, records):
            for field, names in self._tenants.items():
                name = record.get(field)
                if isinstance(name, str) and name.lower() not in _DEFAULT_TENANCY:
                    names.add(name)

    def _add_entry(self, entry: ConfigEntry) -> None:
        self._add_tenants(entry.fields)
        if (entry.kind, entry.name) == ("service-intentions", "*"):
            self._wildcard_intentions += 1
        paths = {
            _SUBSCRIPT.sub("", field.path)
            for field in newer_fields(KINDS[entry.kind].definitions(), entry.fields)
            if not field.has_effect
            and field.path not in KINDS[entry.kind].DERIVED_FIELDS
        }
        place = f"{entry.kind} config entries"
        self._add_unsupported(paths, entry.kind, entry.fields, place)

    def _add_policy(self, policy: Plain) -> None:
        if policy.get("ID") == MANAGEMENT_ID:
            return  # This policy allows everything, whatever its rules are.
        if blocks := tenancy_blocks(str(policy.get("Rules") or "")):
            self._counts["namespace and partition blocks in ACL policies"] += 1
            if _has_deny(blocks):
                self._denying_policies.add(str(policy.get("Name")))

    def report(self) -> SnapshotReport:
        rejections = [
            f"the snapshot has {_TENANCIES[field]} other than the default one "
            f"({_listed(names)}), which pyconsul does not support; copy their data "
            "through the API, or delete them in a restored copy of the Consul cluster "
            "and take a new snapshot there"
            for field, names in self._tenants.items()
            if names
        ]
        rejections += self.malformed.values()
        if self._is_enterprise and self._denying_policies:
            rejections.append(
                f"ACL policies ({_listed(self._denying_policies)}) have deny rules in "
                "namespace or partition blocks, which pyconsul does not enforce; move "
                "the rules to the top level in Consul and take a new snapshot"
            )
        if self._is_enterprise and self._wildcard_intentions > 1 and not rejections:
            rejections.append(
                'the snapshot has intentions for both "*/*" and "default/*", which are '
                "one destination in pyconsul; merge them in Consul and take a new "
                "snapshot"
            )
        counts = {replace_invalid_utf8(k): n for k, n in sorted(self._counts.items())}
        denying = {replace_invalid_utf8(k): n for k, n in sorted(self._denying.items())}
        return SnapshotReport(
            counts, rejections, self._readable_since, denying, self._has_skipped_records
        )


def _ignored_settings(number: int, fields: Plain) -> Iterator[str]:
    """Yield a description of each setting in a snapshot record that pyconsul ignores.

    ``number`` is the record's type byte, and ``fields`` is its decoded body.
    """
    if number == CA_CONFIG.number and fields.get("Provider") == "aws-pca":
        yield "aws-pca CA providers"


def _has_deny(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_has_deny, cast(Plain, value).values()))
    if isinstance(value, list):
        return any(map(_has_deny, cast("list[Any]", value)))
    return str(value).lower() == "deny"


def _tenant_name(body: Any) -> Any:
    """Return the name of the namespace or admin partition in a snapshot record.

    ``body`` is either a msgpack map or an encoded protobuf message. Return ``None`` if
    it has no name.
    """
    if not isinstance(body, str | bytes):
        return as_map(body).get("Name")
    packed = raw_bytes(body)
    if len(packed) < 2 or packed[0] != _PROTOBUF_FIELD_1:
        return None
    return packed[2 : 2 + packed[1]].decode(errors="replace")


def _listed(names: set[str]) -> str:
    shown = [ascii(name) for name in sorted(names)[:_NAMES_SHOWN]]
    more = len(names) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")
