"""Decode and validate the items of an ``EnvoyExtensions`` list."""

from __future__ import annotations

from importlib import import_module
from typing import Any, NamedTuple

from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.mesh.chain_records import LAMBDA
from pyconsul.mesh.envoy.extensions.arguments import (
    check_choice,
    decode,
    merged_blocks,
    plain_key,
)
from pyconsul.mesh.envoy.extensions.base import (
    API_GATEWAY,
    DIRECTIONS,
    INBOUND,
    SIDECAR,
    Extension,
)
from pyconsul.types.errors import BadRequestError

_CLASSES = {
    LAMBDA: "aws_lambda.AwsLambda",
    "builtin/ext-authz": "ext_authz.ExtAuthz",
    "builtin/lua": "lua.Lua",
    "builtin/otel-access-logging": "otel_access_logging.OtelAccessLogging",
    "builtin/property-override": "property_override.PropertyOverride",
    "builtin/wasm": "wasm.Wasm",
}


class Listed(NamedTuple):
    """An item of an ``EnvoyExtensions`` list."""

    name: str
    is_required: bool
    proxy_kind: str
    directions: tuple[str, ...]
    extension: Extension | None
    """The arguments, or ``None`` if the item cannot be applied."""
    problem: str = ""
    """Why the item cannot be applied."""
    unknown_keys: tuple[str, ...] = ()

    @property
    def is_sidecar_filter(self) -> bool:
        """Whether the item is meant for sidecars, and might reject traffic."""
        is_filter = self.extension is None or self.extension.IS_FILTER
        return is_filter and self.name != LAMBDA and self.proxy_kind == SIDECAR


def listed(extensions: Any) -> list[Listed]:
    """Decode a stored list, whose items can be invalid or unknown."""
    return [_item(item) for item in maps_in(extensions)]


def for_gateway(extensions: Any) -> list[dict[str, Any]]:
    """Return the required sidecar filters of a gateway's own entry, as its filters.

    The gateway has no sidecar, so they would otherwise guard nothing.
    """
    items: list[dict[str, Any]] = []
    for item in maps_in(extensions):
        found = _item(item)
        if found.is_required and found.is_sidecar_filter:
            given = as_map(merged_blocks(item.get("Arguments")))
            kept = {key: given[key] for key in given if plain_key(key) != "proxytype"}
            items.append(item | {"Arguments": kept | {"ProxyType": API_GATEWAY}})
    return items


def check_write(extensions: Any, stored: Any) -> None:
    """Raise ``BadRequestError`` for an invalid item that ``stored`` does not have."""
    for at, item in enumerate(maps_in(extensions)):
        if is_among(item, stored):
            continue
        found = _item(item)
        unknown = [f"unknown argument {path}" for path in found.unknown_keys]
        if problems := [*unknown, *filter(None, [found.problem])]:
            text = (
                f"invalid EnvoyExtensions[{at}] ({found.name}): {'; '.join(problems)}"
            )
            raise BadRequestError(text)


def is_among(item: Any, extensions: Any) -> bool:
    """Return whether a stored list has an equivalent item."""
    return _identity(as_map(item)) in map(_identity, maps_in(extensions))


def _identity(item: dict[str, Any]) -> tuple[object, ...]:
    return item.get("Name"), bool(item.get("Required")), item.get("Arguments") or {}


def _item(item: dict[str, Any]) -> Listed:
    name, is_required = str(item.get("Name", "")), bool(item.get("Required"))
    unknown: list[str] = []
    try:
        extension = decode(_class(name), item.get("Arguments"), unknown)
        check_choice("ProxyType", extension.proxy_type, "", *extension.PROXY_TYPES)
        extension.validate()
    except ValueError as error:
        kind, directions = _guessed_scope(name, item.get("Arguments"))
        return Listed(
            name, is_required, kind, directions, None, str(error), (*unknown,)
        )
    kind = extension.proxy_type or SIDECAR
    return Listed(
        name, is_required, kind, extension.directions, extension, "", (*unknown,)
    )


def _class(name: str) -> type[Extension]:
    if name not in _CLASSES:
        raise ValueError(f"pyconsul supports only {', '.join(_CLASSES)}")
    module, _, attribute = _CLASSES[name].partition(".")
    return getattr(import_module(f"{__package__}.{module}"), attribute)


def _guessed_scope(name: str, arguments: Any) -> tuple[str, tuple[str, ...]]:
    """Return the proxies and directions that an invalid item might have protected."""
    if name == LAMBDA:  # It replaces a service's instances, and guards nothing.
        return SIDECAR, ()
    given = {plain_key(k): v for k, v in as_map(merged_blocks(arguments)).items()}
    direction = given.get("listenertype") or given.get("listener")
    if not direction and name in ("builtin/ext-authz", "builtin/otel-access-logging"):
        direction = INBOUND
    kind = API_GATEWAY if given.get("proxytype") == API_GATEWAY else SIDECAR
    return kind, (direction,) if direction in DIRECTIONS else DIRECTIONS
