"""HTTP requests to Vault: TLS, redirects, limits, and errors without secrets."""

from __future__ import annotations

import asyncio
import json
import re
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlsplit

from pyconsul_client.errors import reason_of
from pyconsul_client.options import read_nested_cas
from pyconsul_support.limits import Limit
from pyconsul_support.outbound import http_client, tls_context
from pyconsul_support.secret_values import quotable_path
from pyconsul_support.system import file_types

from ..vault_settings import DEFAULT_ADDRESS, VaultSettings, VaultTls
from .errors import (
    DeniedError,
    RejectedError,
    UnavailableError,
    VaultError,
)
from .records import Secret
from .responses import ADDRESS, Reply, decode

if TYPE_CHECKING:
    import httpx

REQUESTS_MAX = Limit(10, "vault_requests")
"""Concurrent requests of a tool to Vault, by default; more requests wait."""
RESPONSE_BYTES_MAX = Limit(32 * 1024 * 1024, "vault_response_bytes")
"""Size of a response from Vault; the request fails."""
RESERVED = 2
"""The number of concurrent requests that are reserved for logins and lease operations.

Slow secret reads, such as from a database engine, therefore cannot delay renewals.
"""
TIMEOUT_S = 60.0
"""The request timeout in seconds, which is the default of Vault's own client."""


class Connection:
    """A pool of HTTP connections to one Vault address, opened by the first request."""

    def __init__(self, settings: VaultSettings) -> None:
        self._settings = settings
        self._size = settings.transport.max_conns_per_host or int(REQUESTS_MAX)
        self._slots = asyncio.Semaphore(self._size)
        self._fetch_slots = asyncio.Semaphore(max(self._size - RESERVED, 1))
        self._opening = asyncio.Lock()
        self._client: httpx.AsyncClient | None = None

    async def request(
        self,
        method: str,
        path: str,
        *,
        token: str,
        query: str = "",
        body: Mapping[str, Any] | None = None,
        private: Mapping[str, str] | None = None,
        is_urgent: bool = False,
        wrap_ttl: str = "",
    ) -> Secret:
        """Send a request for a path under ``/v1/`` and return Vault's decoded response.

        Raises ``VaultError`` on failure. ``private`` maps names to secret values.
        Vault's messages can quote the request, so each of these values is replaced by
        its name in errors and warnings.

        If ``is_urgent`` is true, the request bypasses the limit on concurrent requests.
        ``wrap_ttl`` asks for a wrapping token in place of the response.
        """
        target = f"v1/{quote(path, safe='/:@+=,', errors='surrogateescape')}"
        if query:
            target += f"?{quote(query, safe='&=%+,:/', errors='surrogateescape')}"
        content = None if body is None else json.dumps(body).encode()
        given = {"X-Vault-Token": token, "X-Vault-Wrap-TTL": wrap_ttl}
        headers = {name: value for name, value in given.items() if value}
        if is_urgent:
            reply = await self._send(method, target, headers, content)
        else:
            if self._fetch_slots.locked():
                REQUESTS_MAX.reached()
            async with self._fetch_slots:
                reply = await self._send(method, target, headers, content)
        return decode(reply, method, path, {**(private or {}), "token": token})

    async def aclose(self) -> None:
        """Close the connections after the requests in progress have finished."""
        for _ in range(self._size):
            await self._slots.acquire()
        try:
            if self._client is not None:
                await self._client.aclose()
                self._client = None
        finally:
            for _ in range(self._size):
                self._slots.release()

    async def _send(
        self, method: str, target: str, headers: dict[str, str], content: bytes | None
    ) -> Reply:
        async with self._slots:
            async with self._opening:
                if self._client is None:
                    # Importing httpx and loading CAs would block the event loop.
                    self._client = await asyncio.to_thread(
                        _open, self._settings, self._size
                    )
            client = self._client
            reply = await self._exchange(client, method, target, headers, content)
            if reply.status not in (301, 302, 307, 308):
                return reply
            schemes = ("https://", f"{client.base_url.scheme}://")
            if reply.location.startswith("/v1/"):
                location = str(client.base_url.join(reply.location))
            elif not (location := reply.location).startswith(schemes):
                raise DeniedError(
                    "Vault redirected the request to an address without TLS; "
                    "check api_addr in Vault's configuration"
                )
            return await self._exchange(client, method, location, headers, content)

    async def _exchange(
        self,
        client: httpx.AsyncClient,
        method: str,
        url: str,
        headers: dict[str, str],
        content: bytes | None,
    ) -> Reply:
        import httpx

        tls = self._settings.ssl
        name = tls.server_name if tls.enabled else ""
        try:
            async with (
                asyncio.timeout(TIMEOUT_S),
                client.stream(
                    method,
                    url,
                    content=content,
                    headers=headers,
                    extensions={"sni_hostname": name} if name else None,
                ) as response,
            ):
                body = bytearray()
                async for chunk in response.aiter_raw():
                    body += chunk
                    if RESPONSE_BYTES_MAX.is_below(len(body)):
                        raise UnavailableError(
                            f"Vault's response is over {RESPONSE_BYTES_MAX} bytes"
                        )
        except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
            raise _unreachable(error, self._settings) from None
        location = response.headers.get("location", "")
        retry_after = response.headers.get("retry-after", "")
        return Reply(response.status_code, location, bytes(body), retry_after)


def check_settings(settings: VaultSettings) -> None:
    """Raise ``RejectedError`` for an invalid address or TLS file."""
    if _split_address(settings)[0].startswith("https:"):
        _tls_context(settings.ssl)


