"""Add Envoy access logs to listeners that have already been generated."""

from __future__ import annotations

import json
from typing import Any

from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.inputs import FALLBACK, Inputs, Plain, Proxy
from pyconsul.mesh.envoy.listeners import LISTENER
from pyconsul.mesh.envoy.settings import nested, table
from pyconsul.mesh.proxy_keys import text
from pyconsul.types.proxy_config import AccessLogsConfig

_LOGGERS = "type.googleapis.com/envoy.extensions.access_loggers."
_SINKS = {
    "stdout": "stream.v3.StdoutAccessLog",
    "stderr": "stream.v3.StderrAccessLog",
    "file": "file.v3.FileAccessLog",
}
_LOGGING_FILTERS = (".HttpConnectionManager", ".TcpProxy")
_NO_FILTER_CHAIN: Plain = {"response_flag_filter": {"flags": ["NR"]}}
"""An Envoy log filter that selects the connections that match no filter chain.

The listener logs only these, because its network filters log the other connections.
"""
_DEFAULT_FORMAT = {
    **{
        name: f"%{name.upper()}%"
        for name in (
            *("bytes_received", "bytes_sent", "connection_termination_details"),
            *("downstream_local_address", "downstream_remote_address", "duration"),
            *("protocol", "requested_server_name", "response_code"),
            *("response_code_details", "response_flags", "route_name", "start_time"),
            *("upstream_cluster", "upstream_host", "upstream_local_address"),
            "upstream_transport_failure_reason",
        )
    },
    "authority": "%REQ(:AUTHORITY)%",
    "method": "%REQ(:METHOD)%",
    "path": "%REQ(X-ENVOY-ORIGINAL-PATH?:PATH)%",
    "request_id": "%REQ(X-REQUEST-ID)%",
    "upstream_service_time": "%RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)%",
    "user_agent": "%REQ(USER-AGENT)%",
    "x_forwarded_for": "%REQ(X-FORWARDED-FOR)%",
}


def with_access_logs(
    inputs: Inputs, proxy: Proxy, parts: list[Fragment]
) -> list[Fragment]:
    """Return a proxy's Envoy configuration ``parts`` with access logging added.

    They are returned unchanged if the proxy's ``AccessLogs`` are disabled or invalid.
    """
    config = proxy.settings.access_logs
    if not config.enabled:
        return parts
    if problem := config.problem():
        inputs.report(f"access logs are disabled: {problem}")
        return parts
    return [Fragment(_logged, (config, part)) for part in parts]


def _logged(inputs: Inputs, config: AccessLogsConfig, part: Fragment) -> list[Plain]:
    # If Envoy cannot open the file, it must still get changed intentions.
    return [
        _logged_listener(resource, config) | {FALLBACK: resource}
        if resource["@type"] == LISTENER
        else resource
        for resource in part.make(inputs, *part.args)
    ]


def _logged_listener(listener: Plain, config: AccessLogsConfig) -> Plain:
    """Return a copy of an Envoy listener with access logging added.

    Access logs that a user-supplied listener already defines are not replaced.
    """
    log = access_log(config)
    chains = [
        {**chain, "filters": [_logged_filter(item, log) for item in chain["filters"]]}
        if table(chain) and isinstance(chain.get("filters"), list)
        else chain
        for chain in listener.get("filter_chains") or ()
    ]
    logged = {**listener, "filter_chains": chains} if chains else listener
    if config.disable_listener_logs:
        return logged
    return {"access_log": [{**log, "filter": _NO_FILTER_CHAIN}], **logged}


def _logged_filter(network_filter: Any, log: Plain) -> Any:
    typed = nested(network_filter, "typed_config") if table(network_filter) else {}
    if not text(typed, "@type").endswith(_LOGGING_FILTERS):
        return network_filter
    return {**network_filter, "typed_config": {"access_log": [log], **typed}}


def access_log(config: AccessLogsConfig) -> Plain:
    """Return the Envoy access log for enabled and valid settings."""
    log_format: Plain = {"json_format": _DEFAULT_FORMAT}
    if config.json_format:
        log_format = {"json_format": json.loads(config.json_format)}
    elif config.text_format:
        line = config.text_format.removesuffix("\n") + "\n"
        log_format = {"text_format_source": {"inline_string": line}}
    sink = config.type or "stdout"
    typed: Plain = {"@type": _LOGGERS + _SINKS[sink], "log_format": log_format}
    if config.path:
        typed["path"] = config.path
    return {"name": f"envoy.access_loggers.{sink}", "typed_config": typed}
