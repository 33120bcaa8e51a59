"""``builtin/property-override`` sets or removes single fields of Envoy's resources.

``envoy_fields.json`` has the fields that a path can reach. A server can thus validate a
write without Envoy's protobuf modules, which are optional and slow to import.
``tests/unit/mesh/envoy_fields.py`` generates the file.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from decimal import Decimal
from pkgutil import get_data
from typing import Any, cast

from pyconsul.entry_kinds.malformed import as_map
from pyconsul.mesh.envoy.clusters import CLUSTER
from pyconsul.mesh.envoy.endpoints import ENDPOINTS
from pyconsul.mesh.envoy.extensions.arguments import check_choice, merged_blocks, scalar
from pyconsul.mesh.envoy.extensions.base import (
    DIRECTIONS,
    OUTBOUND,
    Extension,
    Site,
    filter_config,
)
from pyconsul.mesh.envoy.extensions.callouts import Service
from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.mesh.envoy.listeners import LISTENER
from pyconsul.mesh.envoy.routes import ROUTES
from pyconsul.mesh.envoy.settings import seconds
from pyconsul.types.catalog_keys import ScopedName
from pyconsul.types.durations import SECOND
from pyconsul.types.records import Record

RESOURCE_TYPES = {
    "cluster": CLUSTER,
    "cluster-load-assignment": ENDPOINTS,
    "listener": LISTENER,
    "route": ROUTES,
}
_TABLE: dict[str, Any] = json.loads(get_data(__name__, "envoy_fields.json") or b"")
_MESSAGES: dict[str, dict[str, str]] = _TABLE["messages"]
"""The type of each field. ``[]`` marks a list, and ``-`` a field that cannot be set."""
_ENUMS: dict[str, list[str]] = _TABLE["enums"]
_ONEOFS: dict[str, list[list[str]]] = _TABLE["oneofs"]
_DURATION = "google.protobuf.Duration"
_IDENTITY = ("/name", "/cluster_name")
_LISTED_FIELDS = 10


class ResourceFilter(Record, frozen=True, kw_only=True):
    """Selects the resources that a patch changes."""

    resource_type: str = ""
    traffic_direction: str = ""
    services: list[Service] | None = None

    def matches(self, kind: str, site: Site) -> bool:
        """Return whether a resource of the type ``kind`` is selected."""
        names = {ScopedName(service.name) for service in self.services or ()}
        return (
            RESOURCE_TYPES[self.resource_type] == kind
            and self.traffic_direction == site.direction
            and (
                not names or bool(site.upstream and site.upstream.destination in names)
            )
        )


class Patch(Record, frozen=True, kw_only=True):
    """One change."""

    resource_filter: ResourceFilter = ResourceFilter()
    op: str = ""
    path: str = ""
    value: Any = None

    def validate(self, *, is_verbose: bool) -> None:
        """Validate the patch by applying it to an empty resource."""
        selected = self.resource_filter
        check_choice(
            "ResourceFilter.ResourceType", selected.resource_type, *RESOURCE_TYPES
        )
        check_choice(
            "ResourceFilter.TrafficDirection", selected.traffic_direction, *DIRECTIONS
        )
        check_choice("Op", self.op, "add", "remove")
        if selected.services and selected.traffic_direction != OUTBOUND:
            raise ValueError("ResourceFilter.Services needs the direction outbound")
        for service in selected.services or ():
            service.validate("ResourceFilter.Services")
        if (self.op == "add") == (self.value is None):
            raise ValueError('Value must be set if Op is "add", and only then')
        if "/" + self.path.strip("/") in _IDENTITY:
            raise ValueError("Path cannot be the name that other resources refer to")
        self.apply({}, is_verbose=is_verbose)

    def apply(self, resource: Plain, *, is_verbose: bool = False) -> None:
        """Change a resource of the selected type."""
        message = RESOURCE_TYPES[self.resource_filter.resource_type].rpartition("/")[2]
        path = self.path.strip("/").split("/")
        types = [message]
        for name in path:
            types.append(_type_of(types[-1], name, is_verbose=is_verbose))
        value = None
        if self.op == "add":
            value = _converted(types[-1], self.value, is_verbose=is_verbose)
        _set(resource, types, path, value)


def _type_of(message: str, name: str, *, is_verbose: bool) -> str:
    """Return the type of a message's field; raises ``ValueError``."""
    if (fields := _MESSAGES.get(message)) is None:
        raise ValueError(f'"{name}" is inside a list, a map, an Any or a single value')
    if name not in fields:
        listed = sorted(fields)
        if len(listed) > _LISTED_FIELDS and not is_verbose:
            listed[_LISTED_FIELDS:] = ["and more, which Debug = true lists"]
        raise ValueError(f'{message} has no field "{name}", but {", ".join(listed)}')
    return fields[name]


