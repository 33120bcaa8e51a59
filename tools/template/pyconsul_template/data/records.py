"""The record types in which templates receive Consul's data.

A template can read each field by its Python name (``s.address``, ``s.meta.zone``) or by
its consul-template name (``s.Address``, ``s.ServiceMeta``). Health checks use the
client library's record type.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any

import msgspec

from pyconsul_client.records import HealthCheck


class NullMap(dict[str, Any]):
    """A template's own copy of ``NO_MAP``."""

    __slots__ = ()


class Fields(dict[str, Any]):
    """A struct that Jinja2 also gets, as a map. A missing field is an error in Go."""

    __slots__ = ()


class Row(tuple[Any, ...]):
    """A tuple, such as an instance's tags, that prints and compares as a list.

    Unlike a list, it can be shared between renders and used as a map key.
    """

    __slots__ = ()

    def __hash__(self) -> int:
        return super().__hash__()

    def __repr__(self) -> str:
        return repr(list(self))

    def __eq__(self, other: Any) -> bool:
        return super().__eq__(tuple(other) if other.__class__ is list else other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __add__(self, other: Any) -> Any:
        return (
            Row(super().__add__(other))
            if other.__class__ in (tuple, Row)
            else NotImplemented
        )

    def __getitem__(self, index: Any) -> Any:
        item: Any = super().__getitem__(index)
        return Row(item) if isinstance(index, slice) else item


class Weights(dict[str, int]):
    """An instance's weights, whose keys are also attributes in snake case."""

    __slots__ = ()

    @property
    def passing(self) -> int:
        """The weight while every check passes."""
        return self["Passing"]

    @property
    def warning(self) -> int:
        """The weight while a check warns."""
        return self["Warning"]


NO_MAP: Mapping[str, Any] = {}
"""Stands for a map that Consul returns as null. It is empty, and Go's JSON encodes it
as null.
"""

EMPTY_IN_GO = {(HealthCheck, name) for name in ("Namespace", "Partition", "PeerName")}
"""The fields that a record lacks, and that Go templates read as an empty string."""


@cache
def spellings(kind: type[msgspec.Struct]) -> Mapping[str, str]:
    """Map each name that templates can use for a field to the field's Python attribute.

    ``kind`` is the record type. For example, both ``Address`` and ``address`` map to
    ``address``.
    """
    fields = kind.__struct_fields__
    wire = dict(zip(kind.__struct_encode_fields__, fields, strict=True))
    return wire | {field: field for field in fields}


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return a "did you mean" hint for the closest known name, or ``""``."""
    import difflib

    close = difflib.get_close_matches(name, sorted(known), 1)
    return f" (did you mean {close[0]}?)" if close else ""


class Record(msgspec.Struct, frozen=True, kw_only=True, gc=False, rename="pascal"):
    """The base class of records, which use consul-template's field names in JSON."""


class Pair(Record, frozen=True, kw_only=True):
    """A KV pair; it prints as its value.

    ``key`` is relative to the queried prefix, and ``path`` is the full key. Bytes that
    are not valid UTF-8 pass through ``value`` unchanged into the rendered file.
    """

    path: str
    key: str
    value: str
    flags: int
    session: str
    create_index: int
    modify_index: int
    lock_index: int

    def __str__(self) -> str:
        return self.value

    @property
    def raw(self) -> bytes:
        """The value's bytes, as stored in Consul."""
        return self.value.encode("utf-8", "surrogateescape")


class Instance(Record, frozen=True, kw_only=True):
    """A service instance with its node and health.

    ``address`` is the service address, or the node address if that is empty. ``status``
    is the worst check status, or ``maintenance``. ``tags`` are sorted.
    """

    node: str
    node_id: str = msgspec.field(name="NodeID")
    node_address: str
    node_tagged_addresses: Mapping[str, str]
    node_meta: Mapping[str, str]
    node_datacenter: str
    id: str = msgspec.field(name="ID")
    name: str
    address: str
    tagged_addresses: Mapping[str, Any] = msgspec.field(name="ServiceTaggedAddresses")
    port: int
    tags: tuple[str, ...]
    meta: Mapping[str, str] = msgspec.field(name="ServiceMeta")
    weights: Mapping[str, int]
    checks: tuple[HealthCheck, ...]
    status: str


class ServiceName(Record, frozen=True, kw_only=True):
    """A service in the catalog. Printing it in a template gives its name."""

    name: str
    tags: tuple[str, ...]

    def __str__(self) -> str:
        return self.name


class NodeRecord(Record, frozen=True, kw_only=True):
    """A node in the catalog. Printing it in a template gives its name."""

    id: str = msgspec.field(name="ID")
    node: str
    address: str
    datacenter: str
    tagged_addresses: Mapping[str, str]
    meta: Mapping[str, str]

    def __str__(self) -> str:
        return self.node


class NodeService(Record, frozen=True, kw_only=True):
    """A service registered on a node."""

    id: str = msgspec.field(name="ID")
    service: str
    tags: tuple[str, ...]
    meta: Mapping[str, str]
    port: int
    address: str
    enable_tag_override: bool


class NodeDetail(Record, frozen=True, kw_only=True):
    """A node with its services, sorted by name, then ID."""

    node: NodeRecord
    services: tuple[NodeService, ...]
