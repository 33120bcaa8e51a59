"""Translation of intentions to Envoy RBAC filters for connections and requests."""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul.entry_kinds.http import ServiceRouteHTTPMatchHeader
from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.mesh.envoy import jwt_authn
from pyconsul.mesh.envoy.inputs import Inputs, Plain
from pyconsul.mesh.envoy.listeners import GRPC_FILTERS, typed_filter
from pyconsul.mesh.envoy.principals import (
    IDENTITY_HEADER,
    Principals,
    forwarded_identity,
)
from pyconsul.mesh.intentions import Requests, RuleException, TokenCondition, exceptions
from pyconsul.types.intentions import (
    IntentionHTTPHeaderPermission,
    IntentionHTTPPermission,
)

_GRPC_FILTERS = [grpc_filter["name"] for grpc_filter in GRPC_FILTERS]
_REMOVE_IDENTITY = typed_filter(
    "envoy.filters.http.header_mutation",
    "http.header_mutation.v3.HeaderMutation",
    mutations={"request_mutations": [{"remove": IDENTITY_HEADER}]},
)
DENY_ALL = typed_filter(
    "envoy.filters.network.rbac",
    "network.rbac.v3.RBAC",
    rules={},
    stat_prefix="unsupported_extension",
)
"""A network filter that closes every connection."""


def network(inputs: Inputs, service: str) -> Plain:
    """Return the network RBAC filter that authorizes connections to a service."""
    if any(
        intention.jwt and intention.is_l7 for intention in inputs.intentions(service)
    ):
        inputs.report(
            f"service {service} denies the sources that need a JWT, because its "
            "protocol is not HTTP-based"
        )
    return typed_filter(
        "envoy.filters.network.rbac",
        "network.rbac.v3.RBAC",
        rules=_rules(inputs, service, http=False),
        stat_prefix="connect_authz",
    )


def secure_requests(inputs: Inputs, service: str, manager: Plain) -> Plain:
    """Return the HTTP connection manager ``manager`` with intention enforcement added.

    The JWT and RBAC filters are placed after the gRPC filters and before any other HTTP
    filter.
    """
    rules = _rules(inputs, service, http=True)
    rbac = typed_filter("envoy.filters.http.rbac", "http.rbac.v3.RBAC", rules=rules)
    config: Plain = manager.get("typed_config") or {}
    filters: list[Plain] = list(config.get("http_filters") or ())
    at = 0
    while at < len(filters) and filters[at].get("name") in _GRPC_FILTERS:
        at += 1
    added = [*jwt_authn.http_filters(inputs, service), rbac]
    filters[at:at] = added
    mesh = inputs.entry(Mesh)
    if inputs.peers(service):
        # The rules read the identity of a peer's service from this header.
        config = config | forwarded_identity("APPEND_FORWARD")
        if mesh.http and mesh.http.sanitize_x_forwarded_client_cert:
            filters.insert(at + len(added), _REMOVE_IDENTITY)
    return {**manager, "typed_config": {**config, "http_filters": filters}}


def _rules(inputs: Inputs, service: str, *, http: bool) -> Plain:
    """Return the Envoy RBAC rules that enforce a destination's intentions.

    If connections are allowed by default, the rules list the sources to deny. Otherwise
    they list the sources to allow. ``http`` says whether the proxy sees HTTP requests.
    """
    allows = inputs.settings.default_allows
    listed = exceptions(inputs.intentions(service), default_allows=allows, http=http)
    principals = Principals(inputs, service, http=http)
    unknown = [exception for exception in listed if not principals.knows(exception)]
    listed = [exception for exception in listed if principals.knows(exception)]
    policies: Plain = {}

    def principal(exception: RuleException) -> Plain:
        return _with_token(inputs, "id", principals.of(exception), exception.token)

    whole = [principal(exception) for exception in listed if not exception.requests]
    if unknown and allows and http:
        whole.append(principals.unidentified())
    if whole:
        policies["consul-intentions-layer4"] = {
            "permissions": [{"any": True}],
            "principals": whole,
        }
    for at, exception in enumerate(listed):
        if exception.requests:
            policies[f"consul-intentions-layer7-{at}"] = {
                "permissions": [
                    _with_token(inputs, "rule", _permission(requests), requests.token)
                    for requests in exception.requests
                ],
                "principals": [principal(exception)],
            }
    rules: Plain = {"action": "DENY"} if allows else {}
    return {**rules, "policies": policies} if policies else rules


def _with_token(
    inputs: Inputs, noun: str, matcher: Plain, token: TokenCondition | None
) -> Plain:
    """Add a JWT condition to a principal (an ``id``) or a permission (a ``rule``)."""
    if token is None:
        return matcher

    def joined(operator: str, parts: list[Plain]) -> Plain:
        return {f"{operator}_{noun}s": {f"{noun}s": parts}} if parts[1:] else parts[0]

    alternatives = jwt_authn.conditions(inputs, token.requirement)
    is_met = joined("or", [joined("and", conditions) for conditions in alternatives])
    return joined("and", [matcher, is_met if token.is_met else {f"not_{noun}": is_met}])


def _permission(requests: Requests) -> Plain:
    if not requests.unless:
        return _http_matcher(requests.like)
    others = [{"not_rule": _http_matcher(earlier)} for earlier in requests.unless]
    return {"and_rules": {"rules": [_http_matcher(requests.like), *others]}}


def _http_matcher(http: IntentionHTTPPermission) -> Plain:
    rules: list[Plain] = []
    for how, value in (
        ("exact", http.path_exact),
        ("prefix", http.path_prefix),
        ("safe_regex", http.path_regex and {"regex": http.path_regex}),
    ):
        if value:
            rules.append({"url_path": {"path": {how: value}}})
            break
    rules += [{"header": header(condition)} for condition in http.header or ()]
    if http.methods:
        rules.append({"header": method(http.methods)})
    if not rules:
        return {"any": True}
    return rules[0] if len(rules) == 1 else {"and_rules": {"rules": rules}}


def header(match: IntentionHTTPHeaderPermission | ServiceRouteHTTPMatchHeader) -> Plain:
    """Return an Envoy matcher for an HTTP header."""
    test: Plain = {"present_match": True}
    if not match.present:
        texts = {"exact": match.exact, "prefix": match.prefix, "suffix": match.suffix}
        given = ({how: text} for how, text in texts.items() if text)
        test = {"string_match": next(given, {"safe_regex": {"regex": match.regex}})}
    inverted = {"invert_match": True} if match.invert else {}
    return {"name": match.name, **test, **inverted}


def method(methods: Iterable[str]) -> Plain:
    """Return an Envoy matcher for any of the given HTTP methods."""
    regex = {"regex": "|".join(methods)}
    return {"name": ":method", "string_match": {"safe_regex": regex}}
