"""The base class of template data sources that poll instead of using blocking queries.

During an outage, templates keep using the last result.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

from pyconsul_client.backoff import Backoff
from pyconsul_client.errors import ClientError
from pyconsul_client.queries import Query
from pyconsul_template.data.source import QueryResult

if TYPE_CHECKING:
    from pyconsul_template.data.providers import Listener
    from pyconsul_template.settings.plans import Settings

RETRY_S = 1.0
"""Initial retry delay in seconds; it doubles up to the polling interval."""


class PolledResult:
    """The latest response to a polled query."""

    def __init__(self) -> None:
        """Create an empty result, which is not ready until the first response
        arrives.
        """
        self.ready = False
        self.data: Any = None
        self.error: Exception | None = None
        self.index = 0
        """The number of times that the response changed, including the first
        response.
        """
        self.body = b""


class PollingProvider(ABC):
    """A template data source that repeats each query at an interval."""

    def __init__(self, settings: Settings, listener: Listener) -> None:
        self._settings = settings
        self._listener = listener
        self._found: dict[Query, PolledResult] = {}
        self._tasks: dict[Query, asyncio.Task[None]] = {}

    def get(self, query: Query) -> QueryResult:
        """Return the object that holds a query's latest result; start polling if it is
        new.
        """
        found = self._found.get(query)
        if found is None:
            found = self._found[query] = PolledResult()
            self._tasks[query] = asyncio.create_task(self._poll(query, found))
        return found

    def keep(self, queries: set[Query]) -> None:
        """Stop polling every query that is not in ``queries``."""
        for query in self._found.keys() - queries:
            del self._found[query]
            self._tasks.pop(query).cancel()

    def reload(self, settings: Settings) -> None:
        """Apply reloaded settings and discard all results, so that they are fetched
        again.
        """
        self._settings = settings
        self.keep(set())

    async def aclose(self) -> None:
        """Stop polling all queries."""
        tasks = list(self._tasks.values())
        self.keep(set())
        await asyncio.gather(*tasks, return_exceptions=True)

    @abstractmethod
    def _interval(self, query: Query) -> float:
        """Return how many seconds to wait before ``query`` is polled again."""

    @abstractmethod
    async def _fetch(self, query: Query) -> bytes:
        """Send one request for ``query`` and return the response body.

        Raises ``ClientError`` if the request fails.
        """

    @abstractmethod
    def _decode(self, query: Query, body: bytes) -> Any:
        """Decode the response ``body`` into the result of ``query``.

        Raises ``ClientError`` if the body is invalid.
        """

    async def _poll(self, query: Query, found: PolledResult) -> None:
        interval = self._interval(query)
        backoff = Backoff(RETRY_S, interval)
        while True:
            try:
                body = await self._fetch(query)
                if body != found.body or not found.ready:
                    found.data = self._decode(query, body)
                    found.body, found.ready = body, True
                    found.index += 1
                    self._listener.changed(query)
                found.error = None
                backoff.reset()
                await asyncio.sleep(interval)
            except ClientError as error:
                found.error = error
                self._listener.failed(query, error)
                await asyncio.sleep(backoff.next_delay())
