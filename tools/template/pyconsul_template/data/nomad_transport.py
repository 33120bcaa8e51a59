"""Adapts Nomad's HTTP API to the shared blocking-query client.

Nomad's blocking queries work like Consul's, but their headers have other names.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager

from pyconsul_client.errors import (
    ApiError,
    ConnectionRefusedByLimitError,
    OptionsError,
    ProtocolError,
    TransportError,
)
from pyconsul_client.http.responses import Response, error_of
from pyconsul_client.options import Options, resolve
from pyconsul_client.transport import HttpTransport
from pyconsul_template.settings.nomad import (
    DEFAULT_ADDRESS,
    VARIABLES,
    NomadSettings,
)

log = logging.getLogger("pyconsul_template")

_FRESHNESS = ("index", "knownleader", "lastcontact")
_TLS_WORDS = ("tls", "ssl", "certificate")
_CAPABILITIES = {
    "/v1/service": "the read-job capability in the namespace",
    "/v1/vars": "the list capability for these variables",
    "/v1/var/": "the read capability for this variable",
}


class NomadApiError(ApiError):
    """Nomad responded with an error status; ``text`` includes the remedy."""

    def __str__(self) -> str:
        return f"Nomad responded with status {self.status}: {self.text}"


def _setting(*keys: str) -> str:
    """Format the names of settings in the ``nomad`` block for an error message.

    If an environment variable can also supply a setting, the variable's name follows in
    parentheses.
    """
    return " and ".join(
        f"nomad.{key} ({VARIABLES[key][0]})" if key in VARIABLES else f"nomad.{key}"
        for key in keys
    )


@contextmanager
def _checking(*keys: str) -> Generator[None]:
    try:
        yield
    except OptionsError as error:
        raise OptionsError(f"{_setting(*keys)}: {error}") from None


def connection_options(nomad: NomadSettings) -> Options:
    """Convert the ``nomad`` settings to HTTP connection options.

    Raises ``OptionsError`` if a setting is invalid. The message names that setting.
    """
    if not nomad.enabled:
        raise OptionsError("a template reads Nomad, but nomad.enabled is false")
    address, tls = nomad.address or DEFAULT_ADDRESS, nomad.ssl
    if "://" not in address:
        address = f"{'https' if tls.enabled else 'http'}://{address}"
    # The empty environment keeps Consul's token and certificates away from Nomad.
    with _checking("address"):
        if "@" in address and not address.startswith("unix://"):
            raise OptionsError("put credentials in auth_username and auth_password")
        resolve({}, address=address)
    with _checking("token_file" if nomad.token_file else "token"):
        options = resolve(
            {}, address=address, token=nomad.token, token_file=nomad.token_file
        )
    options.keepalive = nomad.transport.dial_keep_alive
    options.token_header = "X-Nomad-Token"
    if nomad.auth_username:
        options.auth = f"{nomad.auth_username}:{nomad.auth_password}"
    if options.tls:
        options.verify, options.server_name = tls.verify, tls.server_name
        options.ca_file, options.ca_path = tls.ca_cert, tls.ca_path
        options.ca_data = tls.ca_cert_bytes
        authorities = ("ca_cert", "ca_path", "ca_cert_bytes")
        with _checking(*(f"ssl.{key}" for key in authorities if getattr(tls, key))):
            options.ssl_context()
        options.client_cert, options.client_key = tls.cert, tls.key or tls.cert
        with _checking("ssl.cert", "ssl.key"):
            options.ssl_context()
    return options


class NomadTransport(HttpTransport):
    """The HTTP transport for Nomad's API.

    It renames Nomad's blocking-query headers to the names that Consul uses. Its error
    messages say which ``nomad`` setting the user should check.
    """

    def __init__(self, nomad: NomadSettings, *, blocks: bool) -> None:
        """Create the transport; raise ``OptionsError`` if the settings are invalid.

        If ``blocks`` is false, queries are polled instead of blocking.
        """
        options = connection_options(nomad)
        lanes = nomad.transport.max_conns_per_host
        super().__init__(
            options,
            lanes if blocks else 0,
            http2=options.tls,
            warn=lambda text: log.warning("nomad.transport: %s", text),
        )
        self._token_key = "token_file" if nomad.token_file else "token"

    async def follow(
        self,
        get: Callable[[str, float], Awaitable[Response]],
        target: str,
        within: float,
    ) -> Response:
        """Send a ``GET`` request for ``target`` to Nomad and return the response.

        The callback ``get`` performs the request, and ``within`` is the timeout.
        Nomad's blocking-query headers, such as ``X-Nomad-Index``, are renamed to their
        ``X-Consul-*`` equivalents, so that the Consul client code can read them. Raises
        ``ClientError`` unless Nomad responds with status 200 or 404.
        """
        try:
            response = await super().follow(get, target, within)
        except ConnectionRefusedByLimitError:
            raise
        except TransportError as error:
            # The shared client suggests Consul's variables for a missing certificate.
            reason = str(error).replace("CONSUL_", "NOMAD_")
            is_tls = any(word in reason.lower() for word in _TLS_WORDS)
            keys = ("address", "ssl") if is_tls else ("address",)
            raise TransportError(
                f"cannot reach Nomad: {reason}; check {_setting(*keys)}"
            ) from error
        if response.status not in (200, 404):
            error = error_of(response)
            remedy = self._advice(response.status, target)
            raise NomadApiError(error.status, error.text + remedy, error.retry_after)
        if "x-nomad-index" not in response.headers:
            # A 404 from another server must not count as a missing variable.
            raise ProtocolError(
                f"{self._options.url} did not respond like Nomad's API (status "
                f"{response.status}, no X-Nomad-Index); check {_setting('address')}"
            )
        headers = {
            f"x-consul-{name}": response.headers.get(f"x-nomad-{name}", "")
            for name in _FRESHNESS
        }
        return Response(response.status, headers, response.body)

    def _advice(self, status: int, target: str) -> str:
        if status == 403:
            need = next(v for k, v in _CAPABILITIES.items() if target.startswith(k))
            return f"; {_setting(self._token_key)} must be a valid token with {need}"
        if status == 401:
            return f"; check {_setting('auth_username', 'auth_password')}"
        return f"; check {_setting('address')}" if status == 400 else ""
