"""The references and status conditions that API gateways and their routes share."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Annotated, Any

from pyconsul.entry_kinds.base import Entry, Role
from pyconsul.entry_kinds.gateway_policies import Backend
from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Trait
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import Plain, Shown

GATEWAY = "api-gateway"
_HOSTNAME = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)
_HOSTNAME_LENGTH = 255


class ResourceReference(Record, frozen=True, kw_only=True):
    """Names a config entry, or one listener of a gateway."""

    kind: Shown[str] = ""
    """The kind of the entry."""
    name: Shown[str] = ""
    """The name of the entry."""
    section_name: Shown[str] = ""
    """The name of a gateway's listener."""

    @property
    def plain(self) -> Plain:
        """The reference as it is stored."""
        return {"Kind": self.kind, "Name": self.name, "SectionName": self.section_name}


class Condition(Record, frozen=True, kw_only=True):
    """One fact that the leader has determined about a gateway or a route."""

    type: Shown[str] = ""
    """`Accepted`, `Bound`, `Conflicted` or `ResolvedRefs`."""
    status: Shown[str] = ""
    """`True` or `False`."""
    reason: Shown[str] = ""
    """The cause, as one word."""
    message: Shown[str] = ""
    """The cause, as a sentence."""
    resource: Shown[ResourceReference | None] = None
    """The listener or parent that the condition is about."""
    last_transition_time: Shown[Annotated[Any, Trait.TIME]] = None
    """When the status or the reason last changed."""


class Status(Record, frozen=True, kw_only=True):
    """The state of a gateway or a route."""

    conditions: Shown[list[Condition] | None] = None
    """One condition for each type and resource."""


class EntryWithStatus(Entry, frozen=True, kw_only=True):
    """A config entry whose ``Status`` the leader maintains."""

    ROLES = Role.API_GATEWAY
    COMPUTED_FIELDS = ("Status",)

    status: Shown[Status] = Status()
    """Read-only. See [status conditions](how-to/mesh/api-gateway.md#status-conditions).
    """

    def normalize(self) -> None:
        """Discard the status of a write."""
        self.stored["Status"] = {"Conditions": None}


class Route(EntryWithStatus, frozen=True, kw_only=True):
    """The fields that HTTP and TCP routes share."""

    READ_PERMISSION = "mesh"

    name: Shown[str] = ""
    """Required. The name of the route."""
    parents: Shown[list[ResourceReference] | None] = None
    """The gateways that serve the route. `Kind` defaults to `api-gateway`. Without a
    `SectionName`, the route is bound to every listener that matches it.
    """

    def backends(self) -> Iterator[tuple[str, Backend]]:
        """Yield the name and the settings of each service, with repetitions."""
        raise NotImplementedError

    def service_names(self) -> list[str]:
        """Return the services that the route sends traffic to, each once."""
        return [*dict.fromkeys(name for name, _ in self.backends())]

    def jwt_providers(self) -> list[str]:
        """Return the names of the JWT providers in the route's filters."""
        return []

    def validate(self) -> None:
        """Validate the parents and the names of the services."""
        super().validate()
        seen: set[tuple[str, str]] = set()
        for parent in self.parents or ():
            if parent.kind not in ("", GATEWAY):
                raise ConsulError(
                    f"unsupported parent kind: \"{parent.kind}\", must be '{GATEWAY}'"
                )
            if not parent.name:
                raise ConsulError("parent reference must have a name")
            if (key := (parent.name.lower(), parent.section_name)) in seen:
                raise ConsulError("route parents must be unique")
            seen.add(key)
        if not {"", "*"}.isdisjoint(self.service_names()):
            raise ConsulError("each item of Services must have the Name of one service")

    def normalize(self) -> None:
        """Fill in the kind of each parent."""
        super().normalize()
        for parent in self.stored["Parents"] or ():
            parent["Kind"] = GATEWAY


def check_hostname(host: str, *, allows_wildcard: bool) -> None:
    """Raise ``ConsulError`` unless ``host`` is a DNS name, optionally after ``*.``."""
    if "*" in host and not allows_wildcard:
        raise ConsulError(f'host "{host}" must not be a wildcard')
    name = host.removeprefix("*.")
    if "*" in name:
        raise ConsulError(
            f'host "{host}" is not valid, a wildcard specifier is only allowed as the '
            "left-most label"
        )
    if len(host) > _HOSTNAME_LENGTH or not _HOSTNAME.fullmatch(name):
        raise ConsulError(f'host "{host}" must be a valid DNS hostname')
