"""The read requests that a live query (a ``View``) can keep up to date.

A :class:`Query` describes an API request and how to decode its response. It is
hashable, and equal queries share one ``View``. ``Queries`` builds the common queries.
Empty ``dc``, ``near`` and ``peer`` values are omitted from the request.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable
from functools import cache
from typing import Any
from urllib.parse import quote

import msgspec
from msgspec.structs import force_setattr

from pyconsul_support.bounded import BoundedDict
from pyconsul_support.limits import Limit

from .arguments import checked_path, key_to_read, name_in, optional_text, strings
from .errors import ProtocolError
from .records import (
    CatalogNode,
    HealthCheck,
    KVPair,
    NodeServices,
    ServiceEntry,
    UserEvent,
)


class Kind(enum.Enum):
    """The result type of a query, which selects the decoder for its response."""

    KV_PAIR = enum.auto()
    """The result is a ``KVPair``."""
    KV_PAIRS = enum.auto()
    """The result is a ``list[KVPair]``."""
    KV_KEYS = enum.auto()
    """The result is a ``list[str]`` of key names."""
    SERVICES = enum.auto()
    """The result is a ``dict[str, list[str]]`` of tags by service name."""
    SERVICE = enum.auto()
    """The result is a ``list[ServiceEntry]``."""
    NODES = enum.auto()
    """The result is a ``list[CatalogNode]``."""
    NODE = enum.auto()
    """The result is a ``NodeServices``."""
    DATACENTERS = enum.auto()
    """The result is a ``list[str]``. The endpoint does not block, so it is polled."""
    CHECKS = enum.auto()
    """The result is a ``list[HealthCheck]``."""
    EVENTS = enum.auto()
    """The result is a ``list[UserEvent]``. Its index is a hash and is not monotonic."""
    JSON = enum.auto()
    """The result is any JSON value, decoded to plain Python objects."""


class Query[Data = Any](msgspec.Struct, frozen=True, cache_hash=True):
    """A read request whose result a live query (a ``View``) can keep up to date.

    ``path`` begins with ``/v1/`` and is not percent-encoded. ``params`` must not
    include ``index``, ``wait`` or a consistency mode, because the ``View`` adds those.
    """

    path: str
    params: tuple[tuple[str, str], ...] = ()
    kind: Kind = Kind.JSON
    blocking: bool = True
    """Whether the endpoint supports blocking queries; if not, it is polled."""
    monotonic: bool = True
    """Whether the index only increases, so that a decrease means a state reset."""

    @property
    def missing_is_data(self) -> bool:
        """Whether a 404 is a valid "not found" result instead of an error."""
        return self.path.startswith("/v1/kv/") or self.path in NEWER_LISTS

    def target(self, extra: Iterable[tuple[str, str]] = ()) -> str:
        """Return the percent-encoded path and query, with ``extra`` parameters."""
        params = [*self.params, *extra]
        path = self.path
        if _PLAIN(path) is None:
            path = quote(path, safe="/-._~!$&'()*+,=:@")
        if not params:
            return path
        words = [f"{_quoted(name)}={_quoted(value)}" for name, value in params]
        return f"{path}?{'&'.join(words)}"


NEWER_LISTS = frozenset(
    (
        "/v1/connect/ca/trust-bundles",
        "/v1/peerings",
        "/v1/partitions",
        "/v1/exported-services",
        "/v1/imported-services",
    )
)
"""The list endpoints that older agents do not have.

A 404 from one of these endpoints is treated as an empty list, unless it had items.
"""

# Most names need no quoting, and checking for that is faster than quoting.
_PLAIN = re.compile(r"[\w/.~-]*", re.ASCII).fullmatch
_PLAIN_WORD = re.compile(r"[\w.~-]*", re.ASCII).fullmatch


def _quoted(text: str) -> str:
    return text if _PLAIN_WORD(text) is not None else quote(text, safe="")


def decode(query: Query, status: int, body: bytes) -> Any:
    """Decode a response body according to the query's ``Kind``; a 404 gives ``None``.

    Raises ProtocolError if the body does not match that type.
    """
    if status == 404:
        return None
    try:
        data = _decoder(query.kind).decode(body)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"{query.path}: {error}") from error
    if query.kind is Kind.KV_PAIR:
        return data[0] if data else None
    if query.kind is Kind.SERVICE:
        _share_nodes(data or ())
    return data


def _share_nodes(entries: Iterable[ServiceEntry]) -> None:
    """Share one node object among the service instances on a node.

    This saves memory. With 1,000 services on 100 nodes, duplicate node objects would
    take a fifth of the total.
    """
    for entry in entries:
        node = entry.node
        known = _nodes.get(node.id or node.node)
        if known == node:
            force_setattr(entry, "node", known)
            continue
        _nodes.put(node.id or node.node, node)


NODE_CACHE_BYTES = Limit(16 << 20, "client_node_cache_bytes")
"""Estimated memory of the nodes that decoded service instances share; the cache is
emptied and fills again.

