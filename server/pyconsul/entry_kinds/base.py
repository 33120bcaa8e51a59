"""The base class of config entry kinds.

A kind is a struct whose attributes declare its fields. RPC messages, request bodies,
responses, filters and the manual are derived from them, and responses list the fields
in the order of their declaration. The class docstring and the string after each field
are the text of the manual (``make docs``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import Flag, auto
from functools import cache
from typing import Annotated, Any, ClassVar, Literal, Protocol, Self

import msgspec

from pyconsul.entry_kinds.malformed import restrict_paths
from pyconsul.types.config_entries import ConfigEntry, GatewayService
from pyconsul.types.errors import ConsulError, multi_error
from pyconsul.types.field_table import Trait
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import Field, Plain, Shown, decode_block, wire_fields

_META_PAIRS = 64
_META_KEY_LENGTH = 128
_META_VALUE_LENGTH = 512


class Role(Flag):
    """A part that the entries of a kind play in the state store."""

    NONE = 0
    CHAIN_INPUT = auto()
    """Discovery chains are compiled from the entries."""
    ROUTING = auto()
    """An entry can send its service's traffic to other services or to subsets."""
    CHECKS_PROTOCOLS = auto()
    """The kind implements ``check_protocols``."""
    GATEWAY = auto()
    """The kind implements ``links``. Gateways of all kinds share one name space."""
    VIRTUAL_IP = auto()
    """The ``configured_services`` of an entry get a virtual IP."""
    REACHABLE = auto()
    """The ``configured_services`` are reachable without a proxy of their own."""
    API_GATEWAY = auto()
    """The leader reads the entries when it binds routes to API gateways."""


ROUTING_ROLES = Role.CHAIN_INPUT | Role.ROUTING | Role.VIRTUAL_IP | Role.REACHABLE


class Find(Protocol):
    """A function that looks up config entries."""

    def __call__[E: Entry](self, kind: type[E], name: str, /) -> E | None:
        """Return the entry with this kind and name, or ``None``."""
        ...


