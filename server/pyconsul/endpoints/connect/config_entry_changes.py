"""Checks of a config entry write that depend on the stored entries.

A restored snapshot can contain fields that pyconsul does not implement. A write can
keep such a field, so that reading, editing and writing an entry loses nothing.
"""

from __future__ import annotations

import logging
import re
from functools import partial
from typing import cast

from msgspec.structs import replace

from pyconsul.endpoints.context import Context
from pyconsul.entry_kinds.base import Entry
from pyconsul.entry_kinds.http import HTTP_FAMILY
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.entry_kinds.jwt_provider import JWTProvider
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults, with_protocol_copy
from pyconsul.entry_kinds.registry import decoded, written_fields
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.entry_kinds.service_intentions import ServiceIntentions
from pyconsul.lib.futures import log_failure
from pyconsul.mesh.envoy.extensions.registry import check_write
from pyconsul.state.consul_limits import check_nested_headers
from pyconsul.state.features import ZERO_WEIGHTS
from pyconsul.state.rules.consul.chains import default_protocol
from pyconsul.state.tables.config_entries import encode_config_entry
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import BadRequestError, CommandError, ConsulError
from pyconsul.types.wire_fields import NewerField, Plain, is_zero, newer_fields

_LIST_INDEX = re.compile(r"\[[0-9]+\]")
_log = logging.getLogger("server")


def check_against_stored(server: Context, entry: ConfigEntry) -> None:
    """Raise ``ConsulError`` if the stored entries forbid writing ``entry``.

    For example, a write cannot give an unsupported field a new value.
    """
    content, find = decoded(entry), partial(find_entry, server)
    old = find(type(content), entry.name)
    kept = [_comparable(field) for field in _without_effect(old)] if old else []
    for field in _without_effect(content):
        if field.definition is None:
            continue
        if _comparable(field) not in kept:
            raise BadRequestError(
                f"cannot set {field.path}: pyconsul does not support "
                f"{field.definition.unsupported}; remove the field"
            )
        kept.remove(_comparable(field))
    stored: Plain = old.stored if old else {}
    check_write(entry.fields.get("EnvoyExtensions"), stored.get("EnvoyExtensions"))
    content.validate_change(find)


def check_unused(server: Context, entry: ConfigEntry) -> None:
    """Raise ``ConsulError`` if the entry to delete is a JWT provider that is in use."""
    if entry.kind != JWTProvider.KIND or not find_entry(
        server, JWTProvider, entry.name
    ):
        return
    for row in server.state.config_entries(ServiceIntentions.KIND).value:
        names = ServiceIntentions.of(row.record).jwt_providers()
        if entry.name.lower() in map(str.lower, names):
            raise ConsulError(
                "cannot delete jwt provider config entry referenced by an intention. "
                f"Provider name: {entry.name}, intention name: {row.record.name}"
            )


def check_with_consul(server: Context, entry: ConfigEntry, *, gone: bool) -> None:
    """Raise ``BadRequestError`` if a Consul server would reject a write or deletion."""
    consul = server.older_servers.consul_server()
    if consul is None and not server.older_servers.expects_consul:
        return
    try:
        entries = server.state.entries_in_consul(server.options.datacenter)
        entries.check_change(entry, gone=gone)
        if not gone:
            check_nested_headers(server.state, entry)
    except CommandError as error:
        if consul is None:
            remedy = server.older_servers.BACKUP_REMEDY
            raise BadRequestError(
                f"Consul would reject this change: {error}; {remedy}"
            ) from None
        raise BadRequestError(
            f'server "{consul.name}" runs Consul and would reject this change: {error}'
        ) from None


def check_rate_limits(server: Context, entry: ConfigEntry, *, gone: bool) -> None:
    """Raise ``ConsulError`` if a change leaves ``RateLimits`` on a TCP service."""
    shared = find_entry(server, ProxyDefaults, ProxyDefaults.FIXED_NAME)
    inherited = shared.default_protocol if shared else ""
    if entry.kind == ServiceDefaults.KIND and not gone:
        services = [entry]
    elif entry.kind == ProxyDefaults.KIND and inherited.lower() in HTTP_FAMILY:
        inherited = "" if gone else ProxyDefaults.of(entry).default_protocol
        rows = server.state.config_entries(ServiceDefaults.KIND).value
        services = [row.record for row in rows if not row.record.fields.get("Protocol")]
    else:
        return
    for service in services:
        if is_zero(service.fields.get("RateLimits")):
            continue
        protocol = ServiceDefaults.of(service).protocol or inherited or "tcp"
        if protocol.lower() not in HTTP_FAMILY:
            raise ConsulError(
                f'RateLimits needs an HTTP-based Protocol, but "{service.name}" would '
                f"use {protocol}; set Protocol in its service-defaults, or remove "
                "RateLimits"
            )


