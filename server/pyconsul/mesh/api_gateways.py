"""Bind routes to the listeners of API gateways, and compute their status conditions.

The messages of conditions that report success equal Consul's, so that a new leader
does not rewrite the entries of a migrated cluster. For the same reason, a route has a
``ResolvedRefs`` condition only while a part of it fails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import attrgetter

from msgspec.structs import replace

from pyconsul.entry_kinds.api_gateway import APIGateway, APIGatewayListener
from pyconsul.entry_kinds.attachments import (
    Condition,
    EntryWithStatus,
    ResourceReference,
    Route,
)
from pyconsul.entry_kinds.bound_api_gateway import BoundAPIGateway
from pyconsul.entry_kinds.http import HTTP_FAMILY
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.entry_kinds.jwt_provider import JWTProvider
from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.entry_kinds.registry import decoded
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest, entry_key
from pyconsul.types.errors import ConsulError
from pyconsul.types.gotime import write_time
from pyconsul.types.wire_fields import Plain

Entries = Mapping[tuple[str, str], ConfigEntry]
ProtocolOf = Callable[[str], str]
"""Returns the protocol of a service's chain, or raises ``ConsulError``."""

_WHOLE_ENTRY = ResourceReference()
_NAMED_PROBLEMS_MAX = 10


def reconcile(
    entries: Entries, protocol_of: ProtocolOf, now_ns: int
) -> SlicedWork[list[ConfigEntryRequest]]:
    """Return the writes that update all statuses and ``bound-api-gateway`` entries.

    ``entries`` has the gateways, routes, certificates and JWT providers by their
    ``entry_key``. Each write is a check-and-set, so it cannot undo a concurrent change.
    """
    gateways: dict[str, _Gateway] = {}
    for (kind, name), entry in entries.items():
        if kind == APIGateway.KIND:
            gateways[name] = _Gateway(APIGateway.of(entry), entries)
            yield
    routes: list[tuple[ConfigEntry, Route, list[Condition]]] = []
    for entry in sorted(entries.values(), key=attrgetter("create_index")):
        if isinstance(route := decoded(entry), Route):
            conditions = yield from _validity(route, protocol_of, entries)
            routes.append((entry, route, conditions))
            for parent in route.parents or ():
                gateway = gateways.get(parent.name.lower())
                if gateway and conditions[0].status == "True":
                    gateway.attach(route, parent.section_name)
        yield
    statuses: list[ConfigEntryRequest | None] = []
    for entry, route, conditions in routes:
        conditions += [
            _bound(route, conditions[0], parent, gateways.get(parent.name.lower()))
            for parent in route.parents or ()
        ]
        statuses.append(_status_write(entry, route, conditions, now_ns))
        yield
    # The bindings come first, so that traffic flows when a status reports it.
    writes = [
        ConfigEntryRequest(op="delete", entry=entry)
        for (kind, name), entry in entries.items()
        if kind == BoundAPIGateway.KIND and name not in gateways
    ]
    for name, gateway in gateways.items():
        entry, conditions = entries[APIGateway.KIND, name], [*gateway.conditions()]
        statuses.append(_status_write(entry, gateway.content, conditions, now_ns))
        writes += _bound_write(gateway)
        yield
    return [*writes, *filter(None, statuses)]


def _condition(
    kind: str,
    holds: bool,
    reason: str,
    message: str,
    resource: ResourceReference = _WHOLE_ENTRY,
) -> Condition:
    return Condition(
        type=kind, status=str(holds), reason=reason, message=message, resource=resource
    )


