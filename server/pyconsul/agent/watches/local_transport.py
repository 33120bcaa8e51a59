"""The agent as its own HTTP client, without a socket: for its watches."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from pyconsul.http.app import HttpApp
from pyconsul.http.errors import error_response
from pyconsul.http.routing import Response
from pyconsul_client.http import responses


class InnerHttp:
    """A client's transport that asks a face; limits of connections do not count.

    It is a lane for long polls as well: questions do not wait for each other.
    """

    surplus = False

    def __init__(self, app: HttpApp, token: Callable[[], str]) -> None:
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
        """Return the answer; errors of handlers are answers, too."""
        token = self._token()
        named = {b"x-consul-token": token.encode()} if token else {}
        request = self._app.open(method, target.encode(), named)
        answer = self._app.answer(request)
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
            response.status, _headers(response.headers), response.body
        )

    async def fetch(self, target: str, within: float) -> responses.Response:
        """Return the answer to ``GET target``."""
        return await self.request("GET", target)

    get = fetch

    def lane(self) -> InnerHttp:
        """Return itself."""
        return self

    async def aclose(self) -> None:
        """Nothing is open."""


def _headers(lines: bytes) -> dict[str, str]:
    found: dict[str, str] = {}
    for line in lines.decode("latin-1").split("\r\n"):
        name, colon, value = line.partition(":")
        if colon:
            found[name.strip().lower()] = value.strip()
    return found
