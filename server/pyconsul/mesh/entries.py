"""Config entry lookups that record which entries a result depends on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

Fields = dict[str, Any]
Find = Callable[[str, str], "Fields | None"]
"""A function that returns all fields of a config entry, given its kind and name."""

NAMESPACE = "default"
TCP = "tcp"
HTTP_FAMILY = frozenset(("http", "http2", "grpc"))
"""Protocols whose requests can be routed and split."""


class Entries:
    """Looks up config entries and records each lookup in the ``seen`` attribute.

    Lookups that find no entry are also recorded.
    """

    __slots__ = ("_find", "seen")

    def __init__(self, find: Find) -> None:
        self._find = find
        self.seen: dict[tuple[str, str], Fields | None] = {}

    def find(self, kind: str, name: str) -> Fields | None:
        """Return the fields of a config entry, or ``None``, and record the lookup."""
        key = (kind, name)
        if key in self.seen:
            return self.seen[key]
        found = self.seen[key] = self._find(kind, name)
        return found

    def protocol(self, service: str) -> str:
        """Return a service's protocol.

        It comes from the service's ``service-defaults`` entry or, if it is not set
        there, from ``proxy-defaults``. The default is ``tcp``.
        """
        own = self.find("service-defaults", service)
        if own and own["Protocol"]:
            return own["Protocol"]
        shared = self.find("proxy-defaults", "global")
        protocol = ((shared and shared["Config"]) or {}).get("protocol")
        return protocol if isinstance(protocol, str) and protocol else TCP

    def gateway_mode(self, service: str) -> str:
        """Return the mesh gateway mode for a service, or ``""`` if it is not set."""
        for kind, name in (("service-defaults", service), ("proxy-defaults", "global")):
            found = self.find(kind, name)
            if found and found["MeshGateway"]["Mode"]:
                return found["MeshGateway"]["Mode"]
        return ""


def failover_targets(failover: Fields) -> list[Fields]:
    """Return the destinations of one ``Failover`` item of a resolver, in order.

    Each has the keys ``Service``, ``ServiceSubset`` and ``Datacenter``. Destinations in
    a cluster peer, a sameness group or another admin partition are omitted. Otherwise
    they would be mistaken for local services of the same name.
    """
    listed: list[Fields] = failover.get("Targets") or [
        {**failover, "Datacenter": name} for name in failover["Datacenters"] or ("",)
    ]
    return [
        {key: one.get(key, "") for key in ("Service", "ServiceSubset", "Datacenter")}
        for one in listed
        if is_local(one)
    ]


def is_local(destination: Fields) -> bool:
    """Return whether a redirect or failover stays within the federated datacenters.

    The result is false if ``destination`` names a cluster peer, a sameness group or a
    non-default admin partition. Those settings occur only in config entries that were
    restored from a snapshot.
    """
    return (
        not (destination.get("Peer") or destination.get("SamenessGroup"))
        and (destination.get("Partition") or NAMESPACE) == NAMESPACE
    )
