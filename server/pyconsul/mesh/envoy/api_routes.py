"""Translate the ``http-route`` entries of an API gateway to Envoy virtual hosts."""

from __future__ import annotations

import itertools
import math
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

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
)
from pyconsul.entry_kinds.service_router import (
    ServiceRouteDestination,
    ServiceRouteHTTPMatch,
    ServiceRouteHTTPMatchQueryParam,
)
from pyconsul.lib.regex_check import pattern_problem
from pyconsul.mesh import route_guards
from pyconsul.mesh.chain_records import CompiledDiscoveryChain
from pyconsul.mesh.envoy import jwt_authn, routes
from pyconsul.mesh.envoy.inputs import Plain, with_fallbacks
from pyconsul.types.intentions import IntentionJWTProvider
from pyconsul.types.wire_fields import is_zero

Chains = Mapping[str, CompiledDiscoveryChain]
"""The chains of the valid backends. Requests for any other service get status 500."""
Attached = tuple[HTTPRoute, APIGatewayListener]
_Rule = tuple[HTTPRouteRule, APIGatewayListener]
_TOTAL_WEIGHT = 10_000
_MILLION = 1_000_000
_DENIALS_MAX = 256
"""An inherited rule with more combinations of claims denies all of its requests."""
_VARIABLE = re.compile(r"%[A-Z0-9_]+[%(:]")
_UNUSUAL_VARIABLE = re.compile(
    r"%(?!(?:REQ|RESP|START_TIME|PROTOCOL|HOSTNAME|(?:DOWN|UP)STREAM_(?:LOCAL|REMOTE)"
    r"_ADDRESS(?:_WITHOUT_PORT)?)[%(:])[A-Z0-9_]+[%(:]"
)
_INVALID_BACKEND: Plain = {"direct_response": {"status": 500}}
_FORBIDDEN: Plain = {"direct_response": {"status": 403}}
_UNAUTHORIZED: Plain = {
    "direct_response": {"status": 401},
    "response_headers_to_add": [
        {"header": {"key": "www-authenticate", "value": "Bearer"}}
    ],
}


def route_table(name: str, hosts: list[Plain], *, checks_tokens: bool) -> Plain:
    """Return a port's routes, with fallbacks in which only the suspect rules fail.

    Only Envoy knows its variables. It rejects the whole table for an unknown one and
    keeps the previous routes, which might lack a JWT requirement.
    """
    versions = [hosts]
    for pattern in (_UNUSUAL_VARIABLE, _VARIABLE):
        safer = [
            host | {"routes": [_unless_it_has(pattern, one) for one in host["routes"]]}
            for host in hosts
        ]
        versions += [safer] * (safer != versions[-1])
    if checks_tokens:
        versions.append([])
    # A port mapping changes the port in the Host header.
    any_port = {"ignore_port_in_host_matching": True}
    return with_fallbacks([routes.table(name, one) | any_port for one in versions])


def _unless_it_has(pattern: re.Pattern[str], route: Plain) -> Plain:
    actions = str({key: route[key] for key in route if key != "match"})
    is_suspect = pattern.search(actions)
    return {"match": route["match"], **_INVALID_BACKEND} if is_suspect else route


def virtual_hosts(
    gateway: str, port: APIGatewayListener, attached: Iterable[Attached], chains: Chains
) -> Iterator[Plain]:
    """Yield a virtual host for each host name, with the rules of all of its routes.

    ``port`` is the first of the listeners that share the port.
    """
    by_host: dict[str, list[_Rule]] = {}
    for route, listener in sorted(attached, key=lambda pair: pair[0].name):
        for host in listener.hostnames(route.hostnames):
            rules = by_host.setdefault(host, [])
            rules += [(rule, listener) for rule in route.rules or ()]
    protected = [
        (rule, listener)
        for host, rules in by_host.items()
        if host.startswith("*")
        for rule, listener in rules
        if _has_own_jwt(rule)
    ]
    for host, rules in sorted(by_host.items()):
        inherited: list[tuple[HTTPMatch, Plain]] = []
        guarded = [pair for pair in rules if _has_own_jwt(pair[0])]
        # Envoy uses only the most specific host, which would bypass the wildcard's JWT.
        if protected and not host.startswith("*"):
            served = {name for rule, _ in rules for name in route_guards.services(rule)}
            for rule, listener in protected:
                if served & route_guards.services(rule):
                    inherited += _matching(rule, _denials(rule, listener), None)
                    guarded.append((rule, listener))
        listed: list[tuple[HTTPMatch, Plain]] = []
        for rule, listener in rules:
            if inherited:
                listed += _guards(rule, listener, inherited)
            listed += _rule_routes(rule, listener, chains)
        listed.sort(key=lambda pair: route_guards.precedence(pair[0]), reverse=True)
        checksum = zlib.crc32(host.encode(errors="replace"))
        yield {
            "name": f"{gateway}-{port.name}-{checksum:x}",
            "domains": [host, f"{host}:{port.port}"],
            "routes": [*_parameter_guards(guarded), *(route for _, route in listed)],
        }


