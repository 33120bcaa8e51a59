"""Keep the results of Nomad lookups up to date with blocking queries."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from pyconsul_client.errors import ClientError, OptionsError
from pyconsul_client.queries import Query
from pyconsul_client.view import Rules, View, ViewCore
from pyconsul_support.settings.schema import Block
from pyconsul_support.system.file_watcher import stamp
from pyconsul_template.data.nomad_lookups import NomadQuery
from pyconsul_template.data.nomad_transport import NomadTransport
from pyconsul_template.data.providers import Listener
from pyconsul_template.data.source import QueryResult, StoredResult
from pyconsul_template.settings.plans import Settings
from pyconsul_template.settings.query_rules import renders_once, view_rules


class _Request(Query, frozen=True):
    """A request to Nomad's API."""

    @property
    def missing_is_data(self) -> bool:
        return self.path.startswith("/v1/var/")


class NomadProvider:
    """The data source for queries with the ``nomad:`` scheme."""

    def __init__(self, settings: Settings, listener: Listener) -> None:
        self._settings = settings
        self._listener = listener
        self._key = _connection_key(settings)
        self._transport: NomadTransport | None = None
        self._views: dict[Query, View] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._random = random.Random()

    def get(self, query: Query) -> QueryResult:
        """Return the object that holds a Nomad query's latest result.

        The query is started if it is not running yet.
        """
        assert isinstance(query, NomadQuery)
        if query in self._views:
            return self._views[query]
        nomad = self._settings.nomad
        if self._transport is None:
            blocks = not renders_once(self._settings)
            try:
                self._transport = NomadTransport(nomad, blocks=blocks)
            except OptionsError as error:
                # With the error as its data, the lookup makes the render fail.
                return StoredResult(error, ready=True, error=error)
        params = {"namespace": nomad.namespace, "region": nomad.region}
        params |= query.params
        view = self._views[query] = View(
            _Request(query.endpoint, tuple(item for item in params.items() if item[1])),
            ViewCore(_rules(self._settings), self._random),
            lambda _: self._listener.changed(query),
            lambda _, error, __: self._failed(query, error),
        )
        self._start(view.run(self._transport))
        return view

    def keep(self, queries: set[Query]) -> None:
        """Stop every Nomad query that is not in ``queries``."""
        for query in self._views.keys() - queries:
            self._views.pop(query).stop()

    def reload(self, settings: Settings) -> None:
        """Apply reloaded settings.

        The current query results are kept, unless the Nomad connection settings have
        changed.
        """
        self._settings = settings
        if (key := _connection_key(settings)) != self._key:
            self._key = key
            self._disconnect()

    async def aclose(self) -> None:
        """Stop all Nomad queries and close their connections."""
        self._disconnect()
        await asyncio.gather(*self._tasks)

    def _disconnect(self) -> None:
        self.keep(set())
        transport, self._transport = self._transport, None
        if transport is not None:
            self._start(transport.aclose())

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _failed(self, query: Query, error: ClientError) -> None:
        retry, once = self._settings.nomad.retry, renders_once(self._settings)
        is_final = once and not error.retryable
        attempts = 1 if is_final else retry.max_attempts(once=once)
        self._listener.failed(query, error, attempts)


def _rules(settings: Settings) -> Rules:
    retry = settings.nomad.retry
    return replace(
        view_rules(settings), backoff_base=retry.backoff, backoff_cap=retry.max_backoff
    )


def _connection_key(settings: Settings) -> tuple[object, ...]:
    """Return a value that changes if the Nomad settings or certificate files change."""
    tls = settings.nomad.ssl
    paths = filter(None, (tls.ca_cert, tls.ca_path, tls.cert, tls.key))
    stamps = [stamp(Path(path)) for path in paths]
    return _values(settings.nomad), _rules(settings), stamps


def _values(block: Block) -> list[object]:
    values = vars(block).values()
    return [_values(value) if isinstance(value, Block) else value for value in values]