class _Gateway:
    """A gateway, and the routes that were attached to each of its listeners so far."""

    def __init__(self, content: APIGateway, entries: Entries) -> None:
        self.content = content
        self.listeners = content.listeners or []
        self.stored = entries.get(entry_key(BoundAPIGateway.KIND, content.name))
        """The ``bound-api-gateway`` entry of the previous pass."""
        self._entries = entries
        self._previous = _bindings(self.stored.fields) if self.stored else {}
        self._routes: dict[str, dict[str, Route]] = {}
        self._on_tcp_port: dict[int, dict[str, bool]] = {}
        """Each port's routes, oldest first, and whether they were bound before."""
        self.missing: dict[str, list[ResourceReference]] = {}
        for listener in self.listeners:
            self._routes[listener.name] = {}
            self.missing[listener.name] = [
                certificate
                for certificate in listener.tls.certificates or ()
                if entry_key(certificate.kind, certificate.name) not in entries
            ]

    def _selected(self, section: str) -> list[APIGatewayListener]:
        return [item for item in self.listeners if section in ("", item.name)]

    def attach(self, route: Route, section: str) -> None:
        """Attach a route to the listeners that match. Older routes must come first."""
        for listener in self._selected(section):
            if self._mismatch(route, listener):
                continue
            self._routes[listener.name][route.name] = route
            if listener.protocol == "tcp":
                previous = self._previous.get(("Routes", listener.name), ())
                names = self._on_tcp_port.setdefault(listener.port, {})
                was_bound = (route.kind, route.name) in previous
                names[route.name] = names.get(route.name) or was_bound

    def problem(self, route: Route, section: str) -> str:
        """Return why no listener serves an attached route, or an empty string."""
        problems = [
            self._mismatch(route, listener) or self._conflict(route, listener)
            for listener in self._selected(section)
        ]
        if not problems:
            return f'the gateway has no listener "{section}"'
        return "; ".join(problems) if all(problems) else ""

    def _mismatch(self, route: Route, listener: APIGatewayListener) -> str:
        """Return why a listener cannot serve a route, or an empty string."""
        where = f'listener "{listener.name}"'
        allowed = HTTP_FAMILY if isinstance(route, HTTPRoute) else ("tcp",)
        if listener.protocol not in allowed:
            return f'{where} has the protocol "{listener.protocol}"'
        if isinstance(route, HTTPRoute) and not listener.hostnames(route.hostnames):
            return f'{where} serves only the hostname "{listener.hostname}"'
        if listener.protocol == "tcp" and listener.accepted_tokens():
            return f"{where} requires a JWT, which needs the protocol http"
        missing = self.missing[listener.name]
        if missing and missing == listener.tls.certificates:
            return f"{where}: {_not_found(missing)}"
        return ""

    def _conflict(self, route: Route, listener: APIGatewayListener) -> str:
        """Return an error if another route has the listener's TCP port."""
        if not (names := self._on_tcp_port.get(listener.port)):
            return ""
        # A route keeps its port, so that a write to another route cannot take it.
        owner = max(names, key=names.__getitem__)
        text = f'listener "{listener.name}" already serves the route "{owner}"'
        return "" if owner == route.name else text

    def conditions(self) -> Iterator[Condition]:
        """Yield the conditions of the gateway and of each listener."""
        accepted = True, "Accepted", "gateway is valid"
        if missing := [name for names in self.missing.values() for name in names]:
            accepted = False, "InvalidCertificates", _not_found(missing)
        yield _condition("Accepted", *accepted)
        for listener in self.listeners:
            about = ResourceReference(
                kind=APIGateway.KIND, name=self.content.name, section_name=listener.name
            )
            conflict = False, "NoConflict", "listener has no route conflicts"
            if len(names := sorted(self._on_tcp_port.get(listener.port, ()))) > 1:
                text = f"a TCP port can have only one route, but has {', '.join(names)}"
                conflict = True, "RouteConflict", text
            yield _condition("Conflicted", *conflict, about)
            resolved = True, "ResolvedRefs", "resolved refs"
            providers = (provider.name for provider in listener.accepted_tokens())
            if problems := _missing_providers(providers, self._entries):
                resolved = False, "InvalidJWTProviders", _joined(problems)
            if missing := self.missing[listener.name]:
                resolved = False, "InvalidCertificateRef", _not_found(missing)
            yield _condition("ResolvedRefs", *resolved, about)

    def bound_fields(self) -> Plain:
        """Return the fields of the gateway's ``bound-api-gateway`` entry."""
        listeners: list[Plain] = []
        services: dict[str, dict[tuple[str, str], Plain]] = {}
        for listener in self.listeners:
            routes: list[Plain] = []
            for route in self._routes[listener.name].values():
                if self._conflict(route, listener):
                    continue
                routes.append(ResourceReference(kind=route.kind, name=route.name).plain)
                for service in route.service_names():
                    users = services.setdefault(service, {})
                    users[route.kind, route.name] = routes[-1]
            certificates = [
                certificate.plain
                for certificate in listener.tls.certificates or ()
                if certificate not in self.missing[listener.name]
            ]
            lists = {"Certificates": certificates or None, "Routes": routes or None}
            listeners.append({"Name": listener.name, **lists})
        by_service = {name: [*users.values()] for name, users in services.items()}
        return {"Listeners": listeners, "Meta": None, "Services": by_service}


def _not_found(certificates: list[ResourceReference]) -> str:
    names = dict.fromkeys(f'{item.kind} "{item.name}"' for item in certificates)
    return f"certificate not found: {', '.join(names)}"


def _missing_providers(names: Iterable[str], entries: Entries) -> list[str]:
    return [
        f'{JWTProvider.KIND} "{name}" does not exist, so its tokens are denied'
        for name in dict.fromkeys(names)
        if entry_key(JWTProvider.KIND, name) not in entries
    ]


