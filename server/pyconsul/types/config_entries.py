"""Config entry records and requests; ``entry_kinds`` declares their contents."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from pyconsul.types.field_table import Trait
from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import Record


def entry_key(kind: str, name: str) -> tuple[str, str]:
    """Return a config entry's lookup key; names are case-insensitive."""
    return kind, name.lower()


class ConfigEntry(Record, frozen=True, kw_only=True, gc=True, dict=True):
    """A stored config entry.

    ``fields`` is a dict of the entry's contents, such as a resolver's ``Subsets``. The
    Raft indexes are separate attributes and are not in that dict. ``Entry.of`` decodes
    the dict into the struct of its kind, and caches that struct in ``__dict__``.
    """

    kind: str = ""
    name: str = ""
    fields: dict[str, Any] = msgspec.field(default_factory=dict[str, Any])
    create_index: int = 0
    modify_index: int = 0
    packed: Annotated[bool, Trait.NEWER] = False
    """Whether an entry of an unknown kind arrived as a string of msgpack."""


class GatewayService(Record, frozen=True, kw_only=True):
    """A link from a gateway to a service, derived from the gateway's config entry."""

    gateway: str = ""
    service: str = ""
    gateway_kind: str = ""
    port: int = 0
    protocol: str = ""
    hosts: list[str] | None = None
    ca_file: str = msgspec.field(name="CAFile", default="")
    cert_file: str = ""
    key_file: str = ""
    sni: str = msgspec.field(name="SNI", default="")
    from_wildcard: bool = False
    service_kind: Annotated[str, Trait.NEWER] = ""
    """``service`` if the linked service is registered, ``destination``, or empty."""
    auto_host_rewrite: Annotated[bool, Trait.NEWER] = False
    create_index: int = 0
    modify_index: int = 0


class ConfigEntryRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ConfigEntry.Apply`` and ``ConfigEntry.Delete``.

    ``op`` is ``upsert``, ``upsert-cas``, ``delete`` or ``delete-cas``. For a
    check-and-set, the entry's ``modify_index`` is the expected index, and 0 means that
    the entry must not exist.
    """

    op: str = "upsert"
    entry: ConfigEntry = ConfigEntry()
    has_ambiguous_zeros: bool = False
    """Whether the sender writes omitted weights as 0, as Consul and Go clients do."""


class ConfigEntryQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ConfigEntry.Get`` and ``ConfigEntry.List``.

    A list request has no name, and an empty kind lists all kinds.
    """

    kind: str = ""
    name: str = ""
    only_dialed_directly: Annotated[bool, Trait.NEWER] = False
    """Whether a list of ``service-defaults`` can omit all but the directly dialed."""