def with_readable_protocol(server: Context, proxies: ConfigEntry) -> ConfigEntry:
    """Copy the protocol of ``proxy-defaults`` to where all servers' log rules read it.

    Consul's rules ignore the key's case, and its responses would show a second key.
    """
    older, fields = server.older_servers, proxies.fields
    if older.expects_consul or older.consul_server():
        fields = fields | {"Protocol": default_protocol(fields)}
    if not older.has_consul:
        fields = with_protocol_copy(fields)
    return replace(proxies, fields=fields)


def copy_stored_protocol(server: Context) -> None:
    """Rewrite ``proxy-defaults`` ahead of another write, if it lacks the copy.

    Consul and earlier releases store none, so the log rules would validate that write
    for TCP. They still do if the stored entries make them reject this command.
    """
    row = server.state.config_entry(ProxyDefaults.KIND, ProxyDefaults.FIXED_NAME).value
    if row is None or server.older_servers.has_consul:
        return
    if with_protocol_copy(row.record.fields) is not row.record.fields:
        written = replace(row.record, fields=written_fields(row.record))
        entry = with_readable_protocol(server, written)
        command = encode_config_entry(ConfigEntryRequest(op="upsert-cas", entry=entry))
        failure = "cannot store the protocol of proxy-defaults in lower case"
        log_failure(server.log.propose(command), _log.warning, failure)


def find_entry[E: Entry](server: Context, kind: type[E], name: str) -> E | None:
    """Return the content of a stored config entry, or ``None``."""
    row = server.state.config_entry(kind.KIND, name).value
    return None if row is None else kind.of(row.record)


def with_usable_weights(server: Context, request: ConfigEntryRequest) -> ConfigEntry:
    """Change a route's weights of 0 to 1 if a server or the sender reads them as 1."""
    entry = request.entry
    if entry.kind != HTTPRoute.KIND or not HTTPRoute.of(entry).has_zero_weight():
        return entry
    if (older := server.older_servers.without(ZERO_WEIGHTS)) is not None:
        _log.warning(
            "stored a Weight of 0 as 1; upgrade the older server and write the route "
            "again: route=%r server=%s",
            entry.name,
            older.name,
        )
    elif request.has_ambiguous_zeros and not _expects_zeros(server, entry.name):
        _log.warning(
            "stored a Weight of 0 as 1, because Go clients, Consul agents and older "
            "agents can send an omitted weight as 0; remove the service, or run "
            "pyconsul config write on a server: route=%r",
            entry.name,
        )
    else:
        return entry
    route = HTTPRoute.of(entry)
    route.raise_zero_weights()
    return replace(entry, fields=route.stored)


def _expects_zeros(server: Context, route: str) -> bool:
    """Return whether 0 already means no requests to a Consul agent or in this route."""
    stored = find_entry(server, HTTPRoute, route)
    agents = server.older_servers.zero_weight_agents
    return bool(agents or (stored and stored.has_zero_weight()))


def _without_effect(entry: Entry) -> list[NewerField]:
    fields = newer_fields(entry.definitions(), entry.stored)
    return [field for field in fields if not field.has_effect]


def _comparable(field: NewerField) -> tuple[str, object]:
    """Return a config entry field's path and value in a form that can be compared.

    The caller compares a stored field with the same field in a new write. List indexes
    are removed from the path, because the write might reorder list items. Zero values
    are removed from the value, because clients omit them.
    """
    return _LIST_INDEX.sub("", field.path), _without_zero_values(field.value)


def _without_zero_values(value: object) -> object:
    if isinstance(value, list):
        return [_without_zero_values(item) for item in cast("list[object]", value)]
    if isinstance(value, dict):
        return {
            name: _without_zero_values(member)
            for name, member in cast(Plain, value).items()
            if not is_zero(member)
        }
    return value
