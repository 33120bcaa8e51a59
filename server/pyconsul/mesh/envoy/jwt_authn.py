"""Envoy's JWT filter, and the RBAC conditions on the tokens that it has verified.

The filter rejects nothing. It stores each verified payload as metadata, and the RBAC
filter decides. A provider that Envoy could not load is left out, so that its tokens are
denied. Envoy would otherwise reject the listener and keep the previous intentions.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import NamedTuple

from pyconsul.entry_kinds.jwt_provider import (
    BASE_INTERVAL,
    JWKSCluster,
    JWTProvider,
    RemoteJWKS,
    decode_base64,
)
from pyconsul.mesh.envoy import clusters, tls
from pyconsul.mesh.envoy.addresses import address, is_ip
from pyconsul.mesh.envoy.inputs import Inputs, Plain
from pyconsul.mesh.envoy.listeners import typed_filter
from pyconsul.mesh.envoy.settings import CONNECT_TIMEOUT, seconds
from pyconsul.types.durations import MILLISECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.intentions import IntentionJWTProvider, IntentionJWTRequirement
from pyconsul.types.wire_fields import is_zero
from pyconsul_support.bounded import memoize

FILTER = "envoy.filters.http.jwt_authn"
_REQUEST_TIMEOUT_MS = 5000


class _Provider(NamedTuple):
    """A provider's part of the filter, and the cluster of its key server."""

    config: Plain
    cluster: Plain | None = None


def http_filters(inputs: Inputs, service: str) -> list[Plain]:
    """Return the filter for the tokens that a service's intentions require, if any."""
    return verifying_filters(inputs, _of_intentions(inputs, service))


def verifying_filters(
    inputs: Inputs, names: Iterable[str], *, for_routes: bool = False
) -> list[Plain]:
    """Return the filter that verifies the tokens of the named providers, if any.

    With ``for_routes``, Envoy selects the route again after it has verified a token.
    """
    providers = _providers(inputs, names)
    if not providers:
        return []
    optional: list[Plain] = [
        _any_of({"provider_name": name}, {"allow_missing_or_failed": {}})
        for name in providers
    ]
    requires = {"requires_all": {"requirements": optional}}
    rule = {
        "match": {"prefix": "/"},
        "requires": requires if optional[1:] else optional[0],
    }
    more = {"clear_route_cache": True} if for_routes else {}
    configs = {name: provider.config | more for name, provider in providers.items()}
    message = "http.jwt_authn.v3.JwtAuthentication"
    return [typed_filter(FILTER, message, providers=configs, rules=[rule])]


def key_server_clusters(inputs: Inputs, service: str) -> list[Plain]:
    """Return the clusters from which a service's proxy fetches remote key sets."""
    return provider_clusters(inputs, _of_intentions(inputs, service))


def provider_clusters(inputs: Inputs, names: Iterable[str]) -> list[Plain]:
    """Return the clusters of the named providers' key servers."""
    providers = _providers(inputs, names).values()
    return [provider.cluster for provider in providers if provider.cluster]


def conditions(
    inputs: Inputs, requirement: IntentionJWTRequirement
) -> list[list[Plain]]:
    """Return the RBAC conditions for each provider, of which one set must hold."""
    alternatives: list[list[Plain]] = []
    for provider in requirement.providers or ():
        payload = _payload_key(provider.name)
        issuer = provider.name and inputs.entry(JWTProvider, provider.name).issuer
        verified = [_claim([payload, "iss"], issuer) if issuer else _claim([payload])]
        # Envoy rejects an empty key, and no token has the one that replaces it.
        claims = [
            _claim([payload, *(key or "\x01" for key in claim.path or ())], claim.value)
            for claim in provider.verify_claims or ()
        ]
        alternatives.append(verified + claims)
    return alternatives


def route_conditions(provider: IntentionJWTProvider) -> list[Plain]:
    """Return a route's metadata matchers for a verified token and for each claim.

    A claim must equal the value, or be a list that contains it.
    """
    payload = _payload_key(provider.name)
    matchers = [_metadata([payload], {"present_match": True})]
    for claim in provider.verify_claims or ():
        equal = {"string_match": {"exact": claim.value}}
        tests = [equal, {"list_match": {"one_of": equal}}]
        path = [payload, *(key or "\x01" for key in claim.path or ())]
        matchers.append(_metadata(path, {"or_match": {"value_matchers": tests}}))
    return matchers


def _metadata(path: list[str], test: Plain) -> Plain:
    return {"filter": FILTER, "path": [{"key": key} for key in path], "value": test}


def _claim(path: list[str], value: str | None = None) -> Plain:
    test = (
        {"present_match": True} if value is None else {"string_match": {"exact": value}}
    )
    return {"metadata": _metadata(path, test)}


def _any_of(*requirements: Plain) -> Plain:
    return {"requires_any": {"requirements": [*requirements]}}


def _payload_key(provider: str) -> str:
    return f"jwt_payload_{provider.lower()}"


def _of_intentions(inputs: Inputs, service: str) -> list[str]:
    intentions = inputs.intentions(service)
    return [name for intention in intentions for name in intention.jwt_providers()]


