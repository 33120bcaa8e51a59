"""Apply the ``Config`` keys that affect all listeners or clusters of a proxy.

The resources of an upstream are shared among proxies, so these keys are applied to the
finished resources.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, NamedTuple

from pyconsul.mesh.envoy.clusters import CLUSTER
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.inputs import ADS, FALLBACK, Inputs, Plain, Proxy
from pyconsul.mesh.envoy.listeners import (
    EXPOSED_PREFIX,
    LISTENER,
    NO_TRACING,
    http,
    member,
    with_managers,
)
from pyconsul.mesh.envoy.settings import seconds, table
from pyconsul.mesh.proxy_keys import (
    HEADERS_KB_MAX,
    as_number,
    ignored_keys,
    number,
    text,
)
from pyconsul.types.durations import MILLISECOND

_TRACING = "envoy_listener_tracing_json"


class _Options(NamedTuple):
    tracing_json: str = ""
    max_headers_kb: int = 0
    fetch_timeout_ms: int | None = None
    """With 0, Envoy waits indefinitely."""


def with_proxy_options(
    inputs: Inputs,
    proxy: Proxy,
    parts: list[Fragment],
    encode: Callable[[str, str, Plain], bytes],
) -> list[Fragment]:
    """Return a proxy's ``parts`` with tracing, a header size and an xDS timeout."""
    config = proxy.config
    for problem in ignored_keys(proxy.settings):
        inputs.report(problem)
    if tracing := text(config, _TRACING):
        try:
            _check_tracing(inputs, tracing, encode)
        except (ValueError, RecursionError) as error:
            inputs.report(f"tracing is disabled: {error}")
            tracing = ""
    options = _Options(
        tracing,
        number(config, "max_request_headers_kb", HEADERS_KB_MAX),
        as_number(config.get("xds_fetch_timeout_ms")),
    )
    if options == _Options():
        return parts
    return [Fragment(_applied, (options, part)) for part in parts]


def _tracing(given: str) -> Plain:
    parsed: Any = json.loads(given)
    if not table(parsed):
        raise ValueError(f"{_TRACING}: expected a JSON object")
    return {name: parsed[name] for name in parsed if name != "@type"}


def _check_tracing(
    inputs: Inputs, given: str, encode: Callable[[str, str, Plain], bytes]
) -> None:
    """Raise ``ValueError`` for settings that would make every HTTP listener invalid."""
    manager = http(inputs, "", "http", "")["typed_config"]
    encode(_TRACING, "", manager | {"tracing": _tracing(given)})


def _applied(inputs: Inputs, options: _Options, part: Fragment) -> list[Plain]:
    source = ADS
    if options.fetch_timeout_ms is not None:
        timeout = seconds(options.fetch_timeout_ms * MILLISECOND)
        source = ADS | {"initial_fetch_timeout": timeout}

    def manager_fields(manager: Plain) -> Plain:
        fields: Plain = {}
        if options.max_headers_kb and not member(manager, "max_request_headers_kb"):
            fields["max_request_headers_kb"] = options.max_headers_kb
        if manager.get("tracing") is NO_TRACING and "rds" in manager:
            fields["rds"] = manager["rds"] | {"config_source": source}
        return fields

    def tracing_fields(manager: Plain) -> Plain:
        # Health checks and metrics scrapes are not traced.
        is_exposed = text(manager, "stat_prefix").startswith(EXPOSED_PREFIX)
        if is_exposed or manager.get("tracing") is not NO_TRACING:
            return {}
        return {"tracing": _tracing(options.tracing_json)}

    def changed(resource: Plain) -> Plain:
        if resource["@type"] == LISTENER:
            plain = with_managers(resource, manager_fields)
            if not options.tracing_json:
                return plain
            # If Envoy lacks the collector's cluster, it must still get intentions.
            traced = with_managers(plain, tracing_fields)
            return plain if traced == plain else traced | {FALLBACK: plain}
        is_eds = resource.get("eds_cluster_config") == {"eds_config": ADS}
        if resource["@type"] == CLUSTER and is_eds:
            return resource | {"eds_cluster_config": {"eds_config": source}}
        return resource

    return [changed(resource) for resource in part.make(inputs, *part.args)]
