"""One agent, asked over kept connections: as many as questions are under way."""

from __future__ import annotations

from pyconsul_client.errors import TransportError
from pyconsul_client.http.asyncio_connection import (
    FastConnection,
    connector,
    header_lines,
)
from pyconsul_client.http.responses import Response, error_of
from pyconsul_client.options import Options

ANSWER_S = 60.0
MAX_IDLE = 64


class Agent:
    """Asks one agent; every question names the datacenter."""

    def __init__(self, options: Options, datacenter: str = "") -> None:
        self._options = options
        self.datacenter = datacenter
        """Sent as ``dc`` with every question, ``""`` for the agent's own."""
        self._idle: list[FastConnection] = []
        self._closed = False
        # The files of TLS are read for each connection: they may be renewed.
        self._connect = connector(options, options.ssl_context)
        self._headers = header_lines(options, "pyconsul-replicate")
        self.requests = 0

    @property
    def name(self) -> str:
        """Where it is, for messages."""
        url = self._options.url
        return f"{url} ({self.datacenter})" if self.datacenter else url

    async def get(self, target: str, within: float = ANSWER_S) -> Response:
        """Return the answer to GET; 404 is an answer, other errors raise.

        ``target`` is percent-encoded; ``within`` is in seconds, for all of it.
        Raises TransportError or ApiError.
        """
        answer = await self.ask("GET", target, within=within)
        if answer.status not in (200, 404):
            raise error_of(answer)
        return answer

    async def put(self, target: str, body: bytes) -> Response:
        """Return the answer to PUT: 200 or 409; raises like :meth:`get`."""
        answer = await self.ask("PUT", target, body)
        if answer.status not in (200, 409):
            raise error_of(answer)
        return answer

    async def ask(
        self,
        method: str,
        target: str,
        body: bytes | None = None,
        within: float = ANSWER_S,
    ) -> Response:
        """Return any answer; raises TransportError."""
        if self.datacenter:
            mark = "&" if "?" in target else "?"
            target = f"{target}{mark}dc={self.datacenter}"
        self.requests += 1
        connection = (
            self._idle.pop()
            if self._idle
            else FastConnection(self._connect, self._headers)
        )
        try:
            path = self._options.prefix + target
            return await connection.ask(method, path, within, body)
        except TransportError as error:
            raise type(error)(f"{self.name}: {error}") from error
        finally:
            if self._closed or len(self._idle) >= MAX_IDLE:
                connection.close()
            elif connection.is_open:
                self._idle.append(connection)

    def close(self) -> None:
        """Close the connections that are free, and the others when they are."""
        self._closed = True
        while self._idle:
            self._idle.pop().close()
