"""The HTTP client of the cloud auto-join providers that call a JSON API.

Each provider needs only a few requests, so it calls the API directly. The vendors'
SDKs are large, and they query the instance metadata service without being asked to.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import httpx
import msgspec

from pyconsul.agent.join_providers import (
    DiscoverError,
    Settings,
    read_timeout_s,
    reject_unknown_settings,
)
from pyconsul_support.outbound import http_client, tls_context
from pyconsul_support.redaction import SecretStr, hide_secrets

TIMEOUT_S = 30.0
"""The default time limit for one discovery, including all of its requests."""
RESPONSE_BYTES_MAX = 16 << 20
PAGE_SIZE = 100
_REASON_MAX = 300


@hide_secrets
class Token(msgspec.Struct):
    """The response of an OAuth 2.0 token endpoint."""

    access_token: SecretStr


class _Failure(msgspec.Struct):
    """An error response of Kubernetes, a cloud API or an OAuth 2.0 endpoint."""

    message: str = ""
    error_description: str = ""
    error: _Failure | str = ""

    def reason(self) -> str:
        inner = self.error if isinstance(self.error, str) else self.error.reason()
        return self.message or self.error_description or inner


class Api:
    """Sends a provider's requests. Every failure raises ``DiscoverError``."""

    def __init__(self, provider: str, client: httpx.AsyncClient) -> None:
        self._prefix = f"discover-{provider}"
        self._client = client
        self.last_headers: Mapping[str, str] = {}
        """The headers of the last successful response."""

    def error(self, text: str) -> DiscoverError:
        """Return an error that names the provider."""
        return DiscoverError(f"{self._prefix}: {text}")

    async def fetch[T](
        self, url: str, kind: type[T], method: str = "GET", **options: Any
    ) -> T:
        """Send a request and decode its JSON response into the type ``kind``.

        Additional keyword arguments are passed to httpx.
        """
        body = await self.fetch_bytes(url, method, **options)
        try:
            return msgspec.json.decode(body, type=kind)
        except (msgspec.DecodeError, RecursionError) as error:
            text = f"{self._prefix}: unexpected response from {_shown(url)}: {error}"
            raise DiscoverError(text) from None

    async def fetch_bytes(self, url: str, method: str = "GET", **options: Any) -> bytes:
        """Return the body of a successful response. Redirects are not followed."""
        where, body = f"{self._prefix}: {_shown(url)}", bytearray()
        try:
            async with self._client.stream(method, url, **options) as response:
                async for piece in response.aiter_bytes():
                    body += piece
                    if len(body) > RESPONSE_BYTES_MAX:
                        raise DiscoverError(
                            f"{where} returned more than {RESPONSE_BYTES_MAX} bytes"
                        )
        except httpx.LocalProtocolError, UnicodeError:
            # The original message would show the header, which contains the token.
            raise DiscoverError(f"{where}: the token has invalid characters") from None
        except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
            reason = str(error) or type(error).__name__
            raise DiscoverError(f"{where}: {reason}") from None
        if (status := response.status_code) not in (200, 201, 204):
            raise DiscoverError(f"{where} returned status {status}{_reason(body)}")
        self.last_headers = response.headers
        return bytes(body)


@contextlib.asynccontextmanager
async def connect(
    provider: str, tls: ssl.SSLContext | None = None, *, proxies: bool = True
) -> AsyncGenerator[Api]:
    """Return an async context manager that provides an HTTP client for a cloud API.

    ``provider`` is the provider's name for error messages. If ``proxies`` is true, the
    client uses the proxy settings in the environment.
    """
    client = await asyncio.to_thread(http_client, tls, timeout=None, proxies=proxies)
    async with client:
        yield Api(provider, client)


@contextlib.asynccontextmanager
async def time_limit(provider: str, seconds: float) -> AsyncGenerator[None]:
    """Return an async context manager that limits its body to ``seconds`` seconds.

    On timeout, it raises a ``DiscoverError`` that names the auto-join ``provider``.
    """
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError:
        text = f"discover-{provider}: timed out after {seconds:g}s"
        raise DiscoverError(text) from None


