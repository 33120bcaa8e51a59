"""Translation of intentions to Envoy RBAC filters for connections and requests."""

from __future__ import annotations

import re
from collections.abc import Iterable
from urllib.parse import quote

from pyconsul.mesh.envoy.inputs import Inputs, Plain
from pyconsul.mesh.intentions import Requests, RuleException, exceptions
from pyconsul.mesh.normalization import connection_manager_fields
from pyconsul.types.intentions import (
    WILDCARD,
    IntentionHTTPHeaderPermission,
    IntentionHTTPPermission,
)

_FILTERS = "type.googleapis.com/envoy.extensions.filters."
_GRPC_FILTERS = (
    "envoy.filters.http.grpc_stats",
    "envoy.filters.http.grpc_http1_bridge",
)
_SPECIAL = re.compile(r"([\\.+*?()|\[\]{}^$])")
_PLAIN = "-_.~$&+,:;=@"
"""The characters that are not percent-encoded in SPIFFE IDs."""


def network(inputs: Inputs, service: str) -> Plain:
    """Return the network RBAC filter that authorizes connections to a service."""
    return {
        "name": "envoy.filters.network.rbac",
        "typed_config": {
            "@type": _FILTERS + "network.rbac.v3.RBAC",
            "rules": _rules(inputs, service, http=False),
            "stat_prefix": "connect_authz",
        },
    }


def secure_requests(inputs: Inputs, service: str, manager: Plain) -> Plain:
    """Return the HTTP connection manager ``manager`` with intention enforcement added.

    The result normalizes each request and authorizes it with an RBAC filter. The RBAC
    filter is placed after the gRPC filters and before any other HTTP filter.
    """
    rules = {
        "name": "envoy.filters.http.rbac",
        "typed_config": {
            "@type": _FILTERS + "http.rbac.v3.RBAC",
            "rules": _rules(inputs, service, http=True),
        },
    }
    config: Plain = manager.get("typed_config") or {}
    filters: list[Plain] = list(config.get("http_filters") or ())
    at = 0
    while at < len(filters) and filters[at].get("name") in _GRPC_FILTERS:
        at += 1
    filters.insert(at, rules)
    normalization = connection_manager_fields(inputs.entry("mesh", "mesh"))
    return {
        **manager,
        "typed_config": {**normalization, **config, "http_filters": filters},
    }


def _rules(inputs: Inputs, service: str, *, http: bool) -> Plain:
    """Return the Envoy RBAC rules that enforce the intentions for a destination
    service.

    If connections are allowed by default, the rules list the sources to deny. Otherwise
    they list the sources to allow. ``http`` says whether the proxy sees HTTP requests.
    """
    allows = inputs.settings.default_allows
    found = exceptions(inputs.intentions(service), default_allows=allows, http=http)
    policies: Plain = {}
    whole = [_principal(one) for one in found if not one.requests]
    if whole:
        policies["consul-intentions-layer4"] = {
            "permissions": [{"any": True}],
            "principals": whole,
        }
    for at, one in enumerate(found):
        if one.requests:
            policies[f"consul-intentions-layer7-{at}"] = {
                "permissions": [_permission(some) for some in one.requests],
                "principals": [_principal(one)],
            }
    rules: Plain = {"action": "DENY"} if allows else {}
    return {**rules, "policies": policies} if policies else rules


def _principal(one: RuleException) -> Plain:
    if not one.but_not:
        return _source(one.source)
    others = [{"not_id": _source(name)} for name in one.but_not]
    return {"and_ids": {"ids": [_source(one.source), *others]}}


def _source(name: str) -> Plain:
    # A service name can contain regular expression metacharacters.
    part = "[^/]+" if name == WILDCARD else _SPECIAL.sub(r"\\\1", quote(name, _PLAIN))
    uri = f"^spiffe://[^/]+/ns/default/dc/[^/]+/svc/{part}$"
    return {"authenticated": {"principal_name": {"safe_regex": {"regex": uri}}}}


def _permission(requests: Requests) -> Plain:
    if not requests.unless:
        return _http_matcher(requests.like)
    others = [{"not_rule": _http_matcher(one)} for one in requests.unless]
    return {"and_rules": {"rules": [_http_matcher(requests.like), *others]}}


def _http_matcher(one: IntentionHTTPPermission) -> Plain:
    rules: list[Plain] = []
    for how, value in (
        ("exact", one.path_exact),
        ("prefix", one.path_prefix),
        ("safe_regex", one.path_regex and {"regex": one.path_regex}),
    ):
        if value:
            rules.append({"url_path": {"path": {how: value}}})
            break
    rules += [{"header": _header(header)} for header in one.header or ()]
    if one.methods:
        rules.append({"header": method(one.methods)})
    if not rules:
        return {"any": True}
    return rules[0] if len(rules) == 1 else {"and_rules": {"rules": rules}}


def _header(one: IntentionHTTPHeaderPermission) -> Plain:
    return header(
        one.name,
        present=one.present,
        exact=one.exact,
        prefix=one.prefix,
        suffix=one.suffix,
        regex=one.regex,
        invert=one.invert,
    )


def header(
    name: str,
    *,
    present: bool,
    exact: str,
    prefix: str,
    suffix: str,
    regex: str,
    invert: bool,
) -> Plain:
    """Return an Envoy matcher for an HTTP header."""
    match: Plain = {"present_match": True}
    if not present:
        text: Plain = {"safe_regex": {"regex": regex}}
        for how, value in (("exact", exact), ("prefix", prefix), ("suffix", suffix)):
            if value:
                text = {how: value}
                break
        match = {"string_match": text}
    return {"name": name, **match, **({"invert_match": True} if invert else {})}


def method(methods: Iterable[str]) -> Plain:
    """Return an Envoy matcher for any of the given HTTP methods."""
    regex = {"regex": "|".join(methods)}
    return {"name": ":method", "string_match": {"safe_regex": regex}}
