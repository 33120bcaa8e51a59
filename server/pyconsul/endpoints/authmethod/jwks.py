"""The public keys that issuers of tokens publish, kept a while."""

from __future__ import annotations

import asyncio
from asyncio import Task
from typing import TYPE_CHECKING, Any, Final

from pyconsul.acl.jwts import JwtConfig, read_key_set
from pyconsul.endpoints.authmethod.http_client import check_url, fetch_json
from pyconsul.types.errors import ConsulError

if TYPE_CHECKING:
    from jwt.algorithms import AllowedPublicKeys

KEPT_S: Final = 300
RETRY_S: Final = 10
"""How old keys must be to be asked for anew when none of them fits."""


class JwksCache:
    """Asks each issuer once for all logins that come together."""

    def __init__(self) -> None:
        """There are none yet."""
        self._kept: dict[tuple[str, ...], tuple[float, Task[Any]]] = {}

    async def find(
        self, config: JwtConfig, max_age_s: float = KEPT_S
    ) -> list[AllowedPublicKeys]:
        """Return the keys of a method's issuer; raises ``ConsulError``."""
        source = (
            config.jwks_url,
            config.jwks_ca_cert,
            config.discovery_url,
            config.discovery_ca_cert,
        )
        loop = asyncio.get_running_loop()
        now = loop.time()
        asked_at, task = self._kept.get(source, (now, None))
        if task is None or (
            task.done()
            and (now - asked_at >= max_age_s or task.cancelled() or task.exception())
        ):
            self._kept = {
                key: kept for key, kept in self._kept.items() if now - kept[0] < KEPT_S
            }
            task = loop.create_task(_published(config))
            self._kept[source] = now, task
        return await asyncio.shield(task)


async def _published(config: JwtConfig) -> list[AllowedPublicKeys]:
    url, authority = config.jwks_url, config.jwks_ca_cert
    if config.discovery_url:
        authority = config.discovery_ca_cert
        base = config.discovery_url.rstrip("/")
        told = await fetch_json(f"{base}/.well-known/openid-configuration", authority)
        if told.get("issuer") != config.discovery_url:
            raise ConsulError(
                f"OIDCDiscoveryURL is {config.discovery_url}, but the issuer there "
                f"calls itself {told.get('issuer')}"
            )
        url = str(told.get("jwks_uri"))
        check_url("jwks_uri", url, "")
        if base.startswith("https:") and not url.startswith("https:"):
            # Who can change what is read there could sign any token.
            raise ConsulError(
                f"{base} names keys at {url}: by https alone they could be believed"
            )
    found = await fetch_json(url, authority)
    try:
        return await asyncio.to_thread(read_key_set, found)
    except ConsulError as error:
        raise ConsulError(f"{url}: {error}") from None
