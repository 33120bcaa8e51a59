"""Derivation of HTTP and DNS listener options from the agent configuration."""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Callable, Generator, Mapping
from typing import Any

from pyconsul.config.model import AgentConfig
from pyconsul.dns.options import DnsOptions
from pyconsul.http.options import DEFAULT_HEAD_BYTES, HttpOptions
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import StartError, format_os_error
from pyconsul_support.errors import system_reason
from pyconsul_support.formats.host_port import split_host_port
from pyconsul_support.platform.permissions import group_id, set_mode, set_owner, user_id
from pyconsul_support.platform.sockets import bind_advice


def http_options(config: AgentConfig) -> HttpOptions:
    """Return the settings of the HTTP server."""
    raw = config.raw
    return HttpOptions(
        node_name=config.node_name,
        datacenter=config.datacenter,
        segment=config.segment,
        acl_enabled=config.acl_enabled,
        default_policy=config.acl_default_policy,
        default_intention=config.default_intention,
        pretty=config.dev_mode,
        kv_max_value_size=config.limits.kv_max_value_size,
        txn_max_req_len=config.limits.txn_max_req_len,
        max_conns_per_client=config.limits.http_max_conns_per_client,
        discovery_max_stale=config.discovery_max_stale,
        default_query_time=config.default_query_time,
        max_query_time=config.max_query_time,
        use_cache=config.http.use_cache,
        response_headers=config.http.response_headers,
        dns_domain=config.domain.strip("."),
        service_dashboard_url=config.service_dashboard_url,
        block_endpoints=config.http.block_endpoints,
        allow_write_from=tuple(
            ipaddress.ip_network(cidr, strict=False)
            for cidr in config.http.allow_write_http_from
        ),
        unprintable_char_filter=not raw.get("disable_http_unprintable_char_filter"),
        disable_coordinates=config.disable_coordinates,
        cache_fetch_rate=config.cache.entry_fetch_rate,
        cache_fetch_burst=config.cache.entry_fetch_max_burst,
        max_head_bytes=config.http.max_header_bytes or DEFAULT_HEAD_BYTES,
        translate_wan_addrs=config.translate_wan_addrs,
        server=config.server,
    )


def dns_options(config: AgentConfig) -> DnsOptions:
    """Return the settings of the DNS server."""
    dns = config.dns
    return DnsOptions(
        datacenter=config.datacenter,
        node_name=config.node_name,
        segment=config.segment,
        # Query names are compared in lower case.
        domain=config.domain.strip(".").lower(),
        alt_domain=config.alt_domain.strip(".").lower(),
        node_ttl=dns.node_ttl // SECOND,
        service_ttl={key: ttl // SECOND for key, ttl in dns.service_ttl.items()},
        only_passing=dns.only_passing,
        udp_answer_limit=dns.udp_answer_limit,
        a_record_limit=dns.a_record_limit,
        enable_truncate=dns.enable_truncate,
        enable_weights=dns.enable_weights,
        enable_qname_minimisation=dns.enable_qname_minimisation,
        disable_compression=dns.disable_compression,
        enable_additional_node_meta_txt=dns.enable_additional_node_meta_txt,
        allow_stale=dns.allow_stale,
        max_stale_s=dns.max_stale / SECOND,
        use_cache=dns.use_cache,
        cache_max_age_s=dns.cache_max_age / SECOND,
        cache_fetch_rate=config.cache.entry_fetch_rate,
        cache_fetch_burst=config.cache.entry_fetch_max_burst,
        recursors=tuple(split_host_port(text, 53) for text in config.recursors),
        recursor_timeout_s=dns.recursor_timeout / SECOND,
        recursor_random=dns.recursor_strategy == "random",
        translate_wan_addrs=config.translate_wan_addrs,
        soa_refresh=dns.soa_refresh,
        soa_retry=dns.soa_retry,
        soa_expire=dns.soa_expire,
        soa_min_ttl=dns.soa_min_ttl,
    )


def ui_path(config: AgentConfig) -> str:
    """Return the URL path of the web UI, or ``""`` if the UI is disabled."""
    if not config.ui and not config.ui_dir:
        return ""
    settings: dict[str, Any] = config.raw.get("ui_config") or {}
    path = settings.get("content_path") or config.raw.get("ui_content_path")
    return f"/{str(path or '').strip('/') or 'ui'}/"


@contextlib.contextmanager
def explain_bind_errors(network: str, host: str, port: int) -> Generator[None]:
    """Return a context manager that converts a bind failure to a ``StartError``.

    The error has a Go-style message.
    """
    try:
        yield
    except OSError as error:
        reason = system_reason(error) if error.errno else str(error)
        where = host if network == "unix" else f"{host}:{port}"
        reason += bind_advice(error, port)
        raise StartError(f"listen {network} {where}: bind: {reason}") from None


def set_socket_permissions(path: str, settings: Mapping[str, Any]) -> None:
    """Set a Unix socket's owner, group and mode from the ``unix_sockets`` settings.

    Raises ``StartError`` if they cannot be set.
    """
    failing = "Failed setting up socket"
    user, group = settings.get("user"), settings.get("group")
    mode = str(settings.get("mode") or "")
    try:
        if user or group:
            owner = _numeric_id("user", user, user_id)
            set_owner(path, owner, _numeric_id("group", group, group_id))
        if mode:
            set_mode(path, _mode(mode))
    except OSError as error:
        raise StartError(f"{failing}: {format_os_error(error, 'chown')}") from None
    except ValueError as error:
        raise StartError(f"{failing}: unix_sockets.{error}") from None


def _mode(text: str) -> int:
    if not re.fullmatch("[0-7]{1,4}", text):
        raise ValueError(f'mode: "{text}" is not an octal number such as "0770"')
    return int(text, 8)


def _numeric_id(kind: str, name: str | None, look_up: Callable[[str], int]) -> int:
    """Return the ID of a user or group, or -1 to keep the current owner."""
    if not name:
        return -1
    try:
        return int(name) if name.isdecimal() else look_up(name)
    except KeyError:
        raise ValueError(f"{kind}: unknown {kind} {name}") from None