def _has_own_jwt(rule: HTTPRouteRule) -> bool:
    return not all(map(is_zero, rule.jwt_levels()))


def _parameter_guards(guarded: list[_Rule]) -> Iterator[Plain]:
    """Yield the denials for paths whose ``;`` parameters hide them from a JWT rule."""
    for rule, listener in guarded:
        denials = _denials(rule, listener)
        for match in rule.matches or [route_guards.ANY_REQUEST]:
            if any(map(pattern_problem, match.patterns())):
                continue
            pattern = route_guards.with_parameters(match.path)
            hidden = replace(match, path=HTTPPathMatch(match="regex", value=pattern))
            conditions = _conditions(hidden)
            for denial in denials:
                yield denial | {"match": conditions | denial.get("match", {})}


def _guards(
    rule: HTTPRouteRule,
    listener: APIGatewayListener,
    inherited: list[tuple[HTTPMatch, Plain]],
) -> Iterator[tuple[HTTPMatch, Plain]]:
    """Yield the inherited denials, restricted to the requests of one rule.

    They have the rule's own precedence, so they precede it wherever it is sorted.
    """
    is_public = not listener.accepted_tokens(*rule.jwt_levels())
    for own, route in _matching(rule, [{}], None):
        for match, denial in inherited:
            if route_guards.inherits(own, match, is_public=is_public):
                if route_guards.precedence(match) > route_guards.precedence(own):
                    yield own, denial  # No later rule can be an exception.
                    continue
                for both in _intersection(route["match"], denial["match"]):
                    yield own, denial | {"match": both}


def _intersection(one: Plain, other: Plain) -> Iterator[Plain]:
    """Yield the Envoy matches for the requests that satisfy two matches.

    A route has one path condition, so the second tests the ``:path`` header. That
    includes the query, which a regular expression does not expect. Of two regular
    expressions only that of ``other`` is kept, so the result can match more requests.
    """
    if "safe_regex" in other:
        one, other = other, one
    both = one | {
        key: one.get(key, []) + other[key]
        for key in ("headers", "query_parameters", "dynamic_metadata")
        if key in other
    }
    tests = [{"prefix": other.get("prefix", "/")}]
    if "path" in other:
        tests = [{"exact": other["path"]}, {"prefix": other["path"] + "?"}]
    for test in tests:
        path = {"name": ":path", "string_match": test}
        yield both | {"headers": [*both.get("headers", ()), path]}


def _denials(rule: HTTPRouteRule, listener: APIGatewayListener) -> list[Plain]:
    """Return the outcomes for requests without an accepted JWT; others match none."""
    tokens = listener.accepted_tokens(*rule.jwt_levels())
    alternatives = [jwt_authn.route_conditions(provider) for provider in tokens]
    if math.prod(map(len, alternatives)) > _DENIALS_MAX:
        return [_FORBIDDEN]
    # One condition of each provider must fail. The first ones mean "no valid token".
    return [
        (_FORBIDDEN if at else _UNAUTHORIZED)
        | {"match": {"dynamic_metadata": [one | {"invert": True} for one in failing]}}
        for at, failing in enumerate(itertools.product(*alternatives))
        if failing
    ]


def _rule_routes(
    rule: HTTPRouteRule, listener: APIGatewayListener, chains: Chains
) -> Iterator[tuple[HTTPMatch, Plain]]:
    """Return a rule's Envoy routes in order, each with the match that it implements."""
    services = rule.services or []
    holders = [rule, *services] if len(services) == 1 else [rule]
    rewrites = [holder.filters.url_rewrite for holder in holders]
    paths = [rewrite.path for rewrite in rewrites if rewrite is not None]
    rewrite = next(filter(None, reversed(paths)), "") if paths else None
    if rewrite and not rewrite.startswith("/"):  # Consul accepts a relative path.
        rewrite = f"/{rewrite}"
    outcomes = _outcomes(rule, holders, chains)
    if tokens := listener.accepted_tokens(*rule.jwt_levels()):
        outcomes = _with_tokens(outcomes, tokens)
    return _matching(rule, outcomes, rewrite)


