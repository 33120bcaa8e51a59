"""Views, which are query results that blocking queries keep up to date.

``Views`` manages a set of views, with one shared ``View`` for each distinct query.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakValueDictionary

import anyio

from .background import Background
from .blocking.core import Ask, Mode, Rules, Verdict, ViewCore
from .blocking.driver import OnChange, OnError, OnOmission, View
from .errors import ClientError
from .outage import Outage, allows_early_retries
from .queries import Query

if TYPE_CHECKING:
    from types import TracebackType

    from anyio.abc import TaskGroup

    from .client import Client
    from .http.fetch_pool import FetchRequest

__all__ = ["Ask", "Mode", "Rules", "Verdict", "View", "ViewCore", "Views"]

BEGIN_TIMEOUT_S = 5.0
"""Seconds after which ``Views(patient=True)`` starts its delayed blocking queries.

This timeout applies if ``Views.begin`` has not been called.
"""


class Views:
    """A set of query results (views) that blocking queries keep up to date.

    Use it with ``async with``. There is one view per distinct query. Leaving the block
    stops every view and closes its connections. A plain callback must not block.
    ``async`` callbacks run one at a time, and the pending calls for a query are merged.

    - ``on_change`` is called with the query when a view gets its first result and after
      each change.
    - ``on_error`` is called with the query, the error and the seconds until the retry.
      Without it, errors are logged.
    - ``on_recovery`` is called with the query when a failing view succeeds or stops.
    - ``on_omission`` is called when ACLs start to hide results. It gets the query and
      the reason, ``advice.FILTERED`` or ``advice.ANONYMOUS``.

    With ``patient``, views delay their first blocking query until ``begin`` is called,
    or until five seconds have passed and no more initial results arrive. The blocking
    queries would otherwise slow down the initial requests of other views. No change is
    missed, because each blocking query includes the last index.
    """

    def __init__(
        self,
        client: Client,
        on_change: OnChange | None = None,
        *,
        on_error: OnError | None = None,
        on_recovery: OnChange | None = None,
        on_omission: OnOmission | None = None,
        rules: Rules | None = None,
        patient: bool = False,
    ) -> None:
        self._client = client
        self._on_change = self._adapted(_ignore if on_change is None else on_change)
        self._on_error = None if on_error is None else self._adapted(on_error)
        self._on_recovery = None if on_recovery is None else self._adapted(on_recovery)
        self._on_omission = None if on_omission is None else self._adapted(on_omission)
        self._pending: dict[tuple[int, Query], Coroutine[Any, Any, object]] = {}
        self._is_calling = False
        self._background: Background | None = None
        self._inherited: dict[Query, Any] = {}
        self._rules = rules or Rules()
        self._views: dict[Query, View] = {}
        self._outages = WeakValueDictionary[str, Outage]()
        self._group: TaskGroup | None = None
        self._patient: list[View] | None = [] if patient else None
        # Used only for jitter, so it need not be cryptographically secure.
        self._random = random.Random()

    async def __aenter__(self) -> Views:
        self._background = Background()
        self._group = await self._background.start()
        if self._patient is not None:
            self._group.start_soon(self._begin_later)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        background, self._background = self._background, None
        assert background is not None, "__aexit__ without __aenter__"
        try:
            self.keep(set())
        finally:
            while self._pending:
                self._pending.popitem()[1].close()
            is_handled = await background.stop(error)
        return is_handled

    def _adapted(self, callback: Callable[..., Any]) -> Callable[..., None]:
        """Return a function that calls a plain callback or queues an async one."""

        def call(query: Query, *args: object) -> None:
            result = callback(query, *args)
            if result is not None and isinstance(result, Coroutine):
                self._queue((id(callback), query), cast("Any", result))

        return call

    def _queue(self, key: tuple[int, Query], call: Coroutine[Any, Any, object]) -> None:
        if (outdated := self._pending.get(key)) is not None:
            outdated.close()
        self._pending[key] = call
        if not self._is_calling and self._background is not None:
            self._is_calling = True
            self._spawn(self._call_pending)

    async def _call_pending(self) -> None:
        try:
            while self._pending:
                await self._pending.pop(next(iter(self._pending)))
        finally:
            self._is_calling = False

    def _spawn(
        self, task: Callable[..., Coroutine[Any, Any, None]], *args: object
    ) -> None:
        # After a callback has failed, the group can close before the block exits.
        if self._group is not None and not self._group.cancel_scope.cancel_called:
            self._group.start_soon(task, *args)

    def __len__(self) -> int:
        return len(self._views)

    @property
    def guarded(self) -> int:
        """Always 0. This property remains only for backward compatibility."""
        return 0

    def get[Data](self, query: Query[Data]) -> View[Data]:
        """Return the live query (``View``) for ``query``, and start it if it is new.

        This method never blocks.
        """
        view = self._views.get(query)
        if view is None:
            if self._group is None:
                raise RuntimeError("Views must be entered before use")
            core = ViewCore(
                self._rules,
                self._random,
                blocking=query.blocking,
                monotonic=query.monotonic,
            )
            view = View(
                query,
                core,
                self._on_change,
                self._on_error,
                self._on_omission,
                self._client.options,
                self._on_recovery,
                self._outage_for(query),
            )
            if query in self._inherited:
                view.ready, view.data = True, self._inherited.pop(query)
            self._views[query] = view
            self._start(view)
        return view

    def _outage_for(self, query: Query) -> Outage | None:
        if not allows_early_retries(self._rules.backoff_base, self._rules.backoff_cap):
            return None
        return self._outages.setdefault(dict(query.params).get("dc", ""), Outage())

    def results(self) -> dict[Query, Any]:
        """Return the current data of every live query that has a result."""
        return {query: view.data for query, view in self._views.items() if view.ready}

    def inherit(self, results: dict[Query, Any]) -> None:
        """Give new live queries data to serve until their first response arrives.

        ``results`` maps each query to its data, for example from a previous ``Views``
        object. It applies only to live queries that are created before ``Views.begin``
        is called. A live query stops serving this data when it receives its own result
        or a 403.
        """
        self._inherited = dict(results)

    def _soon(self, request: FetchRequest) -> bool:
        """Queue a request in the transport's worker pool, and return ``True``.

        Return ``False`` if the transport has no worker pool.
        """
        # ``soon`` is optional, so that test transports need not implement it.
        soon = cast(
            "Callable[[FetchRequest], bool] | None",
            getattr(self._client.transport, "soon", None),
        )
        return soon is not None and soon(request)

    def _start(self, view: View) -> None:
        if not self._soon(partial(self._fetch_initial, view, view.first())):
            self._run(view)

    async def _fetch_initial(self, view: View, ask: Ask) -> None:
        """Send a live query's first request, and then start its request loop.

        With ``patient=True``, a query that has a result waits for ``begin``.
        """
        if view.is_stopped:
            return
        try:
            response = await self._client.transport.fetch(view.target(ask), ask.timeout)
            deliver = partial(view.take, response)
        except ClientError as error:
            deliver = partial(view.fail, error)
        if view.is_stopped:
            return
        try:
            deliver()
        except Exception as error:
            # Raise a callback's exception in the task that entered ``Views``.
            self._spawn(_raise, error)
            return
        if self._patient is not None and view.ready:
            self._patient.append(view)
        else:
            self._run(view)

    def _run(self, view: View) -> None:
        self._spawn(view.run, self._client.transport)

    def begin(self) -> None:
        """Let all live queries start sending blocking queries.

        If this object was created with ``patient=True``, each live query sends only its
        initial request at first. This method ends that delay.
        """
        self._inherited.clear()
        waiting, self._patient = self._patient, None
        for view in waiting or ():
            if not view.is_stopped:
                self._run(view)

    async def _begin_later(self) -> None:
        # Thousands of running views would starve the remaining initial requests, so
        # the wait continues for as long as initial results keep arriving.
        step_s = BEGIN_TIMEOUT_S / 5
        await anyio.sleep(BEGIN_TIMEOUT_S - step_s)
        loaded = -1
        while self._patient is not None and len(self._patient) != loaded:
            loaded = len(self._patient)
            await anyio.sleep(step_s)
        self.begin()

    def keep(self, queries: set[Query]) -> None:
        """Stop and remove every live query that is not in ``queries``."""
        for query in [query for query in self._views if query not in queries]:
            self._views.pop(query).stop()


async def _raise(error: Exception) -> None:
    raise error


def _ignore(query: Query) -> None:
    pass
