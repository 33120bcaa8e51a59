"""Track the queries of templates, and convert their results to template records.

Each converter function handles one type of query. Its result is cached, and shared by
all templates, until the query's data changes.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Generator, Iterable, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Protocol

from msgspec import Struct

from pyconsul_client.advice import (
    ANONYMOUS,
    ANONYMOUS_DENIED,
    DENIED,
    UNREADABLE,
    describe_omission,
    explained,
)
from pyconsul_client.blocking.trust import is_named
from pyconsul_client.errors import mentions_unknown_datacenter
from pyconsul_client.queries import Kind, Query
from pyconsul_client.records import (
    CatalogNode,
    HealthCheck,
    KVPair,
    NodeServices,
    ServiceEntry,
)
from pyconsul_template.data.records import (
    NO_MAP,
    Instance,
    NodeDetail,
    NodeRecord,
    NodeService,
    Pair,
    Row,
    ServiceName,
    Weights,
)


class QueryResult(Protocol):
    """The latest result of a watched query."""

    @property
    def ready(self) -> bool:
        """Whether a result has arrived."""
        ...

    @property
    def data(self) -> Any:
        """The decoded result."""
        ...

    @property
    def error(self) -> Exception | None:
        """The error of the last request, if it failed."""
        ...

    @property
    def index(self) -> int:
        """The Consul index of the result, or 0 if it has none."""
        ...


class Reader(Protocol):
    """The interface through which templates get query results, without blocking."""

    def get(self, query: Query) -> QueryResult:
        """Return the holder of a query's latest result; start the query if new."""
        ...


class StoredResult(Struct):
    """A query result that its data source fills in; it starts out as not ready."""

    data: Any = None
    ready: bool = False
    error: Exception | None = None
    index: int = 0
    omission: str = ""

    def store(self, data: Any) -> None:
        """Replace the data, mark the result as ready and increase its index."""
        self.data, self.ready = data, True
        self.index += 1


class NoData:
    """A data source that never has data, for validating templates without an agent."""

    def get(self, query: Query) -> QueryResult:
        """Return a query result that never becomes ready."""
        return StoredResult()


class Entry:
    """A query that templates use, together with its latest result.

    The attribute ``view`` is the object that receives the query's results. Entries
    compare by identity, which makes set operations on them fast.
    """

    __slots__ = ("_cache", "changed_at", "is_live", "query", "status_filters", "view")

    def __init__(self, query: Query, view: QueryResult) -> None:
        self.query = query
        self.view = view
        self.is_live = True
        """Whether the query is still running, so that its result is up to date."""
        self.changed_at = time.monotonic() if view.ready else None
        """The monotonic time at which the data last changed or was first seen."""
        self.status_filters: tuple[frozenset[str], ...] = ()
        """The health statuses that ``service`` lookups select from the result."""
        self._cache: dict[Callable[[Any], Any], tuple[Any, Any]] = {}

    def __repr__(self) -> str:
        return f"<Entry {describe(self.query)}>"

    @property
    def omission(self) -> str:
        """Why ACLs might have hidden results. Only Consul's views have a reason."""
        return getattr(self.view, "omission", "")

    @property
    def is_inherited(self) -> bool:
        """Whether the result is still that of the connection before a reload."""
        core = getattr(self.view, "core", None)
        return core is not None and not core.ready

    @property
    def converters(self) -> set[Callable[[Any], Any]]:
        """The functions through which templates have read the data."""
        return set(self._cache)

    def converted[T](self, convert: Callable[[Any], T]) -> T:
        """Return the data converted by ``convert``, cached until the data changes."""
        data = self.view.data
        cached = self._cache.get(convert)
        if cached is not None and cached[0] is data:
            return cached[1]
        value = convert(data)
        self._cache[convert] = data, value
        return value


class Source:
    """Tracks the queries of all templates, so that equal queries share one result."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._entries: dict[Query, Entry] = {}

    def entry(self, query: Query) -> Entry:
        """Return the ``Entry`` that tracks a query, starting the query on first use."""
        entry = self._entries.get(query)
        if entry is None:
            entry = self._entries[query] = Entry(query, self._reader.get(query))
        return entry

    def find(self, query: Query) -> Entry | None:
        """Return the object that tracks a query and its latest result.

        Returns ``None`` if no template uses the query.
        """
        return self._entries.get(query)

    @contextmanager
    def showing(self, results: Mapping[Query, Any]) -> Generator[None]:
        """Let templates see other results. The block must not await anything."""
        views: dict[Entry, QueryResult] = {}
        for query, data in results.items():
            entry = self.entry(query)
            if entry.view.data is not data or not entry.view.ready:
                views[entry], entry.view = entry.view, StoredResult(data, ready=True)
        try:
            yield
        finally:
            for entry, view in views.items():
                entry.view = view

    def keep(self, wanted: set[Entry]) -> set[Query]:
        """Stop tracking every query that is not in ``wanted``; return the remaining
        queries.

        ``wanted`` holds the ``Entry`` objects that track the queries.
        """
        for query, entry in list(self._entries.items()):
            if entry not in wanted:
                entry.is_live = False
                del self._entries[query]
        return set(self._entries)


def text_of(pair: KVPair) -> str:
    """Return a KV pair's value as text that encodes back to the same bytes."""
    return pair.raw.decode("utf-8", "surrogateescape")


