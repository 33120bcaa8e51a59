"""Translate the ``http-route`` entries of an API gateway to Envoy virtual hosts."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter

from pyconsul.entry_kinds.api_gateway import APIGatewayListener
from pyconsul.entry_kinds.http import ServiceRouteHTTPMatchHeader
from pyconsul.entry_kinds.http_route import (
    HTTPHeaderMatch,
    HTTPMatch,
    HTTPPathMatch,
    HTTPQueryMatch,
    HTTPRoute,
    HTTPRouteRule,
    HTTPService,
    RetryFilter,
    TimeoutFilter,
    URLRewrite,
)
from pyconsul.entry_kinds.service_router import (
    ServiceRouteDestination,
    ServiceRouteHTTPMatch,
    ServiceRouteHTTPMatchQueryParam,
)
from pyconsul.lib.regex_check import pattern_problem
from pyconsul.mesh.chain_records import CompiledDiscoveryChain
from pyconsul.mesh.envoy import routes
from pyconsul.mesh.envoy.inputs import Plain

Chains = Mapping[str, CompiledDiscoveryChain]
_ANY_REQUEST = HTTPMatch(path=HTTPPathMatch(match="prefix", value="/"))
_TOTAL_WEIGHT = 10_000


def virtual_hosts(
    gateway: str, listener: APIGatewayListener, bound: list[HTTPRoute], chains: Chains
) -> Iterator[Plain]:
    """Yield a virtual host for each host name, with the rules of all of its routes."""
    by_host: dict[str, list[tuple[HTTPMatch, Plain]]] = {}
    for route in sorted(bound, key=attrgetter("name")):
        translated = [
            (match, envoy_route)
            for rule in route.rules or ()
            for action in [_rule_action(rule, chains)]
            for match in rule.matches or [_ANY_REQUEST]
            # One invalid pattern would make Envoy reject all routes of the port.
            if not any(map(pattern_problem, match.patterns()))
            for envoy_route in _routes(routes.request_match(_match(match)), action)
        ]
        for host in listener.hostnames(route.hostnames):
            by_host.setdefault(host, []).extend(translated)
    for host, listed in sorted(by_host.items()):
        listed.sort(key=lambda pair: _specificity(pair[0]), reverse=True)
        checksum = zlib.crc32(host.encode(errors="replace"))
        yield {
            "name": f"{gateway}-{listener.name}-{checksum:x}",
            "domains": [host, f"{host}:{listener.port}"],
            "routes": [route for _, route in listed],
        }


def _routes(match: Plain, action: Plain) -> Iterator[Plain]:
    """Yield the Envoy routes for one match of a rule."""
    prefix = match.get("prefix", "/")
    rewrite = action.get("route", {}).get("prefix_rewrite", "")
    if rewrite.endswith("/") and not prefix.endswith("/"):
        # As in the Kubernetes Gateway API, the slash after the prefix is not doubled.
        yield {"match": match | {"prefix": f"{prefix}/"}, **action}
    yield from routes.without_dot_segments({"match": match, **action})


def _specificity(match: HTTPMatch) -> tuple[int, int, int]:
    return len(match.path.value), len(match.headers or ()), len(match.query or ())


def _match(match: HTTPMatch) -> ServiceRouteHTTPMatch:
    path = _test(match.path)
    return ServiceRouteHTTPMatch(
        path_exact=path.get("exact", ""),
        path_prefix=path.get("prefix", ""),
        path_regex=path.get("regex", ""),
        header=[
            ServiceRouteHTTPMatchHeader(name=header.name, **_test(header))
            for header in match.headers or ()
        ],
        query_param=[
            ServiceRouteHTTPMatchQueryParam(name=parameter.name, **_test(parameter))
            for parameter in match.query or ()
        ],
        methods=[match.method] if match.method else None,
    )


def _test(test: HTTPPathMatch | HTTPHeaderMatch | HTTPQueryMatch) -> Plain:
    """Return a condition as a router's field, where an empty string means unset."""
    if test.match in ("exact", "regex"):
        return {test.match: test.value} if test.value else {"regex": "^$"}
    is_partial = test.match in ("prefix", "suffix")
    if is_partial and test.value and not isinstance(test, HTTPQueryMatch):
        return {test.match: test.value}
    return {"present": True}


def _rule_action(rule: HTTPRouteRule, chains: Chains) -> Plain:
    """Return the fields of an Envoy route, except its match."""
    if not rule.services:
        return {"direct_response": {"status": 500}}
    if len(rule.services) > 1:
        holders, action = [rule], _split(rule.services, chains)
    else:
        holders = [rule, *rule.services]
        action = _service_action(chains[rule.services[0].name])
    action |= routes.destination_options(_destination(holders))
    return {"route": action, **_header_changes({}, *holders)}


def _service_action(chain: CompiledDiscoveryChain) -> Plain:
    """Return the action of a service's splitter or resolver, skipping its router."""
    nodes = chain.nodes or {}
    node = nodes[chain.start_node]
    if node.routes:
        node = nodes[node.routes[-1].next_node]  # The last route is the default.
    return routes.action(chain, node)


def _split(services: list[HTTPService], chains: Chains) -> Plain:
    """Return the action that divides requests among services and their own splits."""
    total = sum(max(service.weight, 1) for service in services)
    shares: list[Plain] = []
    options: Plain = {}
    for service in services:
        action = _service_action(chains[service.name])
        whole = [{"name": action.pop("cluster", ""), "weight": _TOTAL_WEIGHT}]
        for share in action.pop("weighted_clusters", {"clusters": whole})["clusters"]:
            if share["weight"]:
                weight = max(round(share["weight"] * max(service.weight, 1) / total), 1)
                shares.append(_header_changes(share | {"weight": weight}, service))
        options = action | options  # A route has one timeout and one hash policy.
    return {"weighted_clusters": {"clusters": shares}, **options}


def _destination(
    holders: Sequence[HTTPRouteRule | HTTPService],
) -> ServiceRouteDestination:
    """Return the rewrite, timeouts and retries; later holders override earlier ones."""
    rewrite, retry, timeouts = URLRewrite(), RetryFilter(), TimeoutFilter()
    for holder in holders:
        rewrite = holder.filters.url_rewrite or rewrite
        retry = holder.filters.retry_filter or retry
        timeouts = holder.filters.timeout_filter or timeouts
    return ServiceRouteDestination(
        prefix_rewrite=rewrite.path,
        request_timeout=timeouts.request_timeout,
        idle_timeout=timeouts.idle_timeout,
        num_retries=retry.num_retries,
        retry_on=retry.retry_on,
        retry_on_status_codes=retry.retry_on_status_codes,
        retry_on_connect_failure=retry.retry_on_connect_failure,
    )


def _header_changes(fields: Plain, *holders: HTTPRouteRule | HTTPService) -> Plain:
    """Append the holders' header modifications to an Envoy route or cluster share."""
    for holder in holders:
        for message, filters in (
            ("request", holder.filters.headers),
            ("response", holder.response_filters.headers),
        ):
            for changes in filters or ():
                added = routes.message_modifications(message, changes.modifiers)
                fields |= {name: fields.get(name, []) + added[name] for name in added}
    return fields
