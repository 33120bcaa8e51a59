"""Envoy route resources (RDS), which map requests to clusters."""

from __future__ import annotations

from collections.abc import Iterable
from urllib.parse import unquote

from pyconsul.entry_kinds.http import HTTPHeaderModifiers
from pyconsul.entry_kinds.ingress_gateway import IngressService
from pyconsul.entry_kinds.service_resolver import (
    HASH_POLICIES,
    HashPolicy,
    LoadBalancer,
)
from pyconsul.entry_kinds.service_router import (
    ServiceRouteDestination,
    ServiceRouteHTTPMatch,
)
from pyconsul.entry_kinds.service_splitter import ServiceSplit
from pyconsul.lib.regex_check import pattern_problem
from pyconsul.mesh.chain_records import (
    CompiledDiscoveryChain,
    DiscoveryGraphNode,
    DiscoveryRoute,
)
from pyconsul.mesh.envoy.chains import cluster_name
from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.mesh.envoy.rbac import header, method
from pyconsul.mesh.envoy.settings import seconds
from pyconsul.types.durations import SECOND

ROUTES = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration"
_ALL: Plain = {"prefix": "/"}
_HUNDREDTHS = 100
_REQUEST_TIMEOUT = 15 * SECOND
"""Envoy's default request timeout."""
_DOT_SEGMENT_STARTS = ("..", "./", ".%2", "%2e", "%2E")


def table(name: str, hosts: Iterable[Plain]) -> Plain:
    """Return a route configuration resource that listeners reference by name."""
    return {
        "@type": ROUTES,
        "name": name,
        "virtual_hosts": list(hosts),
        "validate_clusters": True,
    }


def inline(name: str, host: str, action: Plain) -> Plain:
    """Return an Envoy route configuration that applies ``action`` to every request.

    The result is meant to be embedded in a listener. ``host`` is the name of its only
    virtual host.
    """
    only = {"match": _ALL, "route": action}
    hosts = [{"name": host, "domains": ["*"], "routes": [only]}]
    return {"name": name, "virtual_hosts": hosts}


def of_chain(chain: CompiledDiscoveryChain, name: str, domains: list[str]) -> Plain:
    """Return an Envoy virtual host that routes requests as a discovery chain specifies.

    The virtual host matches the requests for ``domains``.
    """
    nodes = chain.nodes or {}
    start = nodes[chain.start_node]
    if start.routes is not None:
        routes = [
            guarded
            for route in filter(_can_match, start.routes)
            for guarded in _with_safe_rewrite(_route(chain, route))
        ]
    else:
        routes = [{"match": _ALL, "route": action(chain, start)}]
    return {"name": name, "domains": domains, "routes": routes}


def action(chain: CompiledDiscoveryChain, node: DiscoveryGraphNode) -> Plain:
    """Return the Envoy route action for a splitter or resolver node."""
    known = chain.targets or {}
    nodes = chain.nodes or {}

    def cluster(of: DiscoveryGraphNode) -> str:
        target = of.resolver.target if of.resolver else ""
        return cluster_name(chain, known[target])

    if node.splits is not None:
        shares = [
            {
                "name": cluster(nodes[split.next_node]),
                "weight": round(split.weight * _HUNDREDTHS),
                **header_modifications(split.definition),
            }
            for split in node.splits
        ]
        fields: Plain = {"weighted_clusters": {"clusters": shares}}
    else:
        fields = {"cluster": cluster(node)}
    ends = [nodes[split.next_node] for split in node.splits or ()] or [node]
    timeouts = [end.resolver.request_timeout for end in ends if end.resolver]
    if any(timeouts):  # A route has one timeout for all of its splits.
        fields["timeout"] = seconds(
            max(timeout or _REQUEST_TIMEOUT for timeout in timeouts)
        )
    # A route also has one list of hash policies.
    hashing = (hash_policies(part.load_balancer) for part in (node, *ends))
    return fields | next(filter(None, hashing), fields)


def header_modifications(
    given: ServiceRouteDestination | ServiceSplit | IngressService | None,
) -> Plain:
    """Return the Envoy fields that add, set or remove request and response headers.

    ``given`` holds the configured header changes. The fields can be used in an Envoy
    route, weighted cluster or virtual host.
    """
    if given is None:
        return {}
    return {
        **message_modifications("request", given.request_headers),
        **message_modifications("response", given.response_headers),
    }


def message_modifications(message: str, given: HTTPHeaderModifiers | None) -> Plain:
    """Return the Envoy fields that change a ``request`` or ``response``'s headers."""
    if given is None:
        return {}
    added = [
        {"header": {"key": name, "value": value}, "append_action": how}
        for how, headers in (
            ("OVERWRITE_IF_EXISTS_OR_ADD", given.set),
            ("APPEND_IF_EXISTS_OR_ADD", given.add),
        )
        for name, value in sorted((headers or {}).items())
    ]
    return {
        f"{message}_headers_to_add": added,
        f"{message}_headers_to_remove": given.remove or [],
    }


