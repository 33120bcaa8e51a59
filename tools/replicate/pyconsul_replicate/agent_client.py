"""Requests to one agent on the client's transport, with advice in their errors."""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import unquote

from pyconsul_client.advice import (
    TOOL_SETTINGS,
    OmissionWarnings,
    advice_for,
    omission,
    read_permission,
)
from pyconsul_client.errors import ApiError, OptionsError, TransportError
from pyconsul_client.http.asyncio_connection import (
    FastConnection,
    connector,
    header_lines,
)
from pyconsul_client.http.responses import Response, error_of
from pyconsul_client.options import Options
from pyconsul_client.transport import HttpTransport
from pyconsul_support.timeouts import IdleTimeout

from .partition import MAX_PIECES

RESPONSE_TIMEOUT_S: float = IdleTimeout(60.0)


def _path_of(target: str) -> str:
    return unquote(target.partition("?")[0])


class RenewingTransport(HttpTransport):
    """Reads the TLS files for each connection, because they might have been renewed."""

    def __init__(self, options: Options) -> None:
        # A job also watches its prefix's own key and the list of key names.
        super().__init__(options, MAX_PIECES + 2, http2=False)
        self._headers = header_lines(options, "pyconsul-replicate")
        self._connect = connector(options, options.ssl_context)

    def connection(self) -> FastConnection:
        """Create a connection to the agent, without opening it yet."""
        return FastConnection(self._connect, self._headers)


class Agent:
    """Sends requests to one agent, all for the same datacenter."""

    def __init__(
        self,
        options: Options,
        datacenter: str = "",
        *,
        settings: Mapping[str, str] = TOOL_SETTINGS,
        omissions: OmissionWarnings | None = None,
    ) -> None:
        """Create a client for the agent that ``options`` describes.

        ``settings`` gives the flag or configuration key of each connection option, so
        that error messages can say which setting to change.
        """
        self._settings = settings
        self._omissions = omissions
        self._options = options
        self.datacenter = datacenter
        """Sent as ``dc`` with every request; ``""`` means the agent's own
        datacenter.
        """
        self._transport = RenewingTransport(options)

    @property
    def has_token(self) -> bool:
        """Whether requests carry an ACL token."""
        return bool(self._options.token or self._options.token_source)

    @property
    def name(self) -> str:
        """The agent's URL and datacenter, for messages."""
        url = self._options.url
        return f"{url} ({self.datacenter})" if self.datacenter else url

    async def get(self, target: str, within: float = RESPONSE_TIMEOUT_S) -> Response:
        """Send a GET request and return the response, which has status 200 or 404.

        ``target`` is percent-encoded, and ``within`` is the timeout in seconds.
        Raises TransportError or ApiError.
        """
        response = await self.request("GET", target, within=within)
        if response.status not in (200, 404):
            raise self.explained(error_of(response), read_permission(_path_of(target)))
        return response

    def note_omission(self, path: str, response: Response) -> None:
        """Warn once if ACLs might have removed keys from the listing of ``path``."""
        if self._omissions is not None:
            kind = omission(
                response.headers, response.body, has_token=self.has_token, is_key=False
            )
            self._omissions.note(kind, path, f"{self.name}: {path}")

    async def put(self, target: str, body: bytes) -> Response:
        """Send a PUT request and return the response, which has status 200 or 409.

        Raises ApiError for any other status, and TransportError if the request fails.
        """
        response = await self.request("PUT", target, body)
        if response.status not in (200, 409):
            key = _path_of(target).partition("/v1/kv/")[2]
            raise self.explained(
                error_of(response), f'key:write on "{key}"' if key else "key:write"
            )
        return response

    def explained(self, error: ApiError, permission: str) -> ApiError:
        """Return the error with advice, for a request that needs ``permission``."""
        if advice := advice_for(error, permission, self._settings):
            return type(error)(error.status, f"{error.text}; {advice}")
        return error

    async def request(
        self,
        method: str,
        target: str,
        body: bytes = b"",
        within: float = RESPONSE_TIMEOUT_S,
    ) -> Response:
        """Send a request; return a response of any status, or raise TransportError."""
        if self.datacenter:
            mark = "&" if "?" in target else "?"
            target = f"{target}{mark}dc={self.datacenter}"
        try:
            return await self._transport.request(
                method, target, body=body, within=within
            )
        except (TransportError, OptionsError) as error:
            # Name the agent instead of the URL, which differs for each request.
            cause = error.__cause__
            cause = cause if isinstance(cause, TransportError) else error
            advice = advice_for(cause, settings=self._settings)
            text = f"{self.name}: {cause}"
            raise type(error)(f"{text}; {advice}" if advice else text) from error

    async def aclose(self) -> None:
        """Close all connections."""
        await self._transport.aclose()
