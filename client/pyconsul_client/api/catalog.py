"""Client methods for the catalog endpoints, ``/v1/catalog``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from ..arguments import name_in, optional_text, strings
from ..caller import PLAIN, Caller, Found, Read, encode
from ..records import CatalogNode, CatalogService, NodeServices

_NAMES = msgspec.json.Decoder(list[str])
_NODES = msgspec.json.Decoder(list[CatalogNode])
_SERVICES = msgspec.json.Decoder(dict[str, list[str]])
_INSTANCES = msgspec.json.Decoder(list[CatalogService])
_NODE = msgspec.json.Decoder(NodeServices | None)


class CatalogApi:
    """The catalog: the servers' registry of nodes and services."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def datacenters(self) -> list[str]:
        """Return the known datacenters, nearest first."""
        return (await self._caller.read("/v1/catalog/datacenters", _NAMES)).value

    async def nodes(self, how: Read = PLAIN) -> Found[list[CatalogNode]]:
        """Return all nodes in the catalog."""
        return await self._caller.read("/v1/catalog/nodes", _NODES, (), how)

    async def services(self, how: Read = PLAIN) -> Found[dict[str, list[str]]]:
        """Return a mapping from each service name to the tags of its instances."""
        return await self._caller.read("/v1/catalog/services", _SERVICES, (), how)

    async def service(
        self, name: str, tags: str | Sequence[str] = (), how: Read = PLAIN
    ) -> Found[list[CatalogService]]:
        """Return a service's instances that have all ``tags``, regardless of health."""
        params = [("tag", tag) for tag in strings(tags)]
        return await self._caller.read(
            name_in("/v1/catalog/service/", name), _INSTANCES, params, how
        )

    async def node(self, name: str, how: Read = PLAIN) -> Found[NodeServices | None]:
        """Return a node and its services; ``value`` is ``None`` for an unknown node."""
        return await self._caller.read(
            name_in("/v1/catalog/node/", name), _NODE, (), how
        )

    async def register(self, registration: Mapping[str, Any]) -> None:
        """Register a node, and optionally a service and a check, in the catalog.

        ``registration`` uses the HTTP API's field names, such as ``Node``, ``Service``
        and ``Check``.
        """
        await self._caller.done("/v1/catalog/register", body=encode(registration))

    async def deregister(
        self, node: str, *, service_id: str = "", check_id: str = "", dc: str = ""
    ) -> None:
        """Deregister a node, or only its ``service_id`` or ``check_id`` entry."""
        body = {
            "Datacenter": dc or None,
            "Node": node,
            "ServiceID": optional_text("service_id", service_id) or None,
            "CheckID": optional_text("check_id", check_id) or None,
        }
        await self._caller.done("/v1/catalog/deregister", body=encode(body), dc=dc)
