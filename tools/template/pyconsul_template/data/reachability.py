"""Probe which datacenters are reachable, for the template call ``datacenters true``."""

from __future__ import annotations

import asyncio
import logging

import msgspec

from pyconsul_client.advice import is_denied
from pyconsul_client.errors import ApiError, ClientError
from pyconsul_client.queries import Queries, Query
from pyconsul_client.transport import HttpTransport
from pyconsul_template.data.polling import PollingProvider

log = logging.getLogger("pyconsul_template")

INTERVAL_S = 15.0
PROBE_TIMEOUT_S = 10.0
"""Seconds in which a datacenter must respond; a leader election takes less."""
PROBES_MAX = 16
"""Maximum number of concurrent probes, each of which needs a connection."""


class ReachabilityProvider(PollingProvider):
    """Polls which datacenters are reachable, that is, can serve a consistent read.

    A query lists the datacenters to probe in its ``dc`` parameters.
    """

    _denied: frozenset[str] = frozenset()

    def _interval(self, query: Query) -> float:
        return INTERVAL_S

    async def _fetch(self, query: Query) -> bytes:
        names = [name for _, name in query.params]
        if self._settings.data is None:
            names = await self._reachable(names)
        return msgspec.json.encode(names)

    async def _reachable(self, names: list[str]) -> list[str]:
        transport = HttpTransport(self._settings.options)
        slots = asyncio.Semaphore(PROBES_MAX)

        async def probe(name: str) -> ClientError | None:
            target = Queries().services(name).target([("consistent", "")])
            try:
                async with slots:
                    response = await transport.fetch(target, PROBE_TIMEOUT_S)
            except ClientError as error:
                return error
            if response.status == 200:
                return None
            return ApiError(response.status, f"datacenter {name} is not reachable")

        try:
            errors = await asyncio.gather(*map(probe, names))
        finally:
            await transport.aclose()
        if all(errors) and errors and errors[0]:
            # The local agent is probably at fault, so keep the previous list.
            raise errors[0]
        error_of = dict(zip(names, errors, strict=True))
        denied = frozenset(name for name in names if is_denied(error_of[name]))
        for name in sorted(denied - self._denied):
            log.warning(
                "datacenter %s counts as unreachable, because it rejects the ACL token "
                "(status 403); use a global token, and check its replication",
                name,
            )
        self._denied = denied
        return [name for name in names if not error_of[name]]