def _providers(inputs: Inputs, names: Iterable[str]) -> dict[str, _Provider]:
    """Return the usable providers among the named ones, and report the others."""
    providers: dict[str, _Provider] = {}
    for name in filter(None, dict.fromkeys(map(str.lower, names))):
        try:
            providers[name] = _provider(inputs, inputs.entry(JWTProvider, name))
        except (ConsulError, ValueError) as error:
            inputs.report(f"all tokens of JWT provider {name} are denied: {error}")
    return providers


def _provider(inputs: Inputs, entry: JWTProvider) -> _Provider:
    if entry.key_set is None:
        raise ValueError("its config entry does not exist")
    entry.validate()  # A restored entry can have values that Envoy rejects.
    locations = entry.locations or ()
    headers = [place.header for place in locations if place.header]
    config: Plain = {
        "issuer": entry.issuer,
        "audiences": entry.audiences or [],
        "payload_in_metadata": _payload_key(entry.name),
        "clock_skew_seconds": entry.clock_skew_seconds,
        "from_headers": [
            {"name": header.name, "value_prefix": header.value_prefix}
            for header in headers
        ],
        "from_params": [at.query_param.name for at in locations if at.query_param],
        "from_cookies": [at.cookie.name for at in locations if at.cookie],
        "forward": any(header.forward for header in headers),
    }
    if forwarding := entry.forwarding:
        config["forward_payload_header"] = forwarding.header_name
        config["pad_forward_payload_header"] = forwarding.pad_forward_payload_header
    if entry.cache_config:
        config["jwt_cache_config"] = {"jwt_cache_size": entry.cache_config.size}
    if remote := entry.key_set.remote:
        name = f"jwks_cluster_{entry.name}"
        config["remote_jwks"] = _remote_key_set(remote, name)
        return _Provider(config, _cluster(inputs, remote, name))
    if local := entry.key_set.local:
        config["local_jwks"] = (
            {"inline_string": _inline_key_set(local.jwks)}
            if local.jwks
            else {"filename": local.filename}
        )
    return _Provider(config)


@memoize()
def _inline_key_set(encoded: str) -> str:
    """Decode a key set; raises ``ValueError`` unless it has a usable key."""
    import jwt  # The import takes long, and few proxies need it.

    text = decode_base64(encoded).decode()
    try:
        jwt.PyJWKSet.from_dict(json.loads(text))
    except jwt.PyJWTError, AttributeError, TypeError, ValueError, RecursionError:
        raise ValueError("its JWKS is not a key set with a usable key") from None
    return text


def _remote_key_set(remote: RemoteJWKS, cluster: str) -> Plain:
    timeout = seconds((remote.request_timeout_ms or _REQUEST_TIMEOUT_MS) * MILLISECOND)
    fields: Plain = {
        "http_uri": {"uri": remote.uri, "cluster": cluster, "timeout": timeout},
        "async_fetch": {"fast_listener": remote.fetch_asynchronously},
    }
    if remote.cache_duration:
        fields["cache_duration"] = seconds(remote.cache_duration)
    if retry := remote.retry_policy:
        policy: Plain = {"num_retries": retry.num_retries}
        fields["retry_policy"] = policy
        if pauses := retry.retry_policy_back_off:
            base = pauses.base_interval or BASE_INTERVAL
            policy["retry_back_off"] = {
                "base_interval": seconds(base),
                "max_interval": seconds(pauses.max_interval or 10 * base),
            }
    return fields


def _cluster(inputs: Inputs, remote: RemoteJWKS, name: str) -> Plain:
    host, port, uses_tls = remote.server()
    settings = remote.cluster or JWKSCluster()
    timeout = settings.connect_timeout or CONNECT_TIMEOUT
    cluster = clusters.static_cluster(name, timeout, address(host, port))
    if not is_ip(host):
        is_logical = settings.discovery_type == "LOGICAL_DNS"
        cluster["type"] = "LOGICAL_DNS" if is_logical else "STRICT_DNS"
        cluster["dns_lookup_family"] = "V4_PREFERRED"
    if uses_tls:
        cluster["transport_socket"] = tls.server_verifying_socket(
            host, _trusted_ca(inputs, remote)
        )
    return cluster


def _trusted_ca(inputs: Inputs, remote: RemoteJWKS) -> Plain:
    """Return the data source of the CAs that can certify the key server."""
    if ca := remote.trusted_ca:
        sources = {
            "filename": ca.filename,
            "environment_variable": ca.environment_variable,
            "inline_string": ca.inline_string or ca.inline_bytes,
        }
        return {source: value for source, value in sources.items() if value}
    settings = remote.cluster and remote.cluster.tls_certificates
    if settings and not is_zero(settings.ca_certificate_provider_instance):
        # The host's CAs would accept key servers that the plugin's CAs do not.
        raise ValueError(
            "certificate provider plugins are not supported; set TrustedCA"
        )
    # Envoy has no default trust store, and the path of one depends on its image.
    if not (roots := inputs.system_roots()):
        raise ValueError("the agent's host has no CA certificates; set TrustedCA")
    return {"inline_string": roots}
