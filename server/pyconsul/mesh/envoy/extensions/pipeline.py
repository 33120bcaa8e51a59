"""Apply a proxy's extensions to its finished resources.

Only Envoy knows whether a Lua script compiles or a file exists, and it keeps the
previous version of a resource that it rejects. Each changed resource therefore has
fallbacks: one without the optional extensions, and one that denies all traffic.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from pyconsul.entry_kinds.malformed import maps_in
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.mesh.envoy import clusters, endpoints, rbac, routes
from pyconsul.mesh.envoy.extensions.base import (
    API_GATEWAY,
    INBOUND,
    OUTBOUND,
    SIDECAR,
    Callout,
    Site,
    filter_chains,
)
from pyconsul.mesh.envoy.extensions.callouts import local_cluster
from pyconsul.mesh.envoy.extensions.registry import (
    Listed,
    for_gateway,
    is_among,
    listed,
)
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.inputs import (
    COMPLETENESS,
    FALLBACK,
    Inputs,
    Plain,
    Proxy,
    with_fallbacks,
)
from pyconsul.mesh.envoy.listeners import LISTENER
from pyconsul.mesh.envoy.settings import CONNECT_TIMEOUT, Upstream, protocol, seconds
from pyconsul.types.catalog_keys import ScopedName
from pyconsul_support.bounded import memoize

_INGRESS = "ingress-gateway"
_OUTSIDE_MESH = ("original-destination", "destination.")
"""The names of a transparent proxy's outbound resources that have no upstream."""
_PER_REQUEST = ("builtin/ext-authz", "builtin/otel-access-logging")


class _Plan(NamedTuple):
    """The extensions of a proxy, in a form that proxies with equal ones share."""

    items_json: str
    is_gateway: bool
    protocol: str
    callouts: tuple[tuple[Callout, Upstream], ...]


def central_extensions(inputs: Inputs, service: str) -> list[Any]:
    """Return the extensions that config entries give a service, as they are stored."""
    entries = inputs.entry(ProxyDefaults), inputs.entry(ServiceDefaults, service)
    stored: list[Plain] = [entry.stored or {} for entry in entries]
    return [item for fields in stored for item in fields.get("EnvoyExtensions") or ()]


def with_extensions(
    inputs: Inputs, proxy: Proxy, parts: list[Fragment]
) -> list[Fragment]:
    """Return a proxy's ``parts`` with its extensions, and with their clusters."""
    kind, given = proxy.service.kind, proxy.settings.envoy_extensions
    service = proxy.settings.destination_service_name or proxy.service.service
    if kind not in (SIDECAR, API_GATEWAY, _INGRESS):
        return parts
    if not proxy.has_central_config:
        given = central_extensions(inputs, service) or given
    if given and kind != SIDECAR:
        own_entry: Plain = inputs.entry(ServiceDefaults, service).stored or {}
        own_filters = for_gateway(own_entry.get("EnvoyExtensions"))
        given = own_filters if kind == _INGRESS else [*given, *own_filters]
    given = [item for item in maps_in(given) if not _would_loop(inputs, service, item)]
    if not given:
        return parts
    text = json.dumps(given, sort_keys=True, default=str)
    plan = _Plan(text, kind != SIDECAR, protocol(proxy.config), ())
    own = [to for to in map(_upstream_of, parts) if to and not to.is_query]
    callouts: dict[Callout, Upstream] = {}
    added: list[Fragment] = []
    for item in _items(plan):
        for callout in item.extension.callouts() if item.extension else ():
            if not callout.service:
                added.append(Fragment(local_cluster, (callout,)))
                continue
            to = callouts[callout] = _callout_upstream(callout, own)
            if to not in own:
                added.append(Fragment(clusters.of_chain, (service, to)))
                added.append(Fragment(endpoints.of_chain, (to,)))
    plan = plan._replace(callouts=tuple(callouts.items()))
    first = parts[:1] if kind == SIDECAR else []  # The public listener stays first.
    wrapped = [Fragment(_extended, (plan, part)) for part in [*first, *added, *parts]]
    return [*dict.fromkeys(wrapped)]


def _would_loop(inputs: Inputs, service: str, stored: Any) -> bool:
    """Return whether a default extension makes its own authorizer call itself."""
    if service not in str(stored):  # This avoids decoding the items for every proxy.
        return False
    shared: Plain = inputs.entry(ProxyDefaults).stored or {}
    return is_among(stored, shared.get("EnvoyExtensions")) and any(
        callout.service == service
        for item in listed([stored])
        if item.extension and item.name in _PER_REQUEST and INBOUND in item.directions
        for callout in item.extension.callouts()
    )


