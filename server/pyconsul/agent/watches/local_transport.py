"""An in-process HTTP transport through which the agent's watches call its own API."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from pyconsul.http.app import HttpApp
from pyconsul.http.errors import error_response
from pyconsul.http.routing import Response, parse_headers
from pyconsul_client.http import responses


class LocalTransport:
    """A client transport that calls the agent's HTTP handlers without a socket.

    Connection limits do not apply. Requests do not wait for each other, so one
    transport can serve concurrent blocking queries.
    """

    surplus = False

    def __init__(self, app: HttpApp, token: str) -> None:
        self._app = app
        self._token = token

    async def request(
        self,
        method: str,
        target: str,
        *,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        within: float = 0.0,
    ) -> responses.Response:
        """Pass a request for the URL path ``target`` directly to the agent's HTTP API.

        Return the response. An exception from an asynchronous handler becomes an error
        response. ``body``, ``headers`` and the timeout ``within`` are ignored.
        """
        token = self._token
        named = {b"x-consul-token": token.encode()} if token else {}
        request = self._app.open(method, target.encode(), named)
        answer = self._app.handle(request)
        if isinstance(answer, Response):
            response = answer
        else:
            try:
                response = await answer
            except asyncio.CancelledError:
                raise
            except Exception as error:
                response = error_response(error)
        return responses.Response(
            response.status, parse_headers(response.headers), response.body
        )

    async def fetch(self, target: str, within: float) -> responses.Response:
        """Return the response to ``GET target``."""
        return await self.request("GET", target)

    get = fetch

    def lane(self) -> LocalTransport:
        """Return this same transport for use by a blocking query.

        Unlike a socket transport, it needs no separate connection for each blocking
        query.
        """
        return self

    async def aclose(self) -> None:
        """Do nothing, because there is no connection to close."""
