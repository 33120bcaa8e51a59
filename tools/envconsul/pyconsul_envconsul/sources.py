"""The sources of variables: KV prefixes, single keys and services.

Each source defines a query to the agent and converts its result to name-value pairs, in
which later pairs override earlier ones. Sources with equal queries share one result.
"""

from __future__ import annotations

import re

from .naming import Format, FormatError, sanitized

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

    from .json_flatten import Pairs

    type SourceQuery = tuple[str, tuple[tuple[str, str], ...]]
    """A query to the agent: the unencoded path and the parameters."""
    type QueryResult = Any
    """A query's result: ``KeyValues`` for a KV query, or a list of JSON objects for a
    service.
    """

FIELDS = ("id", "name", "address", "tag", "port")
DEFAULT_SERVICE_FORMAT = "{{service}}/{{key}}"
_SERVICE = re.compile(
    r"(?:(?P<tag>[A-Za-z0-9_.:=-]+)\.)?(?P<name>[A-Za-z0-9_-]+)"
    r"(?:\?peer=(?P<peer>[A-Za-z0-9-]+))?"
    r"(?:@(?P<dc>[A-Za-z0-9._-]+))?(?:~(?P<near>[A-Za-z0-9._-]+))?"
)
_DC = re.compile(r"[A-Za-z0-9._-]+")


class KeyValues(list[tuple[str, bytes]]):
    """The result of a KV query: its keys and values, and their Raft indexes."""

    indexes: Sequence[int] = ()
    """The modify index of each key."""
    read_index = 0
    """The index of the response."""


class Source:
    """The base class of variable sources, such as a KV prefix or a service."""

    query: SourceQuery

    def variables(self, result: QueryResult) -> Pairs:
        """Convert the query result to variable names (not yet sanitized) and values."""
        raise NotImplementedError


class Prefix(Source):
    """A source of environment variables, with one variable per key under a KV path.

    The path matches only whole path segments, unless the constructor's ``raw`` option
    is true. If its ``tree`` option is true, a value that is a JSON object or array
    gives one variable for each scalar inside it.
    """

    def __init__(
        self,
        path: str,
        *,
        format: str = "",
        with_path: bool = False,
        raw: bool = False,
        tree: bool = False,
    ) -> None:
        path, dc = split_datacenter(path)
        self._prefix = path if raw or not path or path.endswith("/") else path + "/"
        self._name_prefix = sanitized(path) + "_" if with_path else ""
        self._format = Format(format) if format else None
        self._tree = tree
        self.query = (f"/v1/kv/{self._prefix}", (*_dc(dc), ("recurse", "")))
        self.path = path
        self.string_query: SourceQuery | None = None
        """Lists what the path matches as a string, if that can be more."""
        if self._prefix != path:
            params = *_dc(dc), ("keys", ""), ("separator", "/")
            self.string_query = f"/v1/kv/{path}", params

    def variables(self, result: QueryResult) -> Pairs:
        """Return a variable for each key under the path, excluding the path itself."""
        pairs: Pairs = []
        for key, value in result:
            name = key.removeprefix(self._prefix).removeprefix("/")
            if not name:
                continue
            for leaf, text in _leaves(self._name_prefix + name, value, tree=self._tree):
                shown = self._format({"key": leaf}) if self._format else leaf
                pairs.append((shown, text))
        return pairs


class Key(Source):
    """A source that stores the value of one KV key in an environment variable.

    If the constructor's ``tree`` option is true, a value that is a JSON object or array
    gives one variable for each scalar inside it.
    """

    def __init__(self, name: str, path: str, *, tree: bool = False) -> None:
        path, dc = split_datacenter(path)
        if not name or not path:
            raise FormatError("a key is written NAME=path")
        self._name = name
        self._tree = tree
        self.query = (f"/v1/kv/{path}", _dc(dc))

    def variables(self, result: QueryResult) -> Pairs:
        """Return the name and value of the environment variable that the KV key
        defines.

        If the ``tree`` option is set and the value is a JSON object or array, the
        result has one variable for each scalar value inside it.
        """
        return [
            leaf
            for _, value in result
            for leaf in _leaves(self._name, value, tree=self._tree)
        ]


class Service(Source):
    """A source that turns a catalog service's address and other fields into variables.

    If the service has several instances, the last instance in the response is used.
    """

    def __init__(self, query: str, formats: dict[str, str] | None = None) -> None:
        match = _SERVICE.fullmatch(query)
        if match is None:
            raise FormatError(f'invalid service "{query}": [tag.]name[@dc][~near]')
        given = formats or {}
        self._formats = {
            field: Format(
                given.get(field) or DEFAULT_SERVICE_FORMAT, ("service", "key")
            )
            for field in FIELDS
        }
        self._name = match["name"]
        extra = [(name, match[name]) for name in ("tag", "near", "peer")]
        params = tuple((name, value) for name, value in extra if value)
        path = f"/v1/catalog/service/{self._name}"
        self.query = (path, (*_dc(match["dc"] or ""), *params))

    def variables(self, result: QueryResult) -> Pairs:
        """Return variables for the ID, name, address, tags and port of each instance.

        The tags are joined with commas.
        """
        pairs: Pairs = []
        for row in result:
            values = {
                "id": row.get("ServiceID", ""),
                "name": row.get("ServiceName", ""),
                "address": row.get("ServiceAddress") or row.get("Address", ""),
                "tag": ",".join(row.get("ServiceTags") or []),
                "port": str(row.get("ServicePort", 0)),
            }
            for field in FIELDS:
                name = self._formats[field]({"service": self._name, "key": field})
                pairs.append((name, str(values[field]).encode()))
        return pairs


def split_datacenter(path: str) -> tuple[str, str]:
    """Split ``path[@dc]`` into path and datacenter, removing one leading slash."""
    path, at, dc = path.removeprefix("/").partition("@")
    if at and not _DC.fullmatch(dc):
        raise FormatError(f'invalid datacenter "{dc}"')
    return path, dc


def datacenter_of(query: SourceQuery) -> str:
    """Return the datacenter that a query names, or ``""``."""
    return dict(query[1]).get("dc", "")


def describe(query: SourceQuery) -> str:
    """Return a query's path, and its datacenter if it names one."""
    name = datacenter_of(query)
    return f"{query[0]} in datacenter {name}" if name else query[0]


def _leaves(name: str, value: bytes, *, tree: bool) -> Pairs:
    if not tree:
        return [(name, value)]
    from .json_flatten import flattened

    return flattened(name, value)


def _dc(dc: str) -> tuple[tuple[str, str], ...]:
    return (("dc", dc),) if dc else ()
