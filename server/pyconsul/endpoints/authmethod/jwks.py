"""A cache of the public keys (JWKS) that JWT issuers publish."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from asyncio import Task
from math import inf
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from pyconsul.acl.jwts import (
    ALGORITHMS,
    JwtConfig,
    UnknownKeyError,
    read_key_set,
    verify,
)
from pyconsul.acl.rules import as_list
from pyconsul.endpoints.authmethod.http_client import (
    ProviderError,
    check_url,
    fetch_json,
)
from pyconsul.lib.operations import OperationGroup
from pyconsul.types.errors import ConsulError
from pyconsul_client.backoff import backoff_delay
from pyconsul_support.bounded import BoundedDict, estimate_bytes
from pyconsul_support.limits import Limit

if TYPE_CHECKING:
    from jwt.algorithms import AllowedPublicKeys

_log = logging.getLogger("agent.server.acl")
CACHE_BYTES = Limit(16 << 20, "jwks_cache_bytes")
"""Estimated memory of the JWT issuers' public keys that a server caches; the cache is
emptied and fills again.

An issuer chooses how many keys it publishes. About 4,000 keys fit.
"""
_KEY_BYTES: Final = 4096
CACHE_TTL_S: Final = 300
RETRY_S: Final = 1
"""The minimum number of seconds between two fetches of an issuer's public keys.

This interval applies when the keys are fetched again because no cached key verifies a
JWT.
"""
STALE_S: Final = 6 * 3600
"""How long after their last successful fetch keys are used while the issuer fails.

The time is limited because the issuer might have withdrawn a key.
"""
BACKOFF_MAX_S: Final = 60
"""The longest delay after a failed fetch. The delay starts at 1 s and doubles."""

_ENDPOINTS = (
    "jwks_uri",
    "authorization_endpoint",
    "token_endpoint",
    "userinfo_endpoint",
)


class KeysUnavailableError(ProviderError):
    """An issuer's keys cannot be fetched, so a token is neither valid nor invalid."""


class Issuer(msgspec.Struct):
    """The public keys of a JWT issuer, and what its discovery document says."""

    discovery_url: str = ""
    urls: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    accepts_basic_auth: bool = True
    names_itself: bool = False
    """Whether authorization responses have the ``iss`` parameter of RFC 9207."""
    algorithms: list[str] = msgspec.field(default_factory=list[str])
    """The supported algorithms among those that the discovery document announces."""
    keys: list[AllowedPublicKeys] = msgspec.field(
        default_factory=list["AllowedPublicKeys"]
    )

    def endpoint(self, name: str) -> str:
        """Return a URL of the discovery document; raises ``ConsulError``."""
        url = self.urls.get(name, "")
        check_url(name, url, "")
        if self.discovery_url.startswith("https:") and not url.startswith("https:"):
            # An attacker on the way could replace the keys, or read the credentials.
            base = self.discovery_url.rstrip("/")
            raise ConsulError(f"{base} publishes {url}, but {name} must use https")
        return url


class _Entry(msgspec.Struct):
    """An issuer's last good keys, and the state of the fetches since then."""

    issuer: Issuer | None = None
    fetched_at: float = -inf
    fetch: Task[None] | None = None
    error: str = ""
    """Why the last fetch failed, or ``""`` if it did not."""
    failures: int = 0
    retry_at: float = -inf
    size: int = 0


