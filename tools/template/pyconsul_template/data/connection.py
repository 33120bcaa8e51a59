"""The connection to Consul and its cached query results, kept across reloads.

If a configuration reload leaves the connection settings unchanged, all results are
reused. Nothing is fetched again, so the reload succeeds even while the agent is
unreachable. If only the credentials change, the previous results are used until new
ones arrive.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from pyconsul_client.advice import (
    ANONYMOUS_DENIED,
    DENIED,
    UNREADABLE,
    OmissionWarnings,
)
from pyconsul_client.client import Client
from pyconsul_client.http.responses import Response, error_of
from pyconsul_client.options import Options
from pyconsul_client.queries import Query, decode
from pyconsul_client.transport import HttpTransport
from pyconsul_client.view import Views
from pyconsul_support.system.file_watcher import stamp
from pyconsul_template.data.source import describe
from pyconsul_template.settings.plans import Settings
from pyconsul_template.settings.query_rules import renders_once, view_rules

log = logging.getLogger("pyconsul_template")

RESERVED_CONNECTIONS = 8
"""Maximum number of connections reserved for non-blocking requests."""
READ_TIMEOUT_S = 60.0
_DENIALS = (ANONYMOUS_DENIED, DENIED, UNREADABLE)
_FILES = ("ca_file", "ca_path", "client_cert", "client_key")


def is_same_agent(old: Options, new: Options) -> bool:
    """Return whether results from before a reload still apply with new options."""
    names = ("url", "socket_path", "namespace")
    return all(getattr(old, name) == getattr(new, name) for name in names)


def connection_key(settings: Settings) -> tuple[Any, ...]:
    """Return a value that changes if the connection to Consul must be recreated.

    The value covers the connection settings. It also includes each certificate file's
    mtime, size and inode, so a reload picks up new certificates.
    """
    names = [name for name in Options.__slots__ if name != "ca_data"]
    options = settings.options
    values = [(name, getattr(options, name)) for name in names]
    files = [stamp(Path(value)) for name, value in values if name in _FILES and value]
    is_shared = settings.dedup is not None
    return (*values, *files, _lanes(settings), view_rules(settings), is_shared)


def _lanes(settings: Settings) -> int | None:
    # A single render needs no blocking queries. With zero lanes, the views fetch once
    # and poll for missing data.
    if renders_once(settings):
        return 0
    limit = settings.consul.transport.max_conns_per_host
    return max(1, limit - RESERVED_CONNECTIONS, limit // 2) if limit else None


class _Transport(HttpTransport):
    """Does not repeat the requests that were sent before the event loop started."""

    def __init__(self, settings: Settings) -> None:
        limit = settings.consul.transport.max_conns_per_host
        super().__init__(
            settings.options, _lanes(settings), max_fetch_connections=limit
        )
        self.responses: dict[str, Response] = {}

    async def fetch(self, target: str, within: float) -> Response:
        """Use the earlier result of a read, only once, or else send the read."""
        return self.responses.pop(target, None) or await super().fetch(target, within)


class Connection:
    """A Consul client and its blocking queries, which can outlive a settings reload."""

    def __init__(
        self,
        settings: Settings,
        on_change: Callable[[Query], None],
        on_error: Callable[[Query, Exception], None],
    ) -> None:
        """Create the Consul client and start the task that runs its blocking queries.

        ``on_change`` is called with any query whose result changes, and ``on_error``
        with any query that fails and its error.
        """
        self.key = connection_key(settings)
        self.transport = _Transport(settings)
        self.client = Client(options=settings.options, transport=self.transport)
        warnings = OmissionWarnings(lambda text: log.warning("%s", text))
        self.views = Views(
            self.client,
            on_change,
            on_error=lambda query, error, _: on_error(query, error),
            on_omission=lambda query, kind: warnings.note(
                kind, query.path, describe(query)
            ),
            rules=view_rules(settings),
            # Deduplication followers need a blocking query for the leader's data.
            patient=settings.dedup is None,
        )
        self.is_new = True
        """Whether this connection has yet to deliver all the templates' data."""
        self._opened = asyncio.Event()
        self._closing = asyncio.Event()
        # Use a separate task, because the task that enters the views must exit them.
        self.task = asyncio.create_task(self._hold())

    def results_for(self, options: Options) -> dict[Query, Any]:
        """Return the cached query results, so that a new connection can reuse them.

        ``options`` holds the new connection's settings. The returned dict is empty if
        they refer to a different agent or namespace than this connection does.
        """
        is_same = is_same_agent(self.client.options, options)
        return self.views.results() if is_same else {}

    def denials(self, queries: Iterable[Query]) -> dict[Query, str]:
        """Return the omission of each list that is empty because ACLs deny it."""
        found = ((query, self.views.get(query).omission) for query in queries)
        return {query: kind for query, kind in found if kind in _DENIALS}

    async def read(self, query: Query) -> tuple[Any, int]:
        """Read a KV query's data and index from the leader; raises ``ClientError``."""
        response = await self.transport.fetch(query.target(), READ_TIMEOUT_S)
        if response.status not in (200, 404):
            raise error_of(response)
        return decode(query, response.status, response.body), response.index

    async def _hold(self) -> None:
        try:
            async with self.client, self.views:
                self._opened.set()
                await self._closing.wait()
        finally:
            # Wake the waiters on failure too; they then check the task.
            self._opened.set()

    async def wait_open(self) -> None:
        """Wait until the connection is ready to start queries."""
        await self._opened.wait()

    async def aclose(self) -> None:
        """Stop all queries and wait for the background task that runs them to end.

        This method does not raise an error from that task. To get the error, await this
        object's ``task`` attribute.
        """
        self._closing.set()
        await asyncio.gather(self.task, return_exceptions=True)
