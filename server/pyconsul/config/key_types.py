"""The types from which the configuration schema is built.

Calling a type with a description creates a schema entry. For example, ``size=INT("Queue
length.")`` declares an integer key. A second argument, such as ``MESH`` or
``no_effect("reason")``, marks a key that has no effect.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self

import msgspec
from msgspec.structs import replace

from pyconsul_support.secrecy import Declared, Secrecy
from pyconsul_support.settings.meanings import LITERAL


class KeySupport(msgspec.Struct, frozen=True):
    """Whether a configuration key has an effect and, if it has none, the reason."""

    kind: str = "works"
    reason: str = ""


NOT_IMPLEMENTED = "not implemented"

SUPPORTED = KeySupport()
ACL = KeySupport(NOT_IMPLEMENTED, "access control")
GRPC = KeySupport(NOT_IMPLEMENTED, "gRPC server tuning")
MESH = KeySupport(NOT_IMPLEMENTED, "this service mesh setting")
UI = KeySupport(NOT_IMPLEMENTED, "metrics in the web UI")
ENTERPRISE = KeySupport("Enterprise", "ignored with a warning")
"""Marks a Consul Enterprise key, which is ignored as in Consul's community edition."""
ENTERPRISE_DEFAULT_ONLY = KeySupport(
    "Enterprise", 'rejected unless it is empty, false or `"default"`'
)
"""Marks a Consul Enterprise key that restricts access, so ignoring it is unsafe."""


def no_effect(reason: str) -> KeySupport:
    """Mark a key that is accepted for compatibility and has no effect by design."""
    return KeySupport("no effect", reason)


class _Row(msgspec.Struct, frozen=True, kw_only=True):
    about: str = ""
    """The key's description in the configuration reference."""
    support: KeySupport = SUPPORTED
    """Whether the key has an effect. Nested keys inherit this value."""
    default: str = ""
    """The default to document when ``model.py`` has no value for the key."""
    zero: object = LITERAL
    """The meaning of 0 or an empty string: ``LITERAL``, ``UNSET`` or ``NO_LIMIT``."""

    def __call__(
        self,
        about: str,
        support: KeySupport = SUPPORTED,
        *,
        default: str = "",
        zero: object = LITERAL,
    ) -> Self:
        """Return a copy of this schema type that describes one configuration key.

        ``about`` is the key's description, ``support`` says whether the key has an
        effect in pyconsul, and ``default`` is the text that documents its default
        value.
        """
        return replace(self, about=about, support=support, default=default, zero=zero)


class Scalar(_Row, frozen=True):
    """The schema type of a string, number or boolean setting.

    ``name`` is the Go type name that is shown in errors.
    """

    name: str
    unit: str = ""
    secrecy: Secrecy = Secrecy.PUBLIC
    """The part of the value that errors, responses and logs must not show."""


class ListOf(_Row, frozen=True):
    """The schema type of a list whose elements have the type ``item``.

    A single value that is not in a list is rejected.
    """

    item: Spec


class MapOf(_Row, frozen=True):
    """The schema type of a map with arbitrary keys and values of the type ``item``."""

    item: Spec


class Obj(_Row, frozen=True):
    """The schema type of an object with a fixed set of keys.

    ``aliases`` maps alternative spellings of keys to their canonical names.
    """

    fields: Mapping[str, Spec]
    aliases: Mapping[str, str]


class Opaque(_Row, frozen=True):
    """The schema type of a free-form object, whose keys are not validated.

    HCL blocks, which parse as one-item lists, are unwrapped to objects.
    """

    has_secrets: bool = False
    """Whether references such as ``{ from_env = "NAME" }`` are resolved in the object.

    Other free-form objects are passed on to proxies or to the catalog as they are.
    """
    secrecy: Declared = None
    """The secrecy of the keys that are known. It is guessed for any other key."""


Spec = Scalar | ListOf | MapOf | Obj | Opaque

STRING = Scalar("string")
DURATION = Scalar("string", "duration")
INT = Scalar("int")
BYTES = Scalar("int", "bytes")
SECONDS = Scalar("int", "seconds")
PORT = Scalar("int", "port")
BOOL = Scalar("bool")
RATE = Scalar("float64", "number per second")
ANY = Opaque()
ANY_WITH_SECRETS = Opaque(has_secrets=True)
STRING_LIST = ListOf(STRING)
STRING_MAP = MapOf(STRING)
SECRET = Scalar("string", secrecy=Secrecy.SECRET)
URL = Scalar("string", secrecy=Secrecy.URL)
WEBHOOK = Scalar("string", secrecy=Secrecy.WEBHOOK)
COMMAND = ListOf(Scalar("string", secrecy=Secrecy.COMMAND))
JOIN_LIST = ListOf(Scalar("string", secrecy=Secrecy.JOIN))


def obj(
    aliases: Mapping[str, str] | None = None,
    support: KeySupport = SUPPORTED,
    **fields: Spec,
) -> Obj:
    """Return the schema type of an object, with one keyword argument for each key."""
    return Obj(fields, aliases or {}, support=support)


def secrecy_of(spec: Spec) -> Declared:
    """Return the secrecy that the schema declares for a value of the type ``spec``."""
    match spec:
        case Scalar() | Opaque():
            return spec.secrecy
        case ListOf(item):
            return secrecy_of(item)
        case MapOf(item):  # Users choose the keys, and can put a secret under any.
            declared = secrecy_of(item)
            is_secret = isinstance(declared, Secrecy) and declared is not Secrecy.PUBLIC
            return declared if is_secret else None
        case Obj(fields, aliases):
            names = {**aliases, **{name: name for name in fields}}
            return {
                spelling.replace("_", ""): secrecy_of(fields[name])
                for spelling, name in names.items()
            }
