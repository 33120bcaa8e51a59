"""Keep catalog fields of later Consul versions away from servers that would drop them.

A write that sets such a field is rejected while an older server is a member. Where
earlier releases accepted and dropped the field, or where a rejection would stop an
agent from syncing health checks, the field is removed instead.
"""

from __future__ import annotations

import logging
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from pyconsul.endpoints.server_features import OlderServers
from pyconsul.types.field_table import newer_fields
from pyconsul.types.proxy_fields import Proxy
from pyconsul.types.records import HealthCheck, NodeService

S = TypeVar("S", bound=msgspec.Struct)

_log = logging.getLogger("server")
_NEWER_IN_PROXY = tuple(field.name for field in newer_fields(Proxy))


def newer_names(record: msgspec.Struct) -> list[str]:
    """Return the wire names of the newer fields that ``record`` sets."""
    names = [
        field.name
        for field in newer_fields(type(record))
        if getattr(record, field.attribute)
    ]
    if isinstance(record, NodeService) and record.proxy:
        for name in _NEWER_IN_PROXY:
            value = record.proxy.get(name)
            if any(value.values()) if isinstance(value, dict) else value:  # pyright: ignore[reportUnknownArgumentType, reportUnknownMemberType]
                names.append(f"Proxy.{name}")
    return names


def check_newer(older: OlderServers, record: msgspec.Struct | None) -> None:
    """Raise ``BadRequestError`` if an older server would drop a field of ``record``."""
    if record is not None and older.find() is not None:
        for name in newer_names(record):
            older.check(name)


def without_newer(record: S) -> S:
    """Return ``record`` as an older server would store it."""
    if not newer_names(record):
        return record
    zero = type(record)()
    changes = {
        one.attribute: getattr(zero, one.attribute)
        for one in newer_fields(type(record))
    }
    if isinstance(record, NodeService) and record.proxy:
        proxy = record.proxy.items()
        changes["proxy"] = {k: v for k, v in proxy if k not in _NEWER_IN_PROXY}
    return replace(record, **changes)


def storable_check(older: OlderServers, check: HealthCheck) -> HealthCheck:
    """Return ``check`` without the definition fields that older servers drop."""
    server = older.find()
    if server is None or not (names := newer_names(check.definition)):
        return check
    _log.warning(
        "dropped fields of a check definition that an older server cannot store: "
        "node=%s check=%s fields=%s server=%s",
        check.node,
        check.check_id,
        ",".join(names),
        server.name,
    )
    return replace(check, definition=without_newer(check.definition))
