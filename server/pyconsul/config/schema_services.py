"""The configuration schema of services and checks, derived from the field table."""

from __future__ import annotations

import msgspec

from pyconsul.config.definitions import SCOPE_KEYS, CheckDefinition, ServiceDefinition
from pyconsul.config.key_types import (
    ANY,
    BOOL,
    COMMAND,
    INT,
    SECRET,
    STRING,
    URL,
    ListOf,
    MapOf,
    Obj,
    Spec,
)
from pyconsul.types.field_table import Trait, ValueType, fields_of

_SCALARS = {"str": STRING, "int": INT, "bool": BOOL}
_WITH_SECRETS: dict[type, dict[str, Spec]] = {
    ServiceDefinition: {"token": SECRET},
    CheckDefinition: {
        "token": SECRET,
        "args": COMMAND,
        "http": URL,
        "header": MapOf(ListOf(SECRET)),
        "body": SECRET,
    },
}


def _object(struct: type[msgspec.Struct], *, in_sidecar: bool = False) -> Obj:
    keys: dict[str, Spec] = {}
    aliases: dict[str, str] = {}
    for field in fields_of(struct, Trait.NO_CONFIG):
        is_sidecar = field.type.struct is ServiceDefinition
        if is_sidecar and in_sidecar:
            continue  # A sidecar cannot have a sidecar.
        keys[field.attribute] = (
            STRING
            if Trait.DURATION in field.traits
            else _spec(field.type, in_sidecar or is_sidecar)
        )
        aliases |= dict.fromkeys(field.details.config_aliases, field.attribute)
    if struct in (ServiceDefinition, CheckDefinition):
        keys |= _WITH_SECRETS[struct]
        keys |= dict.fromkeys(SCOPE_KEYS, STRING)
    return Obj(keys, aliases)


def _spec(of: ValueType, in_sidecar: bool) -> Spec:
    if of.struct is not None:
        return _object(of.struct, in_sidecar=in_sidecar)
    if of.item is None:
        return _SCALARS[of.kind]
    if of.item.kind == "any":
        return ANY
    item = _spec(of.item, in_sidecar)
    return ListOf(item) if of.kind == "list" else MapOf(item)


CHECK = _object(CheckDefinition)
SERVICE = _object(ServiceDefinition)
