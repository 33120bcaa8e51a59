"""Report the data of a newer Consul that pyconsul would not act on."""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from pyconsul.cli.commands.migrate.finding import Finding, Severity, listed
from pyconsul.cli.commands.migrate.unknown_fields import unknown_in_record
from pyconsul.endpoints.acl.resolver import SERVER_TOKEN_KEY
from pyconsul.endpoints.authmethod import validators
from pyconsul.endpoints.leader import intention_format
from pyconsul.entry_kinds.api_gateway import APIGateway
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults
from pyconsul.lib.protobuf import DecodeError
from pyconsul.mesh.proxy_keys import PROXY_KEYS, normalized
from pyconsul.mesh.virtual_range import DEFAULT_RANGE, VirtualRange
from pyconsul.state.commands import FEATURE_GATES, REGISTER, SYSTEM_METADATA
from pyconsul.state.snapshot import HEADER_FIELDS
from pyconsul.state.snapshot_records import RawRecord, unpack_for_display
from pyconsul.state.tables import virtual_ips
from pyconsul.state.tables.config_entries import CONFIG_ENTRY, unpack_record
from pyconsul.state.tables.declared import AUTH_METHODS
from pyconsul.types.acl import OIDC_KEY_NAME
from pyconsul.types.gomsgpack import MsgpackError, Plain, replace_invalid_utf8
from pyconsul.types.service_validation import GATEWAY_KINDS
from pyconsul.types.tagged_addresses import ASSIGNED_VIRTUAL
from pyconsul.types.wire_fields import is_zero

OTHER_RANGE = (
    "Consul's virtual IPs would change. On every pyconsul server, set "
    "connect.virtual_ip_cidr_v4 to Consul's range, or on IPv6 set "
    'connect.virtual_ip_cidr_v6 ("2000::/3" unless Consul sets it)'
)
_GATES_VERSION = "feature-gates-version"
"""The system metadata key that Consul sets once all servers run 2.1 or later."""
_METADATA = {
    *(virtual_ips.ENABLED_KEY, virtual_ips.GATEWAYS_KEY, intention_format.KEY),
    *(OIDC_KEY_NAME, SERVER_TOKEN_KEY, _GATES_VERSION),
}
_SERVICE_KINDS = ("connect-proxy", "typical", *GATEWAY_KINDS)