def _matching(
    rule: HTTPRouteRule, outcomes: list[Plain], rewrite: str | None
) -> Iterator[tuple[HTTPMatch, Plain]]:
    """Yield an Envoy route for each of a rule's matches and each outcome."""
    for match in rule.matches or [route_guards.ANY_REQUEST]:
        # One invalid pattern would make Envoy reject all routes of the port.
        if any(map(pattern_problem, match.patterns())):
            continue
        for conditions, path in _by_segment(_conditions(match), rewrite):
            for outcome in outcomes:
                route = outcome | {"match": conditions | outcome.get("match", {})}
                if path and "route" in route:
                    route["route"] = route["route"] | {"prefix_rewrite": path}
                yield match, route


def _by_segment(match: Plain, rewrite: str | None) -> Iterator[tuple[Plain, str]]:
    """Yield Envoy's matches for whole path segments, and what replaces each one.

    As in the Kubernetes Gateway API, a trailing slash in the prefix or the rewrite
    makes no difference to the segments that follow, and an empty rewrite removes the
    prefix. Segments are kept whole, so a rewrite cannot create a dot segment.
    """
    conditions = dict(match)
    if (prefix := conditions.pop("prefix", None)) is None:
        yield match, rewrite or ""
        return
    if prefix := prefix.rstrip("/"):
        yield conditions | {"path": prefix}, "" if rewrite is None else rewrite or "/"
    below = "" if rewrite is None else rewrite.rstrip("/") + "/"
    yield conditions | {"prefix": f"{prefix}/"}, below


def _with_tokens(
    outcomes: list[Plain], tokens: list[IntentionJWTProvider]
) -> list[Plain]:
    """Let only requests with an accepted JWT reach the outcomes, and deny the others.

    The conditions are in the routes and not in a filter's per-route settings. A
    connection that an older listener without the JWT filter accepted is thus denied.
    """
    alternatives = [jwt_authn.route_conditions(provider) for provider in tokens]
    allowed = [
        outcome | {"match": outcome.get("match", {}) | {"dynamic_metadata": matchers}}
        for matchers in alternatives
        for outcome in outcomes
    ]
    verified = [
        _FORBIDDEN | {"match": {"dynamic_metadata": matchers[:1]}}
        for matchers in alternatives
        if matchers[1:]
    ]
    return [*allowed, *verified, _UNAUTHORIZED]


def _conditions(match: HTTPMatch) -> Plain:
    conditions = routes.request_match(_match(match))
    for header in conditions.get("headers", ()):
        # Otherwise, a missing header fails a comparison even if that is inverted.
        if header.get("invert_match") and "present_match" not in header:
            header["treat_missing_header_as_empty"] = True
    return conditions


def _match(match: HTTPMatch) -> ServiceRouteHTTPMatch:
    path = _test(match.path)
    return ServiceRouteHTTPMatch(
        path_exact=path.get("exact", ""),
        path_prefix=path.get("prefix", ""),
        path_regex=path.get("regex", ""),
        header=[
            ServiceRouteHTTPMatchHeader(
                name=header.name, invert=header.invert, **_test(header)
            )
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


def _outcomes(
    rule: HTTPRouteRule,
    holders: Sequence[HTTPRouteRule | HTTPService],
    chains: Chains,
) -> list[Plain]:
    """Return the Envoy routes for a rule's requests, without the rule's own match."""
    services = rule.weighted_services()
    valid = [service for service in services if service.name in chains]
    if not valid:
        return [_INVALID_BACKEND]
    is_split = len(rule.services or ()) > 1
    action = (
        _split(valid, chains) if is_split else _service_action(chains[valid[0].name])
    )
    action |= routes.destination_options(_destination(holders))
    forward: Plain = {"route": action, **_header_changes({}, *holders)}
    if len(valid) == len(services):
        return [forward]
    # Envoy takes this fraction and the split from one random number. The denominator
    # must be much larger than the total weight to keep the two independent.
    failing = round(_MILLION * (1 - _weight(valid) / _weight(services)))
    fraction = {"default_value": {"numerator": failing, "denominator": "MILLION"}}
    return [_INVALID_BACKEND | {"match": {"runtime_fraction": fraction}}, forward]


def _weight(services: list[HTTPService]) -> int:
    return sum(max(service.weight, 1) for service in services)


def _service_action(chain: CompiledDiscoveryChain) -> Plain:
    """Return the action of a service's splitter or resolver, skipping its router."""
    nodes = chain.nodes or {}
    node = nodes[chain.start_node]
    if node.routes:
        node = nodes[node.routes[-1].next_node]  # The last route is the default.
    return routes.action(chain, node)


def _split(services: list[HTTPService], chains: Chains) -> Plain:
    """Return the action that divides requests among services and their own splits."""
    total = _weight(services)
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
    """Return the timeouts and retries; later holders override earlier ones."""
    retry, timeouts = RetryFilter(), TimeoutFilter()
    for holder in holders:
        retry = holder.filters.retry_filter or retry
        timeouts = holder.filters.timeout_filter or timeouts
    return ServiceRouteDestination(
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