def _joined(problems: list[str]) -> str:
    """Return a message of bounded length, because it is stored in the entry."""
    more = len(problems) - _NAMED_PROBLEMS_MAX
    return "; ".join(problems[:_NAMED_PROBLEMS_MAX] + [f"{more} more"] * (more > 0))


def _validity(
    route: Route, protocol_of: ProtocolOf, entries: Entries
) -> SlicedWork[list[Condition]]:
    """Return a route's ``Accepted`` condition, and one for its failing references."""
    if not (services := route.service_names()):
        text = "route must target at least one upstream service"
        return [_condition("Accepted", False, "NoUpstreamServicesTargeted", text)]
    problems: list[str] = []
    for service in services:
        if problem := _backend_problem(route, service, protocol_of):
            problems.append(problem)
        yield
    reason = "InvalidDiscoveryChain" if problems else "JWTProviderNotFound"
    if len(problems) == len(services):
        return [_condition("Accepted", False, reason, _joined(problems))]
    conditions = [_condition("Accepted", True, "Accepted", "route is valid")]
    if problems := problems + _missing_providers(route.jwt_providers(), entries):
        conditions.append(_condition("ResolvedRefs", False, reason, _joined(problems)))
    return conditions


def invalid_chain_prefix(service: str) -> str:
    """Return the words by which agents recognize an invalid chain in a condition."""
    return f'the discovery chain of service "{service}" is invalid'


def _backend_problem(route: Route, service: str, protocol_of: ProtocolOf) -> str:
    """Return why a route cannot send traffic to a service, or an empty string."""
    try:
        protocol = protocol_of(service)
    except ConsulError as error:
        return f"{invalid_chain_prefix(service)}: {error}"
    allowed = sorted(HTTP_FAMILY) if isinstance(route, HTTPRoute) else ["tcp"]
    if protocol in allowed:
        return ""
    return (
        f'service "{service}" has the protocol "{protocol}", but the route '
        f"needs {' or '.join(allowed)}; set Protocol in its service-defaults"
    )


def _bound(
    route: Route,
    accepted: Condition,
    parent: ResourceReference,
    gateway: _Gateway | None,
) -> Condition:
    """Return a route's ``Bound`` condition for one of its parents."""
    if gateway is None:
        text = f'api-gateway "{parent.name}" does not exist'
        return _condition("Bound", False, "GatewayNotFound", text, parent)
    problem = "route has not been accepted"
    if accepted.status == "True":
        problem = gateway.problem(route, parent.section_name)
    if problem:
        text = f"failed to bind route to gateway {parent.name}: {problem}"
        return _condition("Bound", False, "FailedToBind", text, parent)
    return _condition("Bound", True, "Bound", "successfully bound route", parent)


def _status_write(
    entry: ConfigEntry, content: EntryWithStatus, wanted: list[Condition], now_ns: int
) -> ConfigEntryRequest | None:
    """Return the write that stores the conditions, unless the entry has them."""
    stored = content.status.conditions or []
    if {replace(old, last_transition_time=None) for old in stored} == {*wanted}:
        return None
    times = {_state(old): old.last_transition_time for old in stored}
    now = write_time(now_ns).decode("utf-8", "surrogateescape")
    conditions = [
        {
            "LastTransitionTime": times.get(_state(condition)) or now,
            "Message": condition.message,
            "Reason": condition.reason,
            "Resource": (condition.resource or _WHOLE_ENTRY).plain,
            "Status": condition.status,
            "Type": condition.type,
        }
        for condition in wanted
    ]
    fields = entry.fields | {"Status": {"Conditions": conditions}}
    op = "upsert-with-status-cas"
    return ConfigEntryRequest(op=op, entry=replace(entry, fields=fields))


def _state(condition: Condition) -> Condition:
    return replace(condition, message="", last_transition_time=None)


def _bound_write(gateway: _Gateway) -> list[ConfigEntryRequest]:
    fields, stored = gateway.bound_fields(), gateway.stored
    if stored is not None and _bindings(stored.fields) == _bindings(fields):
        return []
    entry = ConfigEntry(
        kind=BoundAPIGateway.KIND,
        name=gateway.content.name,
        fields=fields,
        modify_index=stored.modify_index if stored else 0,
    )
    return [ConfigEntryRequest(op="upsert-cas", entry=entry)]


def _bindings(fields: Plain) -> dict[tuple[str, str], set[tuple[object, object]]]:
    """Return the references in a ``bound-api-gateway`` entry, without their order."""
    lists = {("Services", name): to for name, to in as_map(fields["Services"]).items()}
    for listener in maps_in(fields["Listeners"]):
        for field in ("Routes", "Certificates"):
            lists[field, listener["Name"]] = listener[field]
    return {
        key: {(str(item.get("Kind")), str(item.get("Name"))) for item in maps_in(items)}
        for key, items in lists.items()
    }