_Search = Callable[[Api, Settings], AsyncIterator[str]]


@dataclass(frozen=True, slots=True)
class ApiProvider:
    """A provider with declared settings, which ``provider`` describes."""

    name: str
    known: list[str]
    required: list[str]
    environment: Mapping[str, str]
    insecure: str
    search: _Search

    def validate(self, given: Settings) -> None:
        """Raise ``DiscoverError`` for settings that are invalid in any environment."""
        reject_unknown_settings(self.name, given, *self.known)
        self._require({**given, **self.environment})

    def _require(self, settings: Settings) -> None:
        for key in self.required:
            if not settings.get(key):
                raise DiscoverError(f"discover-{self.name}: {key} is missing")

    async def __call__(self, given: Settings) -> list[str]:
        """Return the addresses that the search finds."""
        variables = {key: os.environ.get(v, "") for key, v in self.environment.items()}
        settings = {key: given.get(key) or variables.get(key, "") for key in self.known}
        self._require(settings)
        tls = None
        if settings.get(self.insecure, "").lower() in ("1", "true"):
            tls = tls_context(verify=False)
        timeout_s = read_timeout_s(self.name, settings, TIMEOUT_S)
        async with time_limit(self.name, timeout_s), connect(self.name, tls) as api:
            return [address async for address in self.search(api, settings) if address]


def provider(
    name: str,
    *,
    required: str,
    optional: str,
    environment: Mapping[str, str],
    insecure: str = "",
) -> Callable[[_Search], ApiProvider]:
    """Turn a generator of addresses into a provider; empty addresses are dropped.

    ``required`` and ``optional`` list its settings, besides ``endpoint`` and
    ``timeout``. The generator gets all of them, from the entry, from the variables in
    ``environment``, or as ``""``. The setting ``insecure`` disables TLS verification.
    """
    names = [*required.split(), *optional.split(), "endpoint", "timeout"]

    return partial(ApiProvider, name, names, required.split(), environment, insecure)


async def paged[T](read: Callable[[int], Awaitable[list[T]]]) -> AsyncIterator[T]:
    """Yield the items of the pages from 1 on, until one is not full."""
    for number in itertools.count(1):
        items = await read(number)
        for item in items:
            yield item
        if len(items) < PAGE_SIZE:
            return


def endpoint(settings: Settings, default: str) -> str:
    """Return the URL of a provider's API, which the setting ``endpoint`` replaces."""
    return (settings.get("endpoint") or default).rstrip("/")


def bearer(token: str) -> Mapping[str, str]:
    """Return the HTTP ``Authorization`` header for a bearer token, as a dict."""
    return {"Authorization": f"Bearer {token}"}


def metadata_url(provider: str, settings: Settings, default: str) -> str:
    """Return the URL of the cloud's instance metadata service.

    The auto-join setting ``metadata`` decides the result. ``true`` gives the URL
    ``default``, and a URL gives that URL. If the setting is ``false`` or absent, the
    service is disabled and the result is ``""``.
    """
    given = settings.get("metadata", "false")
    if given.startswith(("http://", "https://")):
        return given.rstrip("/")
    if given not in ("true", "false"):
        text = f"discover-{provider}: metadata must be true, false or a URL"
        raise DiscoverError(text)
    return default if given == "true" else ""


def _shown(url: str) -> str:
    """Return a URL without its credentials and query string."""
    scheme, separator, rest = url.partition("?")[0].partition("://")
    host, slash, path = rest.partition("/")
    return scheme + separator + host.rpartition("@")[2] + slash + path


def _reason(body: bytearray) -> str:
    try:
        reason = msgspec.json.decode(body, type=_Failure).reason()
    except msgspec.DecodeError, RecursionError:
        return ""
    return f": {' '.join(reason[:_REASON_MAX].split())}" if reason else ""
