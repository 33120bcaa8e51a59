"""Types of configuration keys, as data, and what the docs say of each.

``port=I("Where it listens.")`` is a row of the schema: type, effect, and with
``ACL`` or ``idle("why")`` after it a key that has no effect.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Self


@dataclass(frozen=True, slots=True)
class KeySupport:
    """What becomes of a key that is set, and why."""

    kind: str = "works"
    reason: str = ""


WORKS = KeySupport()
ACL = KeySupport("later", "access control")
GRPC = KeySupport("later", "the gRPC port")
MESH = KeySupport("later", "the service mesh")
UI = KeySupport("later", "charts in the UI")
ENTERPRISE = KeySupport("Enterprise", "no effect, with a warning")
"""Has no effect in Consul's community edition either."""


def idle(reason: str) -> KeySupport:
    """Return the fate of a key that is taken and need do nothing."""
    return KeySupport("no effect", reason)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Row:
    about: str = ""
    """What it does, and where it is not plain what a larger value means."""
    fate: KeySupport = WORKS
    """Holds for all keys below, too."""
    default: str = ""
    """In words, where ``model.py`` has no value for it."""

    def __call__(
        self, about: str, fate: KeySupport = WORKS, *, default: str = ""
    ) -> Self:
        """Return the type as a row of the schema."""
        return replace(self, about=about, fate=fate, default=default)


@dataclass(frozen=True, slots=True)
class Scalar(_Row):
    """A leaf; ``name`` is the Go type shown in errors."""

    name: str
    unit: str = ""


@dataclass(frozen=True, slots=True)
class ListOf(_Row):
    """A list; a single value is refused."""

    item: Spec


@dataclass(frozen=True, slots=True)
class MapOf(_Row):
    """A map with free keys."""

    item: Spec


@dataclass(frozen=True, slots=True)
class Obj(_Row):
    """An object with known keys; ``aliases`` maps other spellings."""

    fields: Mapping[str, Spec]
    aliases: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Opaque(_Row):
    """Anything; lists of one object, as HCL reads its blocks, become objects."""


Spec = Scalar | ListOf | MapOf | Obj | Opaque

S = Scalar("string")
DURATION = Scalar("string", "duration")
I = Scalar("int")  # noqa: E741 - one letter a type keeps the tables readable
BYTES = Scalar("int", "bytes")
SECONDS = Scalar("int", "seconds")
PORT = Scalar("int", "port")
B = Scalar("bool")
F = Scalar("float64")
RATE = Scalar("float64", "number a second")
ANY = Opaque()
LS = ListOf(S)
MS = MapOf(S)


def obj(
    aliases: Mapping[str, str] | None = None, fate: KeySupport = WORKS, **fields: Spec
) -> Obj:
    """Return an object of ``fields``."""
    return Obj(fields, aliases or {}, fate=fate)
