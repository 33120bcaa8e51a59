"""Fetch a proxy's xDS resources, and compare them with a recording."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Any

import polling
from mesh_proxies.envoy_validation import inlined
from mesh_proxies.light_envoy import LightEnvoy, plain
from mesh_proxies.recorded_xds import (
    canonical,
    differences,
    general,
    maps,
    without_newer_features,
)

from pyconsul.testing import Agent

PATIENCE_S = 60.0
Resources = dict[str, dict[str, Any]]


def steered(
    port: int,
    proxy: str,
    until: Callable[[LightEnvoy], Any],
    tls: ssl.SSLContext | None = None,
    **how: Any,
) -> Any:
    """Return what ``until`` finds once a proxy was told enough for it."""

    async def talk() -> Any:
        loop = asyncio.get_running_loop()
        _, envoy = await loop.create_connection(
            lambda: LightEnvoy(proxy, **how), "127.0.0.1", port, ssl=tls
        )
        try:
            found = await polling.until_async(lambda: until(envoy), PATIENCE_S, 0.02)
        except TimeoutError:
            found = until(envoy)
        envoy.close()
        await asyncio.sleep(0)  # it closes then
        return found

    return asyncio.run(talk())


class Compared:
    """What differs between the resources expected and those of an Envoy."""

    def __init__(self, expected: Resources, domain: str, *, is_old=True) -> None:
        self.differences = ["nothing was told"]
        self._is_old = is_old
        self._expected = self._comparable(expected)
        self._domain = domain

    def _comparable(self, resources: Resources) -> Any:
        resources = inlined(resources)
        for host in maps(resources):
            if "domains" in host:
                del host["name"]
        return canonical(
            without_newer_features(resources) if self._is_old else resources
        )

    def is_right(self, envoy: LightEnvoy) -> bool:
        told = {
            kind: {name: plain(one) for name, one in listed.items()}
            for kind, listed in envoy.resources.items()
        }
        actual = self._comparable(general(told, self._domain))
        self.differences = list(differences(self._expected, actual, ""))
        return not self.differences


def trust_domain(agent: Agent) -> str:
    roots = agent.wait_for("/v1/connect/ca/roots", lambda found: found["Roots"])
    return roots["TrustDomain"]