def _split_address(settings: VaultSettings) -> tuple[str, str]:
    """Return Vault's base URL, and its Unix socket path or ``""`` if it has none."""
    if not settings.enabled:
        raise RejectedError("vault.enabled is false")
    address = settings.address.strip() or DEFAULT_ADDRESS
    if address.startswith("unix://"):
        return "http://localhost/", address.removeprefix("unix://")
    try:
        parts = urlsplit(address)
        is_valid = parts.scheme in ("http", "https") and parts.port != 0
        is_valid &= bool(parts.hostname) and address.isprintable()
    except ValueError:
        is_valid = False
    if not is_valid or " " in address:
        raise RejectedError(
            f'{ADDRESS}: "{_shown_address(settings)}" is not a URL such as '
            "https://vault.example.com:8200"
        )
    return address.rstrip("/") + "/", ""


def _shown_address(settings: VaultSettings) -> str:
    return re.sub(r"[^/]*@", "", settings.address or DEFAULT_ADDRESS)


def _open(settings: VaultSettings, size: int) -> httpx.AsyncClient:
    import httpx

    url, socket_path = _split_address(settings)
    headers = {
        "X-Vault-Request": "true",
        "Accept-Encoding": "identity",
        "User-Agent": settings.client_user_agent or "pyconsul",
    }
    if settings.namespace:
        headers["X-Vault-Namespace"] = settings.namespace
    if not re.fullmatch(r"[0-9a-z.]*", settings.wrap_ttl):
        raise RejectedError('VAULT_WRAP_TTL: expected a duration such as "5m"')
    for key in ("client_user_agent", "namespace"):
        if not re.fullmatch(r"([!-~]([ -~]*[!-~])?)?", getattr(settings, key)):
            raise RejectedError(f"vault.{key} is not valid in an HTTP header")
    transport = settings.transport
    limits = httpx.Limits(
        max_connections=size,
        max_keepalive_connections=0 if transport.disable_keep_alives else size,
        keepalive_expiry=transport.idle_conn_timeout,
    )
    # A standby without TLS can redirect to an active node with TLS.
    context = _tls_context(settings.ssl)
    timeout = httpx.Timeout(None, connect=min(transport.dial_timeout, TIMEOUT_S))
    # ``_send`` follows a standby's redirect, which takes the token to another host.
    client = http_client(
        context,
        timeout=timeout,
        socket_path=socket_path,
        limits=limits,
        keepalive_s=transport.dial_keep_alive,
    )
    client.headers.update(headers)
    try:
        client.base_url = url
    except httpx.InvalidURL, ValueError:
        raise RejectedError(f"{ADDRESS} is invalid") from None
    return client


def _tls_context(tls: VaultTls) -> ssl.SSLContext:
    if not tls.enabled:
        tls = VaultTls()
    setting = "the system's CA certificates"
    try:
        if not tls.verify:
            context = tls_context(verify=False)
        elif tls.ca_cert:
            setting = f"vault.ssl.ca_cert or VAULT_CACERT: {quotable_path(tls.ca_cert)}"
            context = tls_context(ca_file=tls.ca_cert)
        elif tls.ca_cert_bytes:
            setting = "vault.ssl.ca_cert_bytes or VAULT_CACERT_BYTES"
            context = tls_context(tls.ca_cert_bytes)
        elif tls.ca_path:
            setting = f"vault.ssl.ca_path or VAULT_CAPATH: {tls.ca_path}"
            context = tls_context(host_cas=False)
            for path in filter(file_types.is_file, sorted(Path(tls.ca_path).iterdir())):
                context.load_verify_locations(path)
            if nested := read_nested_cas(tls.ca_path):
                context.load_verify_locations(cadata="\n".join(nested))
        else:
            context = tls_context()
        if tls.cert:
            files = ", ".join(map(quotable_path, filter(None, (tls.cert, tls.key))))
            setting = f"vault.ssl.cert and vault.ssl.key: {files}"
            # Without a password, OpenSSL would prompt for an encrypted key.
            context.load_cert_chain(tls.cert, tls.key or None, password="")
        elif tls.key:
            raise RejectedError("vault.ssl.key is set without vault.ssl.cert")
    except (ssl.SSLError, ValueError, TypeError) as error:
        mismatch = getattr(error, "reason", "") == "KEY_VALUES_MISMATCH"
        reason = "the key does not match" if mismatch else "not valid PEM data"
        raise RejectedError(f"{setting}: {reason}") from None
    except OSError as error:
        raise RejectedError(f"{setting}: {reason_of(error)}") from None
    return context


def _unreachable(error: Exception, settings: VaultSettings) -> VaultError:
    """Convert a network or TLS error to a VaultError naming the setting to check."""
    where = f"Vault at {_shown_address(settings)}"
    # httpx's own messages can quote headers, so only the system's are used.
    reason = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", type(error).__name__).lower()
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return DeniedError(
                f"cannot verify the certificate of {where}: {cause.verify_message}; "
                "check vault.ssl.ca_cert and vault.ssl.server_name"
            )
        if getattr(cause, "reason", "") == "WRONG_VERSION_NUMBER":
            return RejectedError(f"{where} does not use TLS; check {ADDRESS}")
        alert = str(getattr(cause, "reason", "")).partition("_ALERT_")[2]
        if "CERTIFICATE" in alert or alert == "UNKNOWN_CA":
            return DeniedError(
                f"{where} did not accept the client certificate "
                f"({alert.lower().replace('_', ' ')}); check vault.ssl.cert"
            )
        if isinstance(cause, OSError):
            reason = reason_of(cause)
        cause = cause.__cause__ or cause.__context__
    return UnavailableError(f"cannot reach {where}: {reason}; check {ADDRESS}")