def pair_of(pair: KVPair, key: str) -> Pair:
    """Convert a KV pair to a template record with the relative key ``key``."""
    return Pair(
        path=pair.key,
        key=key,
        value=text_of(pair),
        flags=pair.flags,
        session=pair.session,
        create_index=pair.create_index,
        modify_index=pair.modify_index,
        lock_index=pair.lock_index,
    )


def whole_pair(pair: KVPair) -> Pair:
    """Convert a KV pair to the record that the ``kv`` template function returns.

    The record has the pair's full key, not a key relative to a prefix.
    """
    return pair_of(pair, pair.key)


@lru_cache(256)
def relative_to(length: int) -> Callable[[list[KVPair] | None], list[Pair]]:
    """Return a function that converts KV pairs to records with prefix-relative keys.

    ``length`` is the length of the prefix. Keys that end with a slash are skipped.
    """

    def convert(data: list[KVPair] | None) -> list[Pair]:
        pairs = ((pair, pair.key[length:].lstrip("/")) for pair in data or ())
        return [pair_of(p, key) for p, key in pairs if key and not key.endswith("/")]

    return convert


_NO_TAGS = Row()


def sorted_tags(tags: Iterable[str] | None) -> tuple[str, ...]:
    """Return the tags as a sorted tuple."""
    return Row(sorted(tags)) if tags else _NO_TAGS


def instances(entries: list[ServiceEntry] | None) -> list[Instance]:
    """Convert the agent's service health results to ``Instance`` records for templates.

    The order is unchanged.
    """
    return [_instance(entry) for entry in entries or ()]


def sorted_instances(entries: list[ServiceEntry] | None) -> list[Instance]:
    """Convert the agent's service health results to ``Instance`` records for templates.

    The records are sorted by node and then ID.
    """
    return sorted(instances(entries), key=lambda instance: (instance.node, instance.id))


def _map(data: Mapping[str, Any] | None) -> Mapping[str, Any]:
    return NO_MAP if data is None else data


def _instance(entry: ServiceEntry) -> Instance:
    node, service = entry.node, entry.service
    weights = service.weights
    return Instance(
        node=node.node,
        node_id=node.id,
        node_address=node.address,
        node_tagged_addresses=_map(node.tagged_addresses),
        node_meta=_map(node.meta),
        node_datacenter=node.datacenter,
        id=service.id,
        name=service.service,
        address=service.address or node.address,
        tagged_addresses=_map(service.tagged_addresses),
        port=service.port,
        tags=sorted_tags(service.tags),
        meta=_map(service.meta),
        weights=Weights(
            Passing=weights.passing if weights else 1,
            Warning=weights.warning if weights else 1,
        ),
        checks=tuple(entry.checks or ()),
        status=entry.status,
    )


def service_names(services: dict[str, list[str]] | None) -> list[ServiceName]:
    """Return the catalog's services, sorted by name."""
    return [
        ServiceName(name=name, tags=sorted_tags(tags))
        for name, tags in sorted((services or {}).items())
    ]


def node_record(node: CatalogNode) -> NodeRecord:
    """Convert a catalog node to a template record."""
    return NodeRecord(
        id=node.id,
        node=node.node,
        address=node.address,
        datacenter=node.datacenter,
        tagged_addresses=_map(node.tagged_addresses),
        meta=_map(node.meta),
    )


def nodes_as_given(data: list[CatalogNode] | None) -> list[NodeRecord]:
    """Convert the catalog nodes in ``data`` to template records, in the same order."""
    return [node_record(node) for node in data or ()]


def nodes_sorted(data: list[CatalogNode] | None) -> list[NodeRecord]:
    """Convert the catalog nodes in ``data`` to template records, sorted by name."""
    return sorted(nodes_as_given(data), key=lambda node: node.node)


def node_detail(data: NodeServices | None) -> NodeDetail | None:
    """Convert the catalog response ``data`` to a record of a node and its services.

    Returns ``None`` if the node does not exist.
    """
    if data is None:
        return None
    services = [
        NodeService(
            id=service.id,
            service=service.service,
            tags=sorted_tags(service.tags),
            meta=_map(service.meta),
            port=service.port,
            address=service.address,
            enable_tag_override=service.enable_tag_override,
        )
        for service in (data.services or {}).values()
    ]
    services.sort(key=lambda service: (service.service, service.id))
    return NodeDetail(node=node_record(data.node), services=tuple(services))


