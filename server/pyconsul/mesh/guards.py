"""Access restrictions that are stored, but that a proxy cannot apply.

Most arrive in a snapshot or from a Consul agent. The traffic that such a restriction
protected is denied, because ignoring the restriction would let every request in.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, cast

from pyconsul.entry_kinds.api_gateway import APIGateway
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.entry_kinds.malformed import UNUSABLE, as_map, maps_in
from pyconsul.entry_kinds.proxy_defaults import protocol_in
from pyconsul.entry_kinds.service_defaults import RateLimits
from pyconsul.mesh import route_guards
from pyconsul.mesh.chain_records import LAMBDA
from pyconsul.mesh.envoy.extensions.base import API_GATEWAY, INBOUND, SIDECAR
from pyconsul.mesh.envoy.extensions.registry import Listed, for_gateway, listed
from pyconsul.mesh.envoy.listeners import is_http
from pyconsul.types.errors import ConsulError
from pyconsul.types.wire_fields import Plain, decode_block, is_zero

NEEDS_SIDECAR = "needs an Envoy sidecar"
_FIELDS: dict[str, tuple[str, ...]] = {
    "proxy-defaults": (),
    "service-defaults": (),
    "service-intentions": ("Contains", "IgnoreCase"),
    "jwt-provider": ("CaCertificateProviderInstance",),
    "api-gateway": (),
    "http-route": (),
    "ingress-gateway": (),
    "terminating-gateway": (),
}
"""The unsupported restrictions of each kind, whose traffic is denied."""
KINDS = tuple(_FIELDS)
CONTEXT_KINDS = ("proxy-defaults", *(k for k in KINDS if k.endswith("-gateway")))
"""The kinds that decide whether the restrictions of another entry can apply."""
_ROUTING = ("Parents", "Hostnames", "Rules")
_FREE_FORM = ("Meta", "Config", "EnvoyExtensions", "Add", "Set", "LegacyMeta")


class Guard(NamedTuple):
    """A restriction that cannot be applied."""

    name: str
    denies: bool
    """Whether the traffic is denied. Otherwise, it passes without the restriction."""

    def __str__(self) -> str:
        effect = "is denied" if self.denies else "passes without it"
        return f"pyconsul cannot apply {self.name}, so the traffic {effect}"


def inbound_denial(extensions: Any, *, runs_extensions: bool) -> str:
    """Return why a service must deny all callers because of an extension, or ``""``.

    Only an Envoy sidecar ``runs_extensions``. Any other proxy would skip a filter.
    """
    required = [
        item
        for item in listed(extensions)
        if item.is_required
        and item.proxy_kind == SIDECAR
        and INBOUND in item.directions
    ]
    for item in required:
        if item.extension is None:
            return f"the required Envoy extension {item.name} cannot be applied"
    for item in required:
        if item.extension and item.extension.IS_FILTER and not runs_extensions:
            return f"the required Envoy extension {item.name} {NEEDS_SIDECAR}"
    return ""


def default_protocol(proxy_defaults: Plain) -> str:
    """Return the protocol that a ``proxy-defaults`` entry gives to services."""
    return protocol_in(as_map(proxy_defaults.get("Config"))) or "tcp"


def unapplied_in(
    entries: Mapping[tuple[str, str], Plain], native_services: Iterable[str] = ()
) -> Iterator[tuple[Guard, str]]:
    """Yield each guard without effect and its place, given entries by kind and name."""
    shared = entries.get(("proxy-defaults", "global"), {})
    without_sidecar = [(name, f"native service {name}") for name in native_services]
    defaults: dict[str, Plain] = {}
    gateways: list[tuple[str, str]] = []
    for (kind, name), fields in entries.items():
        for guard in unapplied(kind, fields, default_protocol(shared)):
            yield guard, f"{kind}/{name}"
        if kind.endswith("-gateway"):
            gateways.append((kind, name))
        if kind == "service-defaults":
            defaults[name.lower()] = fields
        elif kind == "terminating-gateway":
            linked = (str(item.get("Name")) for item in maps_in(fields.get("Services")))
            without_sidecar += [(to, f"{to} behind {kind}/{name}") for to in linked]
    routes = {
        name: decode_block({key: fields.get(key) for key in _ROUTING}, HTTPRoute)
        for (kind, name), fields in entries.items()
        if kind == HTTPRoute.KIND
    }
    for name, rule in dict.fromkeys(route_guards.outranked(routes)):
        yield Guard(rule, denies=False), f"{HTTPRoute.KIND}/{name}"
    for kind, name in gateways:
        own, place = defaults.get(name.lower(), {}), f"{kind}/{name}"
        filters = for_gateway(own.get("EnvoyExtensions"))
        if kind != "terminating-gateway":
            given = {"EnvoyExtensions": filters}
            yield from ((guard, place) for guard in unapplied("", given))
        elif filters:
            yield Guard("an Envoy extension to a terminating gateway", False), place
        for item in listed(own.get("EnvoyExtensions")):
            if item.is_sidecar_filter and not item.is_required:
                what = f"the optional sidecar extension {item.name} to a gateway"
                yield Guard(what, False), place
        if not is_zero(own.get("RateLimits")):
            yield Guard("RateLimits without a sidecar", False), place
    api_gateways = {name.lower() for kind, name in gateways if kind == API_GATEWAY}
    for name in defaults.keys() - api_gateways:
        for item in listed(defaults[name].get("EnvoyExtensions")):
            if item.proxy_kind == API_GATEWAY:
                what = f"{item.name} with ProxyType {API_GATEWAY} outside a gateway"
                yield Guard(what, False), f"service-defaults/{name}"
    for service, place in without_sidecar:
        own = defaults.get(service.lower(), {})
        given = [
            *_items(shared.get("EnvoyExtensions")),
            *_items(own.get("EnvoyExtensions")),
        ]
        if inbound_denial(given, runs_extensions=False).endswith(NEEDS_SIDECAR):
            yield Guard("a required Envoy extension without a sidecar", True), place
        if not is_zero(own.get("RateLimits")):
            yield Guard("RateLimits without a sidecar", False), place


def unapplied(kind: str, fields: Plain, protocol: str = "http") -> list[Guard]:
    """Return the guards of a config entry or a ``Proxy`` block that have no effect.

    ``protocol`` is that of ``proxy-defaults``, if it is known.
    """
    if kind == "proxy-defaults":
        protocol = default_protocol(fields)
    has_http = is_http(str(fields.get("Protocol") or protocol).lower())
    guards: list[Guard] = []
    for item in listed(fields.get("EnvoyExtensions")):
        name = f"the Envoy extension {item.name}"
        if item.extension is None:
            guards.append(Guard(name, item.is_required and bool(item.directions)))
        elif item.name == LAMBDA and kind == "proxy-defaults":
            guards.append(Guard(f"{name} to all services", False))
        elif item.name == LAMBDA and not has_http:
            guards.append(Guard(f"{name} to TCP", False))
        elif not has_http and _needs_http(item):
            guards.append(Guard(f"{name} to TCP", item.is_required))
    limits = as_map(fields.get("RateLimits"))
    if not is_zero(limits) and not (has_http and _is_valid(limits)):
        guards.append(Guard("RateLimits", denies=False))
    if _has_unusable_jwt(kind, fields):
        guards.append(Guard("JWT", denies=True))
    if kind == APIGateway.KIND and _has_conflicting_listeners(fields):
        name = "each of the different TLS or JWT settings of a shared port"
        guards.append(Guard(name, denies=False))
    known = _FIELDS.get(kind, ())
    guards += [Guard(key, denies=True) for key in _set_keys(fields) if key in known]
    return list(dict.fromkeys(guards))


def _needs_http(item: Listed) -> bool:
    is_inbound = item.proxy_kind == SIDECAR and INBOUND in item.directions
    return is_inbound and bool(item.extension and item.extension.needs_http)


def _has_unusable_jwt(kind: str, fields: Plain) -> bool:
    """Return whether a gateway or route has a JWT policy that no request can meet."""
    if kind == HTTPRoute.KIND:
        rules = decode_block({"Rules": fields.get("Rules")}, HTTPRoute)
        return UNUSABLE in rules.jwt_providers()
    return kind == APIGateway.KIND and any(
        provider.name == UNUSABLE or not listener.is_http
        for listener in decode_block(
            {"Listeners": fields.get("Listeners")}, APIGateway
        ).listeners
        or ()
        for provider in listener.accepted_tokens()
    )


def _has_conflicting_listeners(fields: Plain) -> bool:
    """Return whether listeners share a port, on which only one policy can apply."""
    given = {key: fields.get(key) for key in ("Listeners", "TLS")}
    gateway = decode_block(given, APIGateway)
    first: dict[tuple[int, str], object] = {}
    for listener in gateway.listeners or ():
        tls = gateway.uses_tls(listener), gateway.tls_versions(listener)
        policies: dict[str, object] = {"tls": tls}
        if listener.accepted_tokens():
            policies["jwt"] = listener.default, listener.override
        for what, policy in policies.items():
            if first.setdefault((listener.port, what), policy) != policy:
                return True
    return False


def _is_valid(rate_limits: Plain) -> bool:
    try:
        decode_block(rate_limits, RateLimits).validate()
    except ConsulError:
        return False
    return True


def denying_fields(kind: str, fields: Plain) -> set[str]:
    """Return the names of the unsupported fields whose restrictions deny traffic."""
    return {key for key in _set_keys(fields) if key in _FIELDS.get(kind, ())}


def _set_keys(value: Any) -> Iterator[str]:
    """Yield the names of all fields that are set, at any depth."""
    for item in _items(value):
        yield from _set_keys(item)
    for key, member in as_map(value).items():
        if key not in _FREE_FORM and not is_zero(member):
            yield key
            yield from _set_keys(member)


def _items(value: Any) -> list[Any]:
    return cast("list[Any]", value) if isinstance(value, list) else []