class JwksCache:
    """Caches the public keys of each JWT issuer.

    Concurrent logins that need the same issuer's keys share one HTTP request.
    """

    def __init__(self) -> None:
        self._cache = BoundedDict[tuple[str, ...], _Entry](CACHE_BYTES)
        self._fetches = OperationGroup(
            "jwt-issuer-keys",
            "cannot refresh the keys of a JWT issuer",
            "issuer",
            lifetime="idle",
            log=_log,
            reveals="acl",
        )

    async def find(
        self, config: JwtConfig, max_age_s: float = inf, *, is_probe: bool = False
    ) -> Issuer:
        """Return a JWT issuer with its keys, from the cache or by fetching them.

        Keys that are older than ``max_age_s`` or the cache's TTL are fetched again. If
        that fails, the last good keys are returned for up to ``STALE_S``. Otherwise,
        this raises ``ConsulError``. A probe has no backoff and accepts no old keys.
        """
        source = (
            config.jwks_url,
            config.jwks_ca_cert,
            config.discovery_url,
            config.discovery_ca_cert,
        )
        loop = asyncio.get_running_loop()
        entry = self._cache.get(source) or _Entry()
        age_s = loop.time() - entry.fetched_at
        if entry.issuer is not None and age_s < min(max_age_s, CACHE_TTL_S):
            return entry.issuer
        if source not in self._cache:
            self._cache.put(source, entry)
        if entry.fetch is None and (is_probe or loop.time() >= entry.retry_at):
            entry.fetch = loop.create_task(self._refresh(source, entry, config))
        # During an outage, logins must not wait for the timeout of each retry.
        can_skip = entry.error and age_s < STALE_S and not is_probe
        if entry.fetch is not None and not can_skip:
            await asyncio.shield(entry.fetch)
        is_usable = not is_probe and loop.time() - entry.fetched_at < STALE_S
        if entry.issuer is None or (entry.error and not is_usable):
            raise KeysUnavailableError(entry.error)
        return entry.issuer

    async def _refresh(
        self, source: tuple[str, ...], entry: _Entry, config: JwtConfig
    ) -> None:
        now = asyncio.get_running_loop().time
        try:
            issuer = await _fetch_issuer(config)
        except ConsulError as error:
            if entry.issuer is not None:  # Otherwise the caller gets the error.
                self._fetches.failed(_issuer_name(source), error)
            entry.error = str(error)
            entry.failures += 1
            entry.retry_at = now() + backoff_delay(entry.failures, 1, BACKOFF_MAX_S)
            return
        finally:
            entry.fetch = None
        entry.issuer, entry.fetched_at = issuer, now()
        self._fetches.succeeded(_issuer_name(source))
        entry.error, entry.failures, entry.retry_at = "", 0, -inf
        size = estimate_bytes((*source, *issuer.urls.values()))
        size += sum(map(_key_bytes, issuer.keys))
        # Counting every refresh would empty the cache, and lose other issuers' keys.
        if size > entry.size:
            entry.size = size
            self._cache.put(source, entry, size)

    async def verify(self, config: JwtConfig, token: str) -> dict[str, Any]:
        """Return the claims of a JWT of the issuer; raises ``ConsulError``."""
        if config.discovery_url:
            # Discovered keys are valid only for that issuer, despite ``BoundIssuer``.
            config = replace(config, issuer=config.discovery_url)
        cached = await self.find(config)
        with contextlib.suppress(UnknownKeyError):
            return _verify_with(cached, config, token)
        # The issuer may have rotated its keys, even just after the last fetch.
        if (issuer := await self.find(config, RETRY_S)) is cached:
            await asyncio.sleep(RETRY_S)
            issuer = await self.find(config, RETRY_S)
        return _verify_with(issuer, config, token)


def _verify_with(issuer: Issuer, config: JwtConfig, token: str) -> dict[str, Any]:
    return verify(token, issuer.keys, config, time.time_ns() / 1e9, issuer.algorithms)


def _key_bytes(key: AllowedPublicKeys) -> int:
    return max(_KEY_BYTES, getattr(key, "key_size", 0) // 2)


def _issuer_name(source: tuple[str, ...]) -> str:
    return next((part for part in source if part.startswith("http")), "")


async def _fetch_issuer(config: JwtConfig) -> Issuer:
    issuer = Issuer(config.discovery_url)
    url, ca_pem = config.jwks_url, config.jwks_ca_cert
    if config.discovery_url:
        ca_pem = config.discovery_ca_cert
        base = config.discovery_url.rstrip("/")
        discovery = await fetch_json(f"{base}/.well-known/openid-configuration", ca_pem)
        if discovery.get("issuer") != config.discovery_url:
            raise ConsulError(
                f"OIDCDiscoveryURL is {config.discovery_url}, but its discovery "
                f"document has the issuer {discovery.get('issuer')}"
            )
        issuer.urls = {
            name: str(discovery[name]) for name in _ENDPOINTS if discovery.get(name)
        }
        methods = discovery.get("token_endpoint_auth_methods_supported")
        if isinstance(methods, list):
            issuer.accepts_basic_auth = "client_secret_basic" in methods
        announced = discovery.get("authorization_response_iss_parameter_supported")
        issuer.names_itself = announced is True
        names = as_list(discovery.get("id_token_signing_alg_values_supported"))
        issuer.algorithms = [name for name in ALGORITHMS if name in names]
        url = issuer.endpoint("jwks_uri")
    document = await fetch_json(url, ca_pem)
    try:
        issuer.keys = await asyncio.to_thread(read_key_set, document)
    except ConsulError as error:
        raise ConsulError(f"{url}: {error}") from None
    return issuer