def _can_match(route: DiscoveryRoute) -> bool:
    """Return whether all regular expressions in a route's match are valid.

    A single invalid route makes Envoy reject the whole route configuration.
    """
    http = route.definition.http if route.definition else None
    if http is None:
        return True
    patterns = [http.path_regex, *(match.regex for match in http.header or ())]
    patterns += [match.regex for match in http.query_param or ()]
    return not any(map(pattern_problem, patterns))


def _route(chain: CompiledDiscoveryChain, route: DiscoveryRoute) -> Plain:
    definition = route.definition
    http = definition.http if definition else None
    fields = action(chain, (chain.nodes or {})[route.next_node])
    destination = definition.destination if definition else None
    if destination:
        fields |= destination_options(destination)
    return {
        "match": request_match(http) if http else _ALL,
        "route": fields,
        **header_modifications(destination),
    }


def _with_safe_rewrite(route: Plain) -> list[Plain]:
    """Return a route, after routes that keep its rewrite from adding ``//`` or ``..``.

    Envoy rewrites after it normalizes. If the prefix ``/v1`` becomes ``/public/``, then
    ``/v1../admin`` becomes ``/public/../admin``. The matches are literal, because a
    foreign bootstrap limits the size of regular expressions.
    """
    conditions = dict(route["match"])
    prefix = conditions.pop("prefix", "/")  # Other matches replace the whole path.
    rewrite = route.get("route", {}).get("prefix_rewrite")
    last_segment = unquote(rewrite or "").rpartition("/")[2]
    if not rewrite or prefix.endswith("/") or last_segment not in ("", "."):
        return [route]
    paths = [{"prefix": prefix + start} for start in _DOT_SEGMENT_STARTS]
    rejections: list[Plain] = [
        {"match": path | conditions, "direct_response": {"status": 404}}
        for path in (*paths, {"path": f"{prefix}."})
    ]
    if rewrite.endswith("/"):  # The slash after the prefix must not be doubled.
        return [
            route | {"match": {"prefix": f"{prefix}/"} | conditions},
            *rejections,
            route,
        ]
    return [*rejections, route]


def request_match(http: ServiceRouteHTTPMatch) -> Plain:
    """Return Envoy's ``RouteMatch`` message for a route's conditions."""
    fields: Plain = dict(_ALL)
    if http.path_exact:
        fields = {"path": http.path_exact}
    elif http.path_prefix:
        fields = {"prefix": http.path_prefix}
    elif http.path_regex:
        # Envoy does not apply case_sensitive to regular expressions.
        flags = "(?i)" if http.case_insensitive else ""
        fields = {"safe_regex": {"regex": flags + http.path_regex}}
    if http.case_insensitive:
        fields["case_sensitive"] = False
    headers = [header(condition) for condition in http.header or ()]
    if http.methods:
        headers.append(method(http.methods))
    if headers:
        fields["headers"] = headers
    if http.query_param:
        fields["query_parameters"] = [
            {
                "name": parameter.name,
                **_parameter(parameter.present, parameter.exact, parameter.regex),
            }
            for parameter in http.query_param
        ]
    return fields


def _parameter(present: bool, exact: str, regex: str) -> Plain:
    if present:
        return {"present_match": True}
    text = {"exact": exact} if exact else {"safe_regex": {"regex": regex}}
    return {"string_match": text}


def destination_options(destination: ServiceRouteDestination) -> Plain:
    """Return the fields of a route action for rewrites, timeouts and retries."""
    fields: Plain = {}
    if destination.prefix_rewrite:
        fields["prefix_rewrite"] = destination.prefix_rewrite
    for name, timeout in (
        ("timeout", destination.request_timeout),
        ("idle_timeout", destination.idle_timeout),
    ):
        if timeout:  # A negative timeout means no limit, which is 0 in Envoy.
            fields[name] = seconds(max(timeout, 0))
    causes = list(destination.retry_on or ())
    if destination.retry_on_connect_failure and "connect-failure" not in causes:
        causes.append("connect-failure")
    retry: Plain = {}
    if destination.retry_on_status_codes:
        causes.append("retriable-status-codes")
        retry["retriable_status_codes"] = destination.retry_on_status_codes
    if destination.num_retries:
        retry["num_retries"] = destination.num_retries
    if causes or retry:
        fields["retry_policy"] = {"retry_on": ",".join(causes), **retry}
    return fields


def hash_policies(balancer: LoadBalancer | None) -> Plain:
    """Return the route action's fields for a load balancer that hashes requests."""
    if balancer is None or balancer.policy not in HASH_POLICIES:
        return {}
    policies = [_policy(policy) for policy in balancer.hash_policies or ()]
    return {"hash_policy": policies} if policies else {}


def _policy(policy: HashPolicy) -> Plain:
    fields: Plain
    if policy.source_ip:
        fields = {"connection_properties": {"source_ip": True}}
    elif policy.field == "header":
        fields = {"header": {"header_name": policy.field_value}}
    elif policy.field == "query_parameter":
        fields = {"query_parameter": {"name": policy.field_value}}
    else:
        cookie: Plain = {"name": policy.field_value}
        config = policy.cookie_config
        if config and (config.session or config.ttl > 0):
            cookie["ttl"] = "0s" if config.session else seconds(config.ttl)
        if config and config.path:
            cookie["path"] = config.path
        fields = {"cookie": cookie}
    return {**fields, "terminal": True} if policy.terminal else fields
