"""The request rate limits of a service, which each of its sidecars enforces."""

from __future__ import annotations

from pyconsul.entry_kinds.service_defaults import (
    InstanceRateLimit,
    RouteRateLimit,
    ServiceDefaults,
)
from pyconsul.entry_kinds.service_router import ServiceRouteHTTPMatch
from pyconsul.mesh.envoy import routes
from pyconsul.mesh.envoy.extensions.base import RATE_LIMIT
from pyconsul.mesh.envoy.inputs import Inputs, Plain
from pyconsul.mesh.envoy.listeners import typed_filter
from pyconsul.types.errors import ConsulError

_ALWAYS = {"default_value": {"numerator": 100, "denominator": "HUNDRED"}}


def limited(inputs: Inputs, service: str, manager: Plain) -> Plain:
    """Return a sidecar's inbound connection manager with its service's rate limits.

    The filter comes after authorization, so that denied callers use no tokens.
    """
    settings = inputs.entry(ServiceDefaults, service).rate_limits
    limits = settings and settings.instance_level
    if not (limits and (limits.requests_per_second or limits.routes)):
        return manager
    try:
        limits.validate()  # A restored entry can have values that Envoy rejects.
    except ConsulError as error:
        inputs.report(f"service {service} has no rate limits: {error}")
        return manager
    config: Plain = manager["typed_config"]
    *checks, router = config["http_filters"]
    [host] = config["route_config"]["virtual_hosts"]
    [default] = host["routes"]
    by_path = [
        default
        | {
            "match": _match(limit),
            "typed_per_filter_config": {RATE_LIMIT: _filter(limit)["typed_config"]},
        }
        for limit in limits.routes or ()
    ]
    hosts = [host | {"routes": [*by_path, default]}]
    changes = {
        "http_filters": [*checks, _filter(limits), router],
        "route_config": config["route_config"] | {"virtual_hosts": hosts},
    }
    return manager | {"typed_config": config | changes}


def _match(limit: RouteRateLimit) -> Plain:
    paths = ServiceRouteHTTPMatch(
        path_exact=limit.path_exact,
        path_prefix=limit.path_prefix,
        path_regex=limit.path_regex,
    )
    return routes.request_match(paths)


def _filter(limit: InstanceRateLimit | RouteRateLimit) -> Plain:
    """Return the filter with one token bucket, or with none if there is no rate."""
    fields: Plain = {}
    if rate := limit.requests_per_second:
        bucket = {
            "max_tokens": limit.requests_max_burst or rate,
            "tokens_per_fill": rate,
            "fill_interval": "1s",
        }
        fields = {
            "token_bucket": bucket,
            "filter_enabled": _ALWAYS,
            "filter_enforced": _ALWAYS,
        }
    message = "http.local_ratelimit.v3.LocalRateLimit"
    return typed_filter(RATE_LIMIT, message, stat_prefix="local_ratelimit", **fields)
