"""Client methods for the health endpoints, ``/v1/health``."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from ..arguments import name_in, strings, switch
from ..caller import PLAIN, Caller, Found, Read
from ..records import HealthCheck, ServiceEntry

_ENTRIES = msgspec.json.Decoder(list[ServiceEntry])
_CHECKS = msgspec.json.Decoder(list[HealthCheck])


class HealthApi:
    """Queries for health checks and for service instances with their checks."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def service(
        self,
        name: str,
        tags: str | Sequence[str] = (),
        *,
        passing: bool = False,
        how: Read = PLAIN,
    ) -> Found[list[ServiceEntry]]:
        """Return a service's instances that have all ``tags``, with their checks.

        With ``passing``, return only the instances whose checks are all passing.
        """
        params = [("tag", tag) for tag in strings(tags)]
        if switch("passing", passing):
            params.append(("passing", "1"))
        return await self._caller.read(
            name_in("/v1/health/service/", name), _ENTRIES, params, how
        )

    async def node(self, name: str, how: Read = PLAIN) -> Found[list[HealthCheck]]:
        """Return all checks of a node."""
        return await self._caller.read(
            name_in("/v1/health/node/", name), _CHECKS, (), how
        )

    async def checks(self, service: str, how: Read = PLAIN) -> Found[list[HealthCheck]]:
        """Return the checks of a service's instances."""
        return await self._caller.read(
            name_in("/v1/health/checks/", service), _CHECKS, (), how
        )

    async def state(
        self, state: str = "any", how: Read = PLAIN
    ) -> Found[list[HealthCheck]]:
        """Return the checks in a state: any, passing, warning or critical."""
        return await self._caller.read(
            name_in("/v1/health/state/", state), _CHECKS, (), how
        )