def _converted(of: str, value: Any, *, is_verbose: bool) -> Any:
    """Return a value in protobuf's JSON form; raises ``ValueError``."""
    result: Any = None
    if of == "-":
        raise ValueError("a map, an Any or a list of messages can only be removed")
    if of.startswith("[]"):
        items = cast("list[Any]", value) if isinstance(value, list) else [value]
        return [_converted(of[2:], item, is_verbose=is_verbose) for item in items]
    if of in _MESSAGES and isinstance(given := merged_blocks(value), dict):
        fields: Plain = {}
        for name, item in cast(Plain, given).items():
            inner = _type_of(of, name, is_verbose=is_verbose)
            fields[name] = _converted(inner, item, is_verbose=is_verbose)
        return _duration_text(fields) if of == _DURATION else fields
    if of == _DURATION and isinstance(value, str):
        duration = scalar("duration", value)
        result = None if duration is None else seconds(duration)
    elif of in _ENUMS:
        result = value if value in _ENUMS[of] else None
        of = f"one of {', '.join(_ENUMS[of])}"
    elif of in ("float", "signed", "uint64"):
        is_number = type(value) in (int, float)
        is_whole = is_number and abs(value) < 1 << 63 and value == int(value)
        if is_whole and (value >= 0 or of != "uint64"):
            result = int(value)
        elif is_number and of == "float":
            result = value
    elif of not in _MESSAGES:
        result = scalar(of, value)
    if result is None:
        expected = {"int": "uint32", "signed": "int", "str": "string"}.get(of, of)
        raise ValueError(f"Value {value!r:.60} does not have the type {expected}")
    return result


def _duration_text(fields: Plain) -> str:
    return seconds(max(fields.get("seconds", 0) * SECOND + fields.get("nanos", 0), 0))


def _set(message: Plain, types: list[str], path: list[str], value: Any) -> None:
    """Set the field at ``path``, or remove it if ``value`` is ``None``."""
    name, *rest = path
    if value is None and (not rest or name not in message):
        message.pop(name, None)
        return
    for group in _ONEOFS.get(types[0], ()):
        for other in group if name in group else ():
            if other != name:
                message.pop(other, None)
    if not rest:
        message[name] = value
        return
    inner: Any = message.get(name)
    if types[1] == _DURATION:
        total = int(Decimal(str(inner or "0s").removesuffix("s")) * SECOND)
        inner = {"seconds": total // SECOND, "nanos": total % SECOND}
    inner = dict(as_map(inner))
    _set(inner, types[1:], rest, value)
    message[name] = _duration_text(inner) if types[1] == _DURATION else inner


class PropertyOverride(Extension, frozen=True, kw_only=True):
    """The arguments of ``builtin/property-override``."""

    IS_FILTER = False

    debug: bool = False
    patches: list[Patch] | None = None

    def validate(self) -> None:
        """Validate each patch."""
        if not self.patches:
            raise ValueError("Patches needs at least one item")
        for at, patch in enumerate(self.patches):
            try:
                patch.validate(is_verbose=self.debug)
            except ValueError as error:
                raise ValueError(f"Patches[{at}]: {error}") from None

    def _filters(self) -> Iterator[ResourceFilter]:
        return (patch.resource_filter for patch in self.patches or ())

    @property
    def directions(self) -> tuple[str, ...]:
        """The directions of all patches."""
        return tuple({item.traffic_direction for item in self._filters()})

    @property
    def resource_types(self) -> tuple[str, ...]:
        """The types of all patches. A listener can have its routes inline."""
        kinds = {RESOURCE_TYPES[item.resource_type] for item in self._filters()}
        return (*kinds, LISTENER) if ROUTES in kinds else (*kinds,)

    def patch(self, resource: Plain, site: Site) -> None:
        """Apply the patches that select a resource."""
        self._apply(resource["@type"], resource, site)

    def patch_chain(self, filters: list[Plain], site: Site) -> None:
        """Apply the patches that select a chain's inline routes."""
        manager = filter_config(filters, "HttpConnectionManager") or {}
        if inline := as_map(manager.get("route_config")):
            self._apply(ROUTES, inline, site)

    def _apply(self, kind: str, resource: Plain, site: Site) -> None:
        for patch in self.patches or ():
            if patch.resource_filter.matches(kind, site):
                patch.apply(resource)
