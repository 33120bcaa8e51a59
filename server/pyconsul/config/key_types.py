"""Types and documentation of configuration keys, as data.

A schema entry is a type called with a description: ``port=I("Port to listen on.")``. A
second argument, such as ``MESH`` or ``no_effect("reason")``, marks a key that has no
effect.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Self


@dataclass(frozen=True, slots=True)
class KeySupport:
    """Whether a configuration key has an effect and, if it has none, the reason."""

    kind: str = "works"
    reason: str = ""


NOT_IMPLEMENTED = "not implemented"

SUPPORTED = KeySupport()
ACL = KeySupport(NOT_IMPLEMENTED, "access control")
GRPC = KeySupport(NOT_IMPLEMENTED, "gRPC server tuning")
MESH = KeySupport(NOT_IMPLEMENTED, "this service mesh setting")
PEERING = KeySupport(NOT_IMPLEMENTED, "cluster peering")
WAN_GATEWAYS = KeySupport(NOT_IMPLEMENTED, "WAN federation through mesh gateways")
UI = KeySupport(NOT_IMPLEMENTED, "metrics in the web UI")
ENTERPRISE = KeySupport("Enterprise", "ignored with a warning")
"""Marks a key that has no effect in Consul's community edition either."""


def no_effect(reason: str) -> KeySupport:
    """Mark a key that is accepted for compatibility and has no effect by design."""
    return KeySupport("no effect", reason)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Row:
    about: str = ""
    """The key's description in the configuration reference."""
    support: KeySupport = SUPPORTED
    """Whether the key has an effect. Nested keys inherit this value."""
    default: str = ""
    """The default to document when ``model.py`` has no value for the key."""

    def __call__(
        self, about: str, support: KeySupport = SUPPORTED, *, default: str = ""
    ) -> Self:
        """Return a copy of this type with a description, for use as a schema entry."""
        return replace(self, about=about, support=support, default=default)


@dataclass(frozen=True, slots=True)
class Scalar(_Row):
    """A single value; ``name`` is the Go type shown in errors."""

    name: str
    unit: str = ""


@dataclass(frozen=True, slots=True)
class ListOf(_Row):
    """A list of ``item`` values; a bare value is rejected."""

    item: Spec


@dataclass(frozen=True, slots=True)
class MapOf(_Row):
    """A map with arbitrary keys and ``item`` values."""

    item: Spec


@dataclass(frozen=True, slots=True)
class Obj(_Row):
    """An object with a fixed set of keys; ``aliases`` maps alternative key names."""

    fields: Mapping[str, Spec]
    aliases: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Opaque(_Row):
    """An object with any keys. HCL blocks (one-item lists) are unwrapped to objects."""


Spec = Scalar | ListOf | MapOf | Obj | Opaque

S = Scalar("string")
DURATION = Scalar("string", "duration")
I = Scalar("int")  # noqa: E741 - one letter a type keeps the tables readable
BYTES = Scalar("int", "bytes")
SECONDS = Scalar("int", "seconds")
PORT = Scalar("int", "port")
B = Scalar("bool")
F = Scalar("float64")
RATE = Scalar("float64", "number per second")
ANY = Opaque()
LS = ListOf(S)
MS = MapOf(S)


def obj(
    aliases: Mapping[str, str] | None = None,
    support: KeySupport = SUPPORTED,
    **fields: Spec,
) -> Obj:
    """Return an object type whose keys are ``fields``."""
    return Obj(fields, aliases or {}, support=support)
