"""Find the oldest Consul version that can take over a cluster's data."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from pyconsul.acl.bindings import POLICY, TEMPLATED_POLICY
from pyconsul.cli.commands.migrate.finding import listed
from pyconsul.cli.commands.migrate.members import OLDEST_MIXED
from pyconsul.endpoints.newer_fields import newer_names
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.state.commands import KVS, PREPARED_QUERY, REGISTER, SYSTEM_METADATA
from pyconsul.state.consul_limits import unacceptable_records
from pyconsul.state.features import OVERRIDES, ZERO_WEIGHTS, restored, stored_features
from pyconsul.state.snapshot_records import split_state, unpack_for_display
from pyconsul.state.snapshot_report import report_state
from pyconsul.state.tables import virtual_ips
from pyconsul.state.tables.config_entries import CONFIG_ENTRY, unpack_record
from pyconsul.state.tables.declared import FEDERATION_STATES
from pyconsul.types.catalog_keys import LOCAL
from pyconsul.types.consul_versions import Version, field_since
from pyconsul.types.gomsgpack import from_plain
from pyconsul.types.records import HealthCheck, NodeService
from pyconsul.types.wire_fields import TENANCY, newer_fields

_OLD_KINDS: dict[str, Version] = {
    "ingress-gateway": (1, 8),
    "terminating-gateway": (1, 8),
    "service-intentions": (1, 9),
    "mesh": (1, 10),
}
_OLD_RECORDS: dict[int, tuple[str, Version]] = {
    FEDERATION_STATES.number: ("federation states", (1, 8)),
    SYSTEM_METADATA: ("system metadata", (1, 9)),
}


@dataclass(frozen=True, slots=True)
class Rollback:
    """The oldest Consul version that keeps all data, and what limits a rollback."""

    version: Version
    needed_by: list[str]
    """The data that an older version would drop or fail to read."""
    losses: list[str]
    """The data that every Consul version would lose."""
    loses_virtual_ips: bool = False
    unacceptable: Sequence[str] = ()
    """Each record that Consul would restore but cannot use, with the reason."""
    remedy: str = ""
    """How to change the data for an older version, if that is known."""


def rollback_limits(
    state: Callable[[], Iterable[bytes]], datacenter: str = ""
) -> Rollback:
    """Examine the ``state.bin`` that each call of ``state`` reads from its start."""
    needs = {
        "virtual IPs or records of newer features": report_state(state()).readable_since
    }
    header, _, records = split_state(state())
    for number, packed in records:
        if number != KVS:
            needs.update(_needs(number, unpack_for_display(packed)))
    with restored(state()) as store:
        features = stored_features(store)
        rules = [rule.name for rule in store.catalog(LOCAL).overrides.all()]
        routes = [row.record for row in store.config_entries(HTTPRoute.KIND).value]
        parked = [one.name for one in routes if HTTPRoute.of(one).has_zero_weight()]
        unacceptable = [*unacceptable_records(store, datacenter)]
    needs.update({f.loss: f.consul_since for f in features if f.consul_since})
    losses = [*dict.fromkeys(f.loss for f in features if f.consul_since is None)]
    if rules:
        losses[losses.index(OVERRIDES.loss)] += f" ({listed(rules, 20)})"
    version = max(OLDEST_MIXED, *needs.values())
    needed_by = [what for what, since in needs.items() if since == version]
    remedy = ""
    if ZERO_WEIGHTS.loss in needed_by:
        remedy = (
            "For an older version, first remove the services with a Weight of 0 from "
            f"these routes while pyconsul runs: {listed(parked, 20)}"
        )
    return Rollback(
        version,
        sorted(needed_by),
        losses,
        virtual_ips.HEADER_FIELD in header,
        unacceptable,
        remedy,
    )


def _needs(number: int, body: Any) -> Iterator[tuple[str, Version]]:
    if number in _OLD_RECORDS:
        yield _OLD_RECORDS[number]
    if number != CONFIG_ENTRY:
        for name in _newer_fields(number, as_map(body)):
            yield f"the field {name}", field_since(name)
        return
    kind, request = unpack_record(body)
    if kind in _OLD_KINDS:
        yield f"{kind} entries", _OLD_KINDS[kind]
    if kind in KINDS:
        for field in newer_fields(KINDS[kind].definitions(), request["Entry"]):
            if field.has_effect and not field.feature and field.name not in TENANCY:
                yield f"{field.name} in {kind} entries", field_since(field.name)


def _newer_fields(number: int, fields: dict[str, Any]) -> Iterator[str]:
    yield from filter(fields.get, ("TemplatedPolicies", "Locality"))
    service = as_map(fields.get("Service"))
    if number == REGISTER:
        yield from newer_names(from_plain(service, NodeService))
        check = from_plain(as_map(fields.get("Check")), HealthCheck)
        yield from newer_names(check.definition)
    elif number == PREPARED_QUERY and as_map(service.get("Failover")).get("Targets"):
        yield "Failover.Targets"
    elif fields.get("BindType") in (POLICY, TEMPLATED_POLICY):
        yield "BindType"
