"""Look up the struct of a config entry kind by the kind's name."""

from __future__ import annotations

from importlib import import_module

from pyconsul.entry_kinds import KIND_NAMES
from pyconsul.entry_kinds.base import Entry, Role
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.errors import ConsulError
from pyconsul.types.wire_fields import HASH, Plain


class UnknownEntry(Entry, frozen=True, kw_only=True):
    """An entry of an unsupported kind, which is stored unchanged and has no effect."""

    READ_PERMISSION = ""
    HAS_NAME = False  # The stored fields include them if the kind has them.


def _load(kind: str) -> type[Entry]:
    module = import_module(f"{__package__}.{kind.replace('-', '_')}")
    members = vars(module).values()
    return next(member for member in members if getattr(member, "KIND", "") == kind)


KINDS = {kind: _load(kind) for kind in KIND_NAMES}
"""The struct of each supported kind."""


def kind_named(kind: str) -> type[Entry]:
    """Return the struct of a kind, or ``UnknownEntry`` if it is not supported."""
    return KINDS.get(kind, UnknownEntry)


def kinds_with(role: Role) -> tuple[str, ...]:
    """Return the sorted names of the kinds that have a role."""
    return tuple(kind for kind in sorted(KINDS) if role & KINDS[kind].ROLES)


def decoded(entry: ConfigEntry) -> Entry:
    """Return a config entry as the struct of its kind."""
    return kind_named(entry.kind).of(entry)


def written_fields(entry: ConfigEntry) -> Plain:
    """Return an entry's fields without those that the servers compute."""
    computed = (HASH, *kind_named(entry.kind).COMPUTED_FIELDS)
    return {name: value for name, value in entry.fields.items() if name not in computed}


def stored_name(entry: ConfigEntry) -> str:
    """Return the name under which an entry is stored; some kinds have a fixed name."""
    return kind_named(entry.kind).FIXED_NAME or entry.name


def check_fixed_name(entry: ConfigEntry) -> None:
    """Raise ``ConsulError`` if a kind's only entry is addressed by another name."""
    name = stored_name(entry)
    if kind_named(entry.kind).HAS_NAME and entry.name not in ("", name):
        raise ConsulError(f'invalid name ("{entry.name}"), only "{name}" is supported')