def _callout_upstream(callout: Callout, own: list[Upstream]) -> Upstream:
    """Return the proxy's upstream for a service, or else one without a listener."""
    default = Upstream(ScopedName(callout.service))
    same = (to for to in own if to.destination == default.destination)
    to = next((to for to in same if not to.cluster_json), default)
    needs_http2 = callout.is_grpc and to.protocol not in clusters.HTTP2
    return to._replace(protocol="grpc") if needs_http2 else to


def _upstream_of(part: Fragment) -> Upstream | None:
    for argument in part.args:
        if isinstance(argument, Fragment):
            return _upstream_of(argument)
        if isinstance(argument, Upstream):
            return argument
    return None


@memoize(expansion=8)
def _decoded(items_json: str) -> list[Listed]:
    return listed(json.loads(items_json))


def _items(plan: _Plan) -> Iterator[Listed]:
    kind = API_GATEWAY if plan.is_gateway else SIDECAR
    for item in _decoded(plan.items_json):
        is_selected = item.extension is None or item.extension.selects(plan.protocol)
        if item.proxy_kind == kind and is_selected:
            yield item


def _direction(resource: Plain, upstream: Upstream | None) -> str:
    """Return the direction of a sidecar's resource, or ``""`` if it has none."""
    name = str(resource.get("name") or resource.get("cluster_name"))
    if upstream is not None or name.startswith(_OUTSIDE_MESH):
        return OUTBOUND
    if resource["@type"] != LISTENER:
        return INBOUND if name == "local_app" else ""
    if resource.get("traffic_direction") != "INBOUND":
        return OUTBOUND
    return "" if name.startswith("exposed_path_") else INBOUND


def _extended(inputs: Inputs, plan: _Plan, part: Fragment) -> list[Plain]:
    upstream, items = _upstream_of(part), [*_items(plan)]
    resources: list[Plain] = []
    for resource in part.make(inputs, *part.args):
        direction = _direction(resource, upstream)
        applying = [
            item
            for item in items
            # A gateway has one kind of listener, which is both inbound and outbound.
            if (direction in item.directions or (plan.is_gateway and item.directions))
            and resource["@type"] in _resource_types(item)
        ]
        site = Site(inputs, direction, False, upstream, dict(plan.callouts))
        resources.append(_with_fallbacks(resource, applying, site))
    return resources


def _resource_types(item: Listed) -> tuple[str, ...]:
    return item.extension.resource_types if item.extension else (LISTENER,)


def _with_fallbacks(resource: Plain, items: list[Listed], site: Site) -> Plain:
    """Return a patched resource, with what replaces it if Envoy rejects it."""
    versions: list[Plain] = []
    following: Plain | None = resource
    while following is not None:  # An earlier fallback needs the extensions too.
        versions.append({key: following[key] for key in following if key != FALLBACK})
        following = following.get(FALLBACK)
    patched = [_patched(version, items, site) for version in versions]
    if patched == versions:
        return resource
    needed = [item for item in items if item.is_required]
    required = [_patched(version, needed, site) for version in versions]
    if len(needed) < len(items):
        patched += required
    if required != versions:
        patched.append(_denying(versions[-1]))
    return with_fallbacks(patched)


def _patched(resource: Plain, items: list[Listed], site: Site) -> Plain:
    for item in items:
        resource = copy.deepcopy(resource)
        here = site._replace(is_required=item.is_required)
        if item.extension:
            item.extension.patch(resource, here)
        for chain in filter_chains(resource):
            # Chains can share their filters, which must not be patched twice.
            filters: list[Plain] = copy.deepcopy(chain.get("filters") or [])
            if filters:
                chain["filters"] = filters
            if problem := _patch_chain(item, filters, here):
                effect = "denies traffic" if item.is_required else "is skipped"
                site.inputs.report(
                    f"the Envoy extension {item.name} {effect}: {problem}"
                )
                if item.is_required:
                    chain["filters"] = [rbac.DENY_ALL, *filters]
    return resource


def _patch_chain(item: Listed, filters: list[Plain], site: Site) -> str:
    """Apply an extension to a filter chain, or return why that is not possible."""
    if item.extension is None:
        return item.problem
    try:
        item.extension.patch_chain(filters, site)
    except ValueError as error:
        return str(error)
    return ""


def _denying(resource: Plain) -> Plain:
    """Return a version of a resource that passes no traffic."""
    kind, name = resource["@type"], resource.get("name", "")
    state = {key: resource[key] for key in (COMPLETENESS,) if key in resource}
    if kind == clusters.CLUSTER:
        timeout = seconds(CONNECT_TIMEOUT)
        return {"@type": kind, "name": name, "connect_timeout": timeout, **state}
    if kind == endpoints.ENDPOINTS:
        return endpoints.assignment(resource["cluster_name"], [[]]) | state
    if kind == routes.ROUTES:
        return routes.table(name, [])
    closed = copy.deepcopy(resource)
    for chain in filter_chains(closed):
        chain["filters"] = [rbac.DENY_ALL, *(chain.get("filters") or ())]
    return closed