class Entry(Record, frozen=True, kw_only=True):
    """The decoded content of a config entry."""

    KIND: ClassVar[str] = ""
    PURPOSE: ClassVar[str] = ""
    """A few words that describe the kind in the UI."""
    EXAMPLE: ClassVar[Plain] = {}
    """The fields that prefill the UI's form for a new entry."""
    READ_PERMISSION: ClassVar[Literal["service", "intention", "mesh", "proxy", ""]] = (
        "service"
    )
    """The ACL resource that protects reads; with ``""``, any token may read.

    ``proxy`` stands for ``mesh:read``, or ``service:write`` on any service.
    """
    WRITE_PERMISSION: ClassVar[Literal["service", "intention", "mesh"]] = "mesh"
    """The ACL resource that protects writes. Rules match the entry's name."""
    ROLES: ClassVar[Role] = Role.NONE
    FIXED_NAME: ClassVar[str] = ""
    """The name of the only entry, if the kind has a single one."""
    WRITE_ORDER: ClassVar[int] = 9
    """Replication writes the kinds with lower numbers first, and deletes them last."""
    STRICTEST: ClassVar[Plain] = {}
    """Maps the path of each restricting field to the value for a malformed one."""
    IS_COMPUTED: ClassVar[bool] = False
    """Whether only the leader of each datacenter writes the entries."""
    COMPUTED_FIELDS: ClassVar[tuple[str, ...]] = ()
    """The fields that each leader sets, which writes and replication ignore."""
    DERIVED_FIELDS: ClassVar[tuple[str, ...]] = ()
    """The fields in which Consul stores a copy of another setting."""
    SECRET_FIELDS: ClassVar[tuple[str, ...]] = ()
    """The fields that the UI hides."""
    HAS_NAME: ClassVar[bool] = True
    """Whether the encoded entry has the fields ``Kind`` and ``Name``."""
    STORES_KIND: ClassVar[bool] = True
    """Whether commands and snapshots have ``Kind`` inside the entry."""
    PACKED: ClassVar[bool] = False
    """Whether messages hold the entry as a string of msgpack instead of a map."""
    SINGLE_FLOATS: ClassVar[bool] = False
    """Whether messages encode the entry's floats in 32 bits."""

    kind: Shown[str] = ""
    """Required. The kind of the entry."""
    name: Shown[str] = ""
    """Required. The name of the service."""
    meta: dict[str, str] | None = None
    """Your own key/value pairs."""
    stored: Annotated[Any, Trait.NOT_IN_SCHEMA] = msgspec.field(name="_", default=None)
    """The dict that the entry was decoded from, which also has unknown fields."""

    @classmethod
    @cache
    def definitions(cls) -> tuple[Field, ...]:
        """Return the kind's fields in the order of responses."""
        absent = () if cls.HAS_NAME else ("Kind", "Name")
        fields = [field for field in wire_fields(cls) if field.name not in absent]
        return tuple(sorted(fields, key=lambda field: field.name == "Meta"))

    @classmethod
    def of(cls, entry: ConfigEntry) -> Self:
        """Return the content of a record of this kind, which is decoded only once."""
        cached: Any = entry.__dict__
        if not cached:
            head = {"Kind": entry.kind, "Name": entry.name, "_": entry.fields}
            cached["content"] = decode_block(entry.fields | head, cls)
        return cached["content"]

    # -- writes, which the leader checks before it proposes them

    @classmethod
    def fill_omitted(cls, fields: Plain) -> None:
        """Set, in place, the omitted fields whose default is not their zero value."""

    def validate(self) -> None:
        """Raise ``ConsulError`` if the entry is invalid on its own.

        The error texts and their order match Consul's.
        """
        if problems := self.problems():
            raise ConsulError(multi_error(problems))

    def problems(self) -> list[str]:
        """Return the errors that are reported together in one message."""
        return _meta_problems(self.meta or {})

    def normalize(self) -> None:
        """Fill in the defaults of a valid entry by changing ``stored``."""

    def validate_change(self, find: Find) -> None:
        """Raise ``ConsulError`` if the entries that are stored forbid this write."""

    def check_protocols(self, protocol_of: Callable[[str], str]) -> None:
        """Raise ``CommandError`` if a referenced service has the wrong protocol."""

    # -- referenced services

    def configured_services(self) -> list[str]:
        """Return the names of the services that the entry configures."""
        return [self.name]

    def routed_services(self) -> Iterable[str]:
        """Return the services to which the entry sends traffic, or empty names.

        A writer needs ``service:read`` on them, because the entry's discovery chain
        shows their rules.
        """
        return ()

    def referenced_subsets(self) -> Iterable[str]:
        """Return the subset names to which the entry sends traffic, or empty names."""
        return ()

    def links(self, gateway: GatewayService) -> Iterable[GatewayService]:
        """Return a copy of ``gateway`` for each service that the entry lists."""
        return ()

    # -- decoding of commands and snapshots

    @classmethod
    def from_wire(cls, plain: Plain) -> Plain:
        """Return the fields of a message with only JSON types."""
        return plain

    @classmethod
    def to_wire(cls, plain: Plain) -> Plain:
        """Reverse ``from_wire``."""
        return plain

    @classmethod
    def restrict_malformed(cls, name: str, fields: Plain) -> None:
        """Replace the malformed restrictions in ``fields`` with strict values."""
        restrict_paths(cls.definitions(), fields, cls.STRICTEST)

    @classmethod
    def complete(cls, fields: Plain) -> None:
        """Fill in defaults in place. Replaying a log calls it, so it is frozen."""


def _meta_problems(meta: Mapping[str, str]) -> list[str]:
    problems: list[str] = []
    if len(meta) > _META_PAIRS:
        problems.append(f"Meta exceeds maximum element count {_META_PAIRS}")
    for key, value in meta.items():
        if len(key.encode()) > _META_KEY_LENGTH:
            problems.append(
                f'Meta key "{key}" exceeds maximum length {_META_KEY_LENGTH}'
            )
        if len(value.encode()) > _META_VALUE_LENGTH:
            problems.append(
                f'Meta value for key "{key}" exceeds maximum length'
                f" {_META_VALUE_LENGTH}"
            )
    return problems


def check_choice(path: str, value: str, *choices: str) -> None:
    """Raise ``ConsulError`` unless the field at ``path`` is empty or a valid choice."""
    if value and value not in choices:
        listed = " or ".join(f'"{choice}"' for choice in choices)
        raise ConsulError(f'{path} must be {listed}, not "{value}"')


def check_range(path: str, value: int | None, most: int) -> None:
    """Raise ``ConsulError`` unless the field at ``path`` is from 0 to ``most``."""
    if not 0 <= (value or 0) <= most:
        raise ConsulError(f"{path} must be from 0 to {most}, not {value}")