About 10,000 ordinary nodes fit.
"""
_nodes = BoundedDict[str, CatalogNode](NODE_CACHE_BYTES)
_TYPES: dict[Kind, Any] = {
    Kind.KV_PAIR: list[KVPair] | None,
    Kind.KV_PAIRS: list[KVPair] | None,
    Kind.KV_KEYS: list[str] | None,
    Kind.SERVICES: dict[str, list[str]] | None,
    Kind.SERVICE: list[ServiceEntry] | None,
    Kind.NODES: list[CatalogNode] | None,
    Kind.NODE: NodeServices | None,
    Kind.DATACENTERS: list[str] | None,
    Kind.CHECKS: list[HealthCheck] | None,
    Kind.EVENTS: list[UserEvent] | None,
    Kind.JSON: Any,
}


@cache
def _decoder(kind: Kind) -> msgspec.json.Decoder[Any]:
    # Creating all decoders at once would delay the start of every tool.
    return msgspec.json.Decoder(_TYPES[kind])


class Queries:
    """Builds ``Query`` objects for common reads, such as a KV key or a service.

    Pass the queries to ``Views`` to keep their results up to date. ``datacenter`` is
    used for queries that do not specify ``dc``. With ``strict``, which
    ``client.queries`` has, keys and names are checked as in API calls.
    """

    def __init__(self, datacenter: str = "", *, strict: bool = False) -> None:
        self._is_strict = strict
        self._datacenter = datacenter

    def kv_key(self, key: str, dc: str = "") -> Query[KVPair | None]:
        """Return a query that yields a key's ``KVPair``, or ``None`` if missing."""
        return Query(self._key(key), self._params(dc), Kind.KV_PAIR)

    def kv_prefix(self, prefix: str, dc: str = "") -> Query[list[KVPair] | None]:
        """Return a query for the entries under a prefix.

        It yields a ``list[KVPair]``, or ``None`` if there are no entries.
        """
        params = self._params(dc, ("recurse", ""))
        return Query(self._key(prefix), params, Kind.KV_PAIRS)

    def kv_keys(
        self, prefix: str, dc: str = "", separator: str = ""
    ) -> Query[list[str] | None]:
        """Return a query for the key names under a prefix.

        It yields a ``list[str]``, or ``None`` if there are no keys.
        """
        params = self._params(dc, ("keys", ""), ("separator", separator))
        return Query(self._key(prefix), params, Kind.KV_KEYS)

    def services(
        self, dc: str = "", *, peer: str = ""
    ) -> Query[dict[str, list[str]] | None]:
        """Return a query for all service names and their tags."""
        return Query(
            "/v1/catalog/services", self._params(dc, ("peer", peer)), Kind.SERVICES
        )

    def service(
        self,
        name: str,
        tags: str | Iterable[str] = (),
        dc: str = "",
        near: str = "",
        passing: bool = False,
        filter: str = "",
        *,
        peer: str = "",
    ) -> Query[list[ServiceEntry] | None]:
        """Return a query for the instances of a service that have all ``tags``."""
        extra = [("tag", tag) for tag in strings(tags)]
        extra += [("near", near), ("filter", self._optional("filter", filter))]
        if passing:
            extra.append(("passing", "1"))
        params = self._params(dc, *extra, ("peer", peer))
        return Query(self._name("/v1/health/service/", name), params, Kind.SERVICE)

    def nodes(
        self, dc: str = "", near: str = "", *, peer: str = ""
    ) -> Query[list[CatalogNode] | None]:
        """Return a query for all nodes in the catalog."""
        params = self._params(dc, ("near", near), ("peer", peer))
        return Query("/v1/catalog/nodes", params, Kind.NODES)

    def node(
        self, name: str, dc: str = "", *, peer: str = ""
    ) -> Query[NodeServices | None]:
        """Return a query for one node and its services.

        It yields a ``NodeServices``, or ``None`` if the node does not exist.
        """
        return Query(
            self._name("/v1/catalog/node/", name),
            self._params(dc, ("peer", peer)),
            Kind.NODE,
        )

    def datacenters(self) -> Query[list[str] | None]:
        """Return a query for the names of the known datacenters, nearest first.

        The endpoint does not support blocking queries, so it is polled periodically.
        """
        return Query("/v1/catalog/datacenters", (), Kind.DATACENTERS, blocking=False)

    def checks(
        self, state: str = "any", service: str = "", dc: str = "", *, peer: str = ""
    ) -> Query[list[HealthCheck] | None]:
        """Return a query for health checks.

        It selects the checks of ``service`` if that is given, and otherwise the checks
        whose status is ``state``.
        """
        service = self._optional("service", service)
        path = f"checks/{service}" if service else f"state/{state}"
        return Query(
            self._name("/v1/health/", path),
            self._params(dc, ("peer", peer)),
            Kind.CHECKS,
        )

    def events(self, name: str = "") -> Query[list[UserEvent] | None]:
        """Return a query for up to 256 recent user events, oldest first."""
        params = (("name", name),) if self._optional("name", name) else ()
        return Query("/v1/event/list", params, Kind.EVENTS, monotonic=False)

    def _key(self, key: str) -> str:
        return checked_path(key_to_read(key)) if self._is_strict else f"/v1/kv/{key}"

    def _optional(self, argument: str, value: str) -> str:
        return optional_text(argument, value) if self._is_strict else value

    def _name(self, prefix: str, name: str) -> str:
        if self._is_strict:
            return checked_path(name_in(prefix, name))
        return f"{prefix}{name}"

    def _params(self, dc: str, *extra: tuple[str, str]) -> tuple[tuple[str, str], ...]:
        dc = dc or self._datacenter
        params = [("dc", dc)] if dc else []
        flags = ("recurse", "keys")
        params += [(name, value) for name, value in extra if value or name in flags]
        return tuple(params)
