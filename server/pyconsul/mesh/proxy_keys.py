"""The keys of the free-form ``Config`` maps of proxies and upstreams.

Keys match in any letter case, numbers and booleans can be strings, and a block can be a
list of maps, which is how HCL arrives. A value of another type counts as unset, because
a proxy that runs with defaults is better than no proxy. ``ignored`` reports it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from difflib import get_close_matches
from typing import Any, cast

from pyconsul.entry_kinds.http import HTTP_FAMILY
from pyconsul.entry_kinds.proxies import EXACT_BALANCE, UINT32_MAX
from pyconsul.types.durations import parse_duration
from pyconsul.types.proxy_config import ProxyConfig
from pyconsul.types.wire_fields import Plain

PORT_MAX = 65535
HEADERS_KB_MAX = 8192
"""The largest ``max_request_headers_kb`` that Envoy accepts."""
PERCENT = 100
_DIGITS = 10
"""The maximum number of digits in a numeric setting, enough for 32 bits."""
_FLAGS = {"true": True, "t": True, "1": True, "false": False, "f": False, "0": False}
_OLD_PREFIX, _PREFIX = "envoy_mesh_gateway_", "envoy_gateway_"


def normalized(config: Mapping[str, Any] | None) -> Plain:
    """Return a ``Config`` map with the usual spelling of each key, which also wins."""
    result: Plain = {}
    for key, value in (config or {}).items():
        name = key.lower().replace(_OLD_PREFIX, _PREFIX)
        if name == key or name not in result:
            result[name] = value
    return result


def normalized_upstream(config: Mapping[str, Any] | None) -> Plain:
    """Return an upstream's normalized ``Config``, which can also use camel case.

    ``PassiveHealthCheck`` overrides ``passive_health_check``, and ``Limits``
    overrides ``limits``, as in Consul (observed).
    """
    result = normalized(config)
    for name in UPSTREAM_KEYS if result else ():
        if _plain(name) in result:
            result[name] = result.pop(_plain(name))
    if config and "Limits" in config:
        result["limits"] = config["Limits"]
    return result


def as_block(value: Any) -> Plain | None:
    """Return a map, the merged items of a list of maps, or else ``None``."""
    items = cast("list[Any]", value) if isinstance(value, list) else [value]
    if not all(isinstance(item, dict) for item in items):
        return None
    return {key: member for item in items for key, member in item.items()}


def fields(value: Any) -> Plain:
    """Return a block with its keys in lower case and without underscores."""
    block = as_block(value) or {}
    return {_plain(name): member for name, member in block.items()}


def _plain(name: str) -> str:
    return name.replace("_", "").lower()


def text(config: Plain, name: str) -> str:
    """Return a string setting, or ``""`` if it is missing or not a string."""
    value = config.get(name)
    return value if isinstance(value, str) else ""


def flag(config: Plain, name: str) -> bool:
    """Return a boolean setting, which is false if it is missing or invalid."""
    return _FLAGS.get(str(config.get(name)).lower(), False)


def number(config: Plain, name: str, most: int = UINT32_MAX) -> int:
    """Return an integer setting from 0 to ``most``, or 0 for any other value."""
    return as_number(config.get(name), most) or 0


def as_number(value: Any, most: int = UINT32_MAX) -> int | None:
    """Return an integer from 0 to ``most``, or ``None`` for any other value."""
    if isinstance(value, str) and value.isdecimal() and len(value) <= _DIGITS:
        value = int(value)
    if not isinstance(value, int | float) or isinstance(value, bool):
        return None
    return int(value) if 0 <= value <= most else None


def as_duration(value: Any) -> int | None:
    """Return the nanoseconds of a number or a string such as ``5s``, or ``None``."""
    if isinstance(value, str) and not value.isdecimal():
        try:
            value = parse_duration(value)
        except ValueError:
            return None
    return as_number(value, (1 << 63) - 1)


# -- the known keys

Check = Callable[[Any], str]
"""A function that returns what a value must be, or ``""`` if it is valid."""
Keys = Mapping[str, "Check | Keys"]


def _check(expected: str, is_valid: Callable[[Any], bool]) -> Check:
    return lambda value: "" if is_valid(value) else expected


def _up_to(most: int) -> Check:
    expected = f"a number from 0 to {most}"
    return _check(expected, lambda value: as_number(value, most) is not None)


def _one_of(*choices: str) -> Check:
    allowed = {choice.lower() for choice in choices}
    return _check(" or ".join(choices), lambda value: str(value).lower() in allowed)


def _is_json_object(value: Any) -> bool:
    try:
        return isinstance(value, str) and isinstance(json.loads(value), dict)
    except ValueError, RecursionError:
        return False


_TEXT = _check("a string", lambda value: isinstance(value, str))
_FLAG = _check("true or false", lambda value: str(value).lower() in _FLAGS)
_DURATION = _check("a duration", lambda value: as_duration(value) is not None)
_NUMBER, _PERCENTAGE = _up_to(UINT32_MAX), _up_to(PERCENT)
_PROTOCOL = _one_of("tcp", *sorted(HTTP_FAMILY))
_BALANCE = _check(EXACT_BALANCE, lambda value: value == EXACT_BALANCE)
_ADDRESSES = _check(
    "a map from names to blocks with an address and a port",
    lambda value: bool(block := as_block(value)) and all(map(as_block, block.values())),
)

XDS_KEYS: Keys = {
    "protocol": _PROTOCOL,
    "bind_address": _TEXT,
    "bind_port": _up_to(PORT_MAX),
    "local_connect_timeout_ms": _NUMBER,
    "local_request_timeout_ms": _NUMBER,
    "local_idle_timeout_ms": _NUMBER,
    "max_inbound_connections": _NUMBER,
    "balance_inbound_connections": _BALANCE,
    "max_request_headers_kb": _up_to(HEADERS_KB_MAX),
    "xds_fetch_timeout_ms": _NUMBER,
    "envoy_listener_tracing_json": _check("a JSON object", _is_json_object),
    "envoy_public_listener_json": _TEXT,
    "envoy_local_cluster_json": _TEXT,
    "connect_timeout_ms": _NUMBER,
    "envoy_dns_discovery_type": _one_of("LOGICAL_DNS", "STRICT_DNS"),
    "envoy_gateway_bind_addresses": _ADDRESSES,
    "envoy_gateway_bind_tagged_addresses": _FLAG,
    "envoy_gateway_no_default_bind": _FLAG,
    "envoy_gateway_remote_tcp_enable_keepalive": _FLAG,
    "envoy_gateway_remote_tcp_keepalive_time": _NUMBER,
    "envoy_gateway_remote_tcp_keepalive_interval": _NUMBER,
    "envoy_gateway_remote_tcp_keepalive_probes": _NUMBER,
}
"""The keys of a proxy that change its xDS resources."""
BOOTSTRAP_KEYS: Keys = {
    "envoy_stats_tags": _check("a list", lambda value: isinstance(value, list)),
    **dict.fromkeys(
        (
            *("envoy_statsd_url", "envoy_dogstatsd_url", "envoy_stats_flush_interval"),
            *("envoy_prometheus_bind_addr", "envoy_stats_bind_addr"),
            *("envoy_ready_bind_addr", "envoy_stats_config_json", "envoy_tracing_json"),
            *("envoy_extra_static_clusters_json", "envoy_extra_static_listeners_json"),
            "envoy_extra_stats_sinks_json",
        ),
        _TEXT,
    ),
}
"""The keys of a proxy that change the bootstrap configuration of ``connect envoy``."""
BUILT_IN_KEYS: Keys = {"local_service_address": _TEXT, "handshake_timeout_ms": _NUMBER}
"""The keys that only the built-in proxy reads."""
PROXY_KEYS: Keys = {**XDS_KEYS, **BOOTSTRAP_KEYS, **BUILT_IN_KEYS}
UPSTREAM_KEYS: Keys = {
    "protocol": _PROTOCOL,
    "connect_timeout_ms": _NUMBER,
    "balance_outbound_connections": _BALANCE,
    "envoy_listener_json": _TEXT,
    "envoy_cluster_json": _TEXT,
    "limits": {
        "max_connections": _NUMBER,
        "max_pending_requests": _NUMBER,
        "max_concurrent_requests": _NUMBER,
    },
    "passive_health_check": {
        "interval": _DURATION,
        "base_ejection_time": _DURATION,
        "max_failures": _NUMBER,
        "consecutive_5xx": _NUMBER,
        "consecutive_gateway_failure": _NUMBER,
        "enforcing_consecutive_5xx": _PERCENTAGE,
        "enforcing_consecutive_gateway_failure": _PERCENTAGE,
        "max_ejection_percent": _PERCENTAGE,
    },
}


def ignored(config: Plain, keys: Keys, where: str) -> Iterator[str]:
    """Yield a warning for each unknown key and invalid value of a normalized map.

    They are not errors, because other proxies can have keys of their own. The warnings
    contain no values, which can be secret.
    """
    for name, value in config.items():
        check = keys.get(name)
        if check is None:
            similar = get_close_matches(name, keys, 1, cutoff=0.8)
            hint = f"; did you mean {similar[0]}?" if similar else ""
            yield f"{where}{name} has no effect: pyconsul does not read this key{hint}"
        elif value is None or value == "":
            continue
        elif callable(check):
            if expected := check(value):
                yield f"{where}{name} has no effect: it must be {expected}"
        elif (block := as_block(value)) is None:
            yield f"{where}{name} has no effect: it must be a block"
        else:
            usual = {_plain(key): key for key in check}
            block = {usual.get(_plain(key), key): block[key] for key in block}
            yield from ignored(block, check, f"{where}{name}.")


def ignored_keys(proxy: ProxyConfig) -> Iterator[str]:
    """Yield the warnings for the ``Config`` maps of a proxy and its upstreams."""
    if proxy.config:
        yield from ignored(normalized(proxy.config), PROXY_KEYS, "Config.")
    for upstream in proxy.upstreams or ():
        if upstream.config:
            where = f"upstream {upstream.destination_name}: Config."
            yield from ignored(
                normalized_upstream(upstream.config), UPSTREAM_KEYS, where
            )
