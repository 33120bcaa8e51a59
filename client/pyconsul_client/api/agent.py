"""Client methods for the local agent endpoints, ``/v1/agent``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from ..arguments import given_text, name_in, optional_text, switch
from ..caller import Caller, encode
from ..records import AgentService, HealthCheck

_ANY = msgspec.json.Decoder(dict[str, Any])
_MEMBERS = msgspec.json.Decoder(list[dict[str, Any]] | None)
_SERVICES = msgspec.json.Decoder(dict[str, AgentService])
_SERVICE = msgspec.json.Decoder(AgentService)
_CHECKS = msgspec.json.Decoder(dict[str, HealthCheck])


class AgentApi:
    """The local agent's services and checks. Registrations survive agent restarts."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def self(self) -> dict[str, Any]:
        """Return the agent's configuration and member data, as the API's raw JSON."""
        return (await self._caller.read("/v1/agent/self", _ANY)).value

    async def members(self, *, wan: bool = False) -> list[dict[str, Any]]:
        """Return the gossip members, as the API's raw JSON objects.

        With ``wan``, return the WAN pool, which is empty on a client agent.
        """
        params = [("wan", "1")] if wan else []
        members = await self._caller.read("/v1/agent/members", _MEMBERS, params)
        return members.value or []

    async def services(self, filter: str = "") -> dict[str, AgentService]:
        """Return the agent's services by service ID, optionally filtered."""
        params = given_text(filter=filter)
        return (await self._caller.read("/v1/agent/services", _SERVICES, params)).value

    async def service(self, id: str) -> AgentService:
        """Return one of the agent's services; raise ApiError if it does not exist."""
        path = name_in("/v1/agent/service/", id)
        return (await self._caller.read(path, _SERVICE)).value

    async def checks(self, filter: str = "") -> dict[str, HealthCheck]:
        """Return the agent's checks by check ID, optionally filtered."""
        params = given_text(filter=filter)
        return (await self._caller.read("/v1/agent/checks", _CHECKS, params)).value

    async def register_service(self, definition: Mapping[str, Any]) -> None:
        """Register a service with the agent.

        ``definition`` uses the HTTP API's field names, such as ``Name`` and ``Port``.
        It can include ``Check`` or ``Checks``.
        """
        await self._caller.done("/v1/agent/service/register", body=encode(definition))

    async def deregister_service(self, id: str) -> bool:
        """Deregister a service and its checks; return ``False`` for an unknown ID."""
        path = name_in("/v1/agent/service/deregister/", id)
        return await self._caller.remove(path, "Unknown service")

    async def register_check(self, definition: Mapping[str, Any]) -> None:
        """Register a check; ``definition`` uses the HTTP API's field names."""
        await self._caller.done("/v1/agent/check/register", body=encode(definition))

    async def deregister_check(self, id: str) -> bool:
        """Deregister a check; return ``False`` for an unknown ID."""
        path = name_in("/v1/agent/check/deregister/", id)
        return await self._caller.remove(path, "Unknown check")

    async def update_check(self, id: str, status: str, output: str = "") -> None:
        """Set a TTL check's status to ``passing``, ``warning`` or ``critical``."""
        body = encode({"Status": status, "Output": output})
        await self._caller.done(name_in("/v1/agent/check/update/", id), body=body)

    async def maintenance(
        self, enable: bool, reason: str = "", service_id: str = ""
    ) -> None:
        """Enable or disable maintenance mode for the node, or for one service."""
        service_id = optional_text("service_id", service_id)
        path = f"service/maintenance/{service_id}" if service_id else "maintenance"
        params = [
            ("enable", "true" if switch("enable", enable) else "false"),
            ("reason", reason),
        ]
        await self._caller.done(f"/v1/agent/{path}", params)
