"""Access restrictions from Consul that pyconsul stores but cannot apply.

Such a restriction arrives in a snapshot or from a Consul agent. The traffic that it
protected is denied, because ignoring the restriction would let every request in.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple, cast

from pyconsul.entry_kinds.malformed import as_map
from pyconsul.types.wire_fields import Plain, is_zero

INBOUND, OUTBOUND = "inbound", "outbound"
SIDECAR = "connect-proxy"
_NO_FILTERING = (
    "builtin/aws/lambda",
    "builtin/otel-access-logging",
    "builtin/property-override",
)
"""The extensions that never reject a request. An unknown one might."""
_FIELDS = {
    "service-defaults": {"RateLimits": False},
    "proxy-defaults": {},
    "service-intentions": {"Contains": True, "IgnoreCase": True},
    "jwt-provider": {"CaCertificateProviderInstance": True},
}
"""The unsupported restrictions of each kind, and whether their traffic is denied."""
KINDS = tuple(_FIELDS)
_FREE_FORM = ("Meta", "Config", "EnvoyExtensions", "Add", "Set", "LegacyMeta")


class Guard(NamedTuple):
    """A restriction that cannot be applied."""

    name: str
    denies: bool
    """Whether the traffic is denied. Otherwise, it passes without the restriction."""


class _Extension(NamedTuple):
    name: str
    is_required: bool
    proxy_kind: str
    directions: tuple[str, ...]


def _filters(extensions: Any) -> Iterator[_Extension]:
    """Yield the items of an ``EnvoyExtensions`` list that can reject traffic."""
    for item in map(as_map, _items(extensions)):
        if (name := str(item.get("Name"))) in _NO_FILTERING:
            continue
        arguments = {
            str(key).lower().replace("_", ""): value
            for key, value in as_map(item.get("Arguments")).items()
        }
        direction = arguments.get("listenertype") or arguments.get("listener")
        if not direction and name == "builtin/ext-authz":
            direction = INBOUND
        yield _Extension(
            name,
            bool(item.get("Required")),
            "api-gateway" if arguments.get("proxytype") == "api-gateway" else SIDECAR,
            (direction,) if direction in (INBOUND, OUTBOUND) else (INBOUND, OUTBOUND),
        )


def blocking_extension(
    extensions: Any, direction: str = "", kind: str = SIDECAR
) -> str:
    """Return the name of a required extension that blocks a proxy's traffic, or ``""``.

    An extension that is not ``Required`` is skipped, as it is in Consul when it fails.
    """
    for extension in _filters(extensions):
        is_affected = not direction or direction in extension.directions
        if extension.is_required and extension.proxy_kind == kind and is_affected:
            return extension.name
    return ""


def denial(extension: str) -> str:
    """Return the reason why the traffic that an extension protects is denied."""
    return f"the required Envoy extension {extension} is not supported"


def unapplied(kind: str, fields: Plain) -> list[Guard]:
    """Return the guards of a config entry or a ``Proxy`` block that have no effect."""
    guards = [
        Guard(f"the Envoy extension {extension.name}", extension.is_required)
        for extension in _filters(fields.get("EnvoyExtensions"))
    ]
    if known := _FIELDS.get(kind):
        guards += [Guard(key, known[key]) for key in _set_keys(fields) if key in known]
    return list(dict.fromkeys(guards))


def denying_fields(kind: str, fields: Plain) -> set[str]:
    """Return the names of the fields whose restrictions deny traffic."""
    known = _FIELDS.get(kind, {})
    names = {key for key in _set_keys(fields) if known.get(key)}
    if any(item.is_required for item in _filters(fields.get("EnvoyExtensions"))):
        names.add("EnvoyExtensions")
    return names


def _set_keys(value: Any) -> Iterator[str]:
    """Yield the names of all fields that are set, at any depth."""
    for item in _items(value):
        yield from _set_keys(item)
    for key, member in as_map(value).items():
        if key not in _FREE_FORM and not is_zero(member):
            yield key
            yield from _set_keys(member)


def _items(value: Any) -> list[Any]:
    return cast("list[Any]", value) if isinstance(value, list) else []