class NewerData:
    """Collects unknown fields, enabled feature gates and virtual IPs from records."""

    def __init__(self, addresses: VirtualRange = DEFAULT_RANGE) -> None:
        self.unknown = Counter[str]()
        """The number of records with each kind of unknown data."""
        self._range = addresses
        self._gates: dict[str, bool] = {}
        self._has_gates = False
        self._gateways: set[str] = set()
        self._tagged: set[str] = set()
        self._last_offset = 0

    def add_snapshot(self, header: Plain, records: Iterable[RawRecord]) -> None:
        """Examine the parts of a ``state.bin``."""
        for name in header.keys() - HEADER_FIELDS:
            if not is_zero(header[name]):
                self.unknown[f"{name} in the snapshot's header"] += 1
        for number, packed in records:
            # The snapshot report names the records that are malformed.
            with contextlib.suppress(MsgpackError):
                self.add(number, body := unpack_for_display(packed))
                self._add_address(number, as_map(body))

    def add(self, number: int, body: Any) -> None:
        """Examine one decoded record."""
        with contextlib.suppress(DecodeError):
            self.unknown.update(unknown_in_record(number, body))
        fields = as_map(body)
        if number == REGISTER:
            service = as_map(fields.get("Service"))
            if (kind := service.get("Kind")) and kind not in _SERVICE_KINDS:
                self.unknown[f"services of the kind {kind}"] += 1
            self._add_proxy_config(as_map(service.get("Proxy")), "proxy registrations")
        elif number == CONFIG_ENTRY:
            kind, request = unpack_record(body)
            if kind == ProxyDefaults.KIND:
                self._add_proxy_config(request["Entry"], kind)
            elif kind == APIGateway.KIND:
                self._gateways.add(str(request["Entry"].get("Name")))
        elif number == AUTH_METHODS.number:
            if (kind := str(fields.get("Type"))) not in validators.TYPES:
                self.unknown[f"auth methods of the type {kind}"] += 1
        elif number == SYSTEM_METADATA:
            self._add_metadata(str(fields.get("Key")), fields.get("Value"))
        elif number == FEATURE_GATES:
            self._add_gates(fields)

    def _add_proxy_config(self, proxy: Plain, place: str) -> None:
        # Other proxies can have keys of their own, which Consul does not read either.
        for key, value in normalized(as_map(proxy.get("Config"))).items():
            if value and key.startswith("envoy_") and key not in PROXY_KEYS:
                self.unknown[f"Config.{key} in {place}"] += 1

    def _add_metadata(self, key: str, value: object) -> None:
        self._has_gates |= key == _GATES_VERSION
        if not value or key in _METADATA or key.startswith("pyconsul-"):
            return
        # The key under which Consul 2.1 saves its gates is not known.
        with contextlib.suppress(ValueError, RecursionError):
            if self._add_gates(json.loads(str(value))):
                return
        self.unknown[f"the system metadata {key}"] += 1

    def _add_gates(self, gates: object) -> bool:
        """Read the gates' policy and status; return whether there is either."""
        status, policy = (as_map(as_map(gates).get(k)) for k in ("Status", "Policy"))
        if "Settings" in policy:
            self._gates = {
                name: bool(as_map(setting).get("Enabled"))
                for name, setting in as_map(policy["Settings"]).items()
            }
        for name, feature in as_map(status.get("Features")).items():
            if as_map(feature).get("EffectiveEnabled"):
                self._gates[name] = True
        is_found = "Settings" in policy or "Features" in status
        self._has_gates |= is_found
        return is_found

    def _add_address(self, number: int, fields: Plain) -> None:
        if number in virtual_ips.RECORD_TYPES:
            self._last_offset = max(self._last_offset, virtual_ips.offset_in(fields))
        elif number == REGISTER and is_in_mesh(
            service := as_map(fields.get("Service"))
        ):
            tags = as_map(service.get("TaggedAddresses"))
            if address := as_map(tags.get(ASSIGNED_VIRTUAL)).get("Address"):
                self._tagged.add(str(address))

    def findings(self) -> Iterator[Finding]:
        """Yield the findings about all records that were added."""
        yield from unknown_findings(self.unknown)
        if enabled := [str(name) for name, is_on in self._gates.items() if is_on]:
            yield Finding(
                Severity.WARNING,
                "pyconsul lacks the features of these enabled feature gates, and its "
                f"first server can turn them off: {listed(enabled, len(enabled))}",
            )
        if self._has_gates and self._gateways:
            yield Finding(
                Severity.WARNING,
                "pyconsul does not resolve SERVICE.api-gateway.consul. Clients must "
                f"use GATEWAY.service.consul for: {listed([*self._gateways])}",
            )
        assigned = range(1, self._last_offset + 1)
        moved = [ip for ip in self._tagged if self._range.offset_of(ip) not in assigned]
        if assigned and moved:
            yield Finding(Severity.WARNING, f"{OTHER_RANGE}. In use: {listed(moved)}")


def unknown_findings(counts: Counter[str]) -> Iterator[Finding]:
    """Yield a warning for each description of unknown data, with its count."""
    for what, count in sorted(counts.items()):
        text = f"Unknown to pyconsul, and might be dropped: {what} ({count})"
        yield Finding(Severity.WARNING, replace_invalid_utf8(text))


def is_in_mesh(service: Plain) -> bool:
    """Return whether Consul tags an encoded service instance with a virtual IP."""
    is_native = bool(as_map(service.get("Connect")).get("Native"))
    return is_native or service.get("Kind") == "connect-proxy"