def check_list(data: list[HealthCheck] | None) -> list[HealthCheck]:
    """Return the health checks in the list ``data``, sorted by node and then ID."""
    return sorted(data or (), key=lambda check: (check.node, check.check_id))


def or_empty_list(data: Any) -> Any:
    """Return a query result, or ``[]`` if it is ``None`` or empty."""
    return data or []


def as_given(data: Any) -> Any:
    """Return a query result unchanged."""
    return data


_LABELS = {
    Kind.KV_PAIR: "key",
    Kind.KV_PAIRS: "keys below",
    Kind.SERVICE: "service",
    Kind.SERVICES: "services",
    Kind.NODES: "nodes",
    Kind.NODE: "node",
    Kind.DATACENTERS: "datacenters",
    Kind.CHECKS: "checks",
}
_PATH = re.compile(
    r"/v1/(?:kv/|health/(?:service|checks|state)/|catalog/node/|catalog/\w+)"
)


SCHEMES = ("http://", "https://")
"""Path prefixes that mark a query as an external URL."""


def redact_url(url: str) -> str:
    """Return a URL without its credentials and query string, which might be secret."""
    from urllib.parse import urlsplit

    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"


def describe(query: Query) -> str:
    """Describe a query for users, for example ``service web (passing)``."""
    label = _LABELS.get(query.kind)
    if query.path.startswith(SCHEMES):
        return redact_url(query.path)
    if not query.path.startswith("/"):
        return query.path.partition(":")[2]  # A provider's query describes itself.
    if label is None:
        return query.path
    detail = [value or name for name, value in query.params if name != "recurse"]
    detail = ["passing" if value == "1" else value for value in detail]
    name = _PATH.sub("", query.path, count=1)
    text = f"{label} {name}" if name else label
    return f"{text} ({', '.join(detail)})" if detail else text


def is_consul(query: Query) -> bool:
    """Return whether a query reads from Consul rather than a source such as Vault."""
    return query.path.startswith("/")


def describe_error(query: Query, error: Exception | None) -> str:
    """Describe a query's error, with the permission or setting to check."""
    if error is None:
        return ""
    if query.kind is Kind.SERVICES and mentions_unknown_datacenter(str(error)):
        return (
            f"{error}; the argument of services is a datacenter, so use service for "
            "the instances of a service"
        )
    return explained(error, query.path) if is_consul(query) else str(error)


def acl_warning(entry: Entry) -> str:
    """Return a warning if ACLs hide results of a query, or otherwise ``""``."""
    kind = entry.omission
    return describe_omission(kind, entry.query.path) if kind else ""


def empty_services(used: Collection[Entry]) -> list[Entry]:
    """Return a render's service lookups that have no instances and might be misspelt.

    A template that lists the catalog's services has none, because names from that list
    exist.
    """
    if any(entry.query.kind is Kind.SERVICES for entry in used):
        return []
    services = (entry for entry in used if entry.query.kind is Kind.SERVICE)
    return [entry for entry in services if not (entry.view.data or entry.omission)]


def all_denied(used: Iterable[Entry]) -> frozenset[Entry]:
    """Return a render's lists that are empty only as far as its token can see."""
    return frozenset(e for e in used if e.omission in (DENIED, ANONYMOUS_DENIED))


def wholly_denied(used: Iterable[Entry]) -> frozenset[Entry]:
    """Return a render's hidden services and prefixes if its token can read none."""
    denied: list[Entry] = []
    for entry in used:
        if is_named((entry.query.path, entry.query.params)):
            is_readable = entry.view.data or entry.omission not in (DENIED, UNREADABLE)
            if entry.view.ready and is_readable:
                return frozenset()
            denied.append(entry)
    return frozenset(entry for entry in denied if entry.omission == DENIED)


_PUBLIC = ("/v1/catalog/datacenters", "/v1/agent/connect/ca/roots", "reachable:")
"""The lookups that have a result without any permission."""


def denied_without_token(used: Collection[Entry]) -> frozenset[Entry]:
    """Return a render's unreadable lists if it has no token and no readable source.

    The agent does not report whether it has hidden items from such a request, so the
    rule is narrower than ``wholly_denied``: any lookup that shows a permission ends it.
    """
    if any(map(_shows_permission, used)):
        return frozenset()
    return frozenset(entry for entry in used if entry.omission == ANONYMOUS_DENIED)


def _shows_permission(entry: Entry) -> bool:
    query = entry.query
    if query.path.startswith(_PUBLIC) or entry.omission == ANONYMOUS_DENIED:
        return False
    if entry.omission == ANONYMOUS:  # No probe exists for a list such as ``checks``.
        return is_named((query.path, query.params))
    return entry.view.ready or not is_consul(query)


class ViewsLike(Reader, Protocol):
    """An interface for starting queries, reading their results and stopping them.

    The client library's ``Views`` class and the other data sources implement it.
    """

    def keep(self, queries: set[Query]) -> None:
        """Stop every query that is not in ``queries``."""
        ...
