"""The selectors that filter expressions can use on each type of record."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from operator import attrgetter
from typing import Any

import msgspec

from pyconsul.types.field_table import Trait, ValueType, fields_of
from pyconsul.types.intentions import Intention
from pyconsul.types.internal import NodeInfo
from pyconsul.types.peering.calls import ResolvedExport
from pyconsul.types.records import (
    SERVICE_NODE_NAMES,
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    Record,
)
from pyconsul_support.filter.fields import Field, Kind, Schema


def _attribute(name: str) -> Callable[[Any], Any]:
    """Return a function that reads the attribute ``name`` of an object.

    The function returns ``None`` if the object is ``None``.
    """
    getter = attrgetter(name)
    return lambda value: None if value is None else getter(value)


def _item(name: str) -> Callable[[Any], Any]:
    """Return a function that reads the key ``name`` from a map.

    The function returns ``None`` if its argument is not a map.
    """

    def get(value: Any) -> Any:
        return value.get(name) if isinstance(value, Mapping) else None  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]

    return get


def _key(name: str, kind: Kind = Kind.STRING) -> Field:
    return Field(_item(name), kind)


_TEXT = Field(lambda value: value, Kind.STRING)
_SCALARS = {"str": Kind.STRING, "int": Kind.INT, "bool": Kind.BOOL}
_NEVER_NONE = (Node, NodeService, HealthCheck, CheckServiceNode, NodeInfo, Intention)


def _selectors(
    struct: type[msgspec.Struct], base: str = "", without: Collection[str] = ()
) -> dict[str, Field]:
    """Return the fields of the type ``struct`` that filter expressions can test.

    The result is keyed by the field names that expressions use. If the struct is nested
    in the filtered record, ``base`` is the attribute path that leads to it.
    """
    selectors: dict[str, Field] = {}
    for field in fields_of(struct, Trait.NO_FILTER):
        if field.name in without:
            continue
        if struct in _NEVER_NONE:
            get = attrgetter(base + field.attribute)
        elif issubclass(struct, Record):
            get = _attribute(field.attribute)
        else:
            get = _item(field.name)
        selectors[field.name] = _selector(get, field.type)
    return selectors


def _selector(get: Callable[[Any], Any], of: ValueType) -> Field:
    if of.struct is not None:
        return Field(get, Kind.OBJECT, _selectors(of.struct))
    if of.item is None:
        return Field(get, _SCALARS[of.kind])
    if of.kind == "map":
        return Field(get, Kind.MAP, inner=_selector(lambda value: value, of.item))
    if of.item.struct is not None:
        return Field(get, Kind.OBJECTS, _selectors(of.item.struct))
    return Field(get, Kind.STRINGS)


NODE: Schema = _selectors(Node)
"""The fields of a ``Node`` that filters on ``/v1/catalog/nodes`` can select."""

NODE_SERVICE: Schema = _selectors(NodeService)
"""The fields of a ``NodeService`` that filter expressions can select.

They apply to the ``catalog/node``, ``catalog/node-services`` and ``agent/services``
endpoints.
"""

SERVICE_NODE: Schema = {
    "NodeMeta" if name == "Meta" else name: field
    for name, field in _selectors(Node, "node.").items()
} | {
    SERVICE_NODE_NAMES[name]: field
    for name, field in _selectors(NodeService, "service.").items()
}
"""The filter selectors for ``catalog/service`` results.

Node and service fields are on one level, with names such as ``ServicePort``.
"""

HEALTH_CHECK: Schema = _selectors(HealthCheck)
"""The fields of a ``HealthCheck`` that filter expressions can select.

They apply to the ``health/node``, ``health/checks`` and ``health/state`` endpoints.
"""

CHECK_SERVICE_NODE: Schema = _selectors(CheckServiceNode)
"""The fields of a ``CheckServiceNode`` that filter expressions can select.

They apply to ``health/service`` and similar endpoints.
"""

NODE_INFO: Schema = _selectors(NodeInfo)
"""The fields of a ``NodeInfo`` that filters on ``internal/ui/nodes`` can select."""
EXPORTED_SERVICE: Schema = _selectors(ResolvedExport)
"""The fields that ``services exported-services -filter`` can select."""

_NOT_SELECTABLE = (
    "Permissions",
    "CreatedAt",
    "UpdatedAt",
    "Hash",
    "CreateIndex",
    "ModifyIndex",
)
INTENTION: Schema = _selectors(Intention, without=_NOT_SELECTABLE)
"""The fields of an ``Intention`` that filters on ``connect/intentions`` can select."""

MEMBER: Schema = {
    "Name": _key("Name"),
    "Addr": _key("Addr"),
    "Port": _key("Port", Kind.INT),
    "Status": _key("Status", Kind.INT),
    "Tags": Field(_item("Tags"), Kind.MAP, inner=_TEXT),
}
"""The fields of an ``agent/members`` entry that filter expressions can select."""
