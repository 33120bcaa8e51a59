"""Run one watch: follow a query's result and invoke a handler for each change.

Handler failures are reported, and ``WatchOptions.on_error`` determines whether the
watch continues. A handler that hangs is killed after its timeout. By default, all
changes that arrive while the handler is running lead to one further invocation with the
latest data. No user event is lost, because that invocation gets all events since the
previous invocation.

A watch that retries, or has a diff or stored event IDs, advances its position only when
a handler succeeds. Other watches do not repeat a failed invocation, as in Consul.
"""

from __future__ import annotations

import math
import random
from collections import deque
from typing import TYPE_CHECKING, Any, Literal, Protocol, runtime_checkable

import anyio
import msgspec

from pyconsul_client.advice import (
    OmissionWarnings,
    is_denied,
    is_unknown_token,
    read_permission,
)
from pyconsul_client.backoff import Backoff
from pyconsul_client.blocking.trust import Trust, probe_passes, probes_for
from pyconsul_client.errors import ClientError, ends_single_read
from pyconsul_client.queries import Kind, Query
from pyconsul_client.view import Rules, Views
from pyconsul_support.limits import Limit

from .change_filter import ChangeFilter, Invocation, Position
from .debounce import Burst
from .handlers import STOP_GRACE, HandlerResult
from .payload import event_index, shape

if TYPE_CHECKING:
    from pyconsul_client.blocking.trust import Request
    from pyconsul_client.client import Client

    from .handlers import Handler
    from .plans import WatchPlan

QUEUE_MAX = Limit(1000, "watch_changes")
"""Changes queued for a watch handler; at the limit, the last two are merged."""
RETRY_BASE_S, RETRY_CAP_S = 1.0, 60.0
"""The first and the longest delay before a failed invocation is repeated."""

type OnError = Literal["exit", "retry", "continue", "first"]


class WatchOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options that control when a watch invokes its handler and when the watch stops.

    All times are in seconds.
    """

    once: bool = False
    """Whether to stop after the first result, or after a non-retryable error."""
    skip_first: bool = False
    """Whether to skip the handler for the initial result."""
    on_error: OnError = "continue"
    """What follows a failure of the handler.

    - ``exit`` stops the watch.
    - ``retry`` repeats the invocation with backoff, until a change replaces it.
    - ``continue`` waits for the next change.
    - ``first`` stops the watch only if the first invocation fails, which usually means
      that the handler is missing or broken.
    """

    def stops_on_failure(self, first: bool) -> bool:
        """Return whether a failure of the handler must stop the watch.

        ``first`` is whether the handler failed on the watch's initial result. If
        ``on_error`` is ``"exit"``, any failure stops the watch. If it is ``"first"``,
        only a failure on the initial result does.
        """
        return self.on_error == "exit" or (first and self.on_error == "first")

    quiet: float = 0.0
    """The debounce interval: changes that are closer together than this are handled
    together.

    0 disables debouncing.
    """
    most: float = 0.0
    """The maximum time for which debouncing can delay a change."""
    diff: bool = False
    """Whether to pass both the old and the new data to the handler."""
    parallel: Literal["join", "replace", "queue", "drop"] = "join"
    """How to handle changes that arrive while the handler is running.

    - ``join`` invokes the handler once more, with the latest data.
    - ``replace`` cancels the running invocation and starts one with the latest data.
    - ``queue`` invokes the handler for each change.
    - ``drop`` ignores the changes.
    """


class WatchReporter(Protocol):
    """Receives a watch's handler results and errors, for example to log them."""

    def handled(self, done: HandlerResult) -> None:
        """Report the result of a handler invocation."""
        ...

    def failed(self, error: ClientError, delay: float) -> None:
        """Report a failed request and the seconds until it is retried."""
        ...

    def wrong(self, text: str) -> None:
        """Report any other error, such as a malformed response."""
        ...


class EventIdStore(Protocol):
    """Persistent storage for the IDs of the events that one watch has handled."""

    ids: list[str] | None
    """The IDs stored by earlier runs, oldest first; ``None`` on the first run."""

    def add(self, ids: list[str]) -> None:
        """Store more event IDs; raise OSError on failure."""
        ...

    def release(self) -> None:
        """Release the storage, so that another watch can use it."""
        ...


@runtime_checkable
class EventStore(EventIdStore, Protocol):
    """Storage that also keeps unhandled events, which a restarted agent has lost."""

    def pending(self) -> list[Any]:
        """Return the received events that are not handled yet, oldest first."""
        ...

    def receive(self, events: list[Any]) -> None:
        """Keep events until ``add`` gets their IDs; raise OSError on failure."""
        ...


class _FinishedError(Exception):
    """Raised inside a watch's loop to stop the watch.

    ``ok`` is whether the watch ended successfully. :meth:`Watcher.watch` catches this
    exception and returns ``ok``.
    """

    def __init__(self, ok: bool) -> None:
        super().__init__()
        self.ok = ok


class Watcher:
    """Invokes a handler for a query's initial result and for each later change."""

    def __init__(
        self,
        plan: WatchPlan,
        handler: Handler,
        how: WatchOptions,
        reports: WatchReporter,
        *,
        slot: EventIdStore | None = None,
        poll_interval: float = 10.0,
    ) -> None:
        """Set up a watch that invokes ``handler`` for the watch definition ``plan``.

        ``how`` holds the watch's options, and ``reports`` receives handler results and
        errors. ``slot`` is optional storage for the IDs of handled user events. A watch
        of a prepared query polls every ``poll_interval`` seconds.
        """
        # The view adds the consistency mode itself.
        params = tuple(pair for pair in plan.params if pair[0] != "stale")
        self._rules = Rules(
            wait=300.0,
            stale=params != plan.params,
            max_stale=math.inf,
            poll_interval=poll_interval if plan.type == "query" else 10.0,
        )
        self._query = Query(
            plan.path,
            params if slot is None else (*params, ("missed", "")),
            Kind.JSON,
            blocking=plan.type != "query",
            monotonic=plan.type != "event",
        )
        self._is_for_events = plan.type == "event"
        self._handler = handler
        self._options = how
        self._reports = reports
        self._slot = slot
        self._filter = ChangeFilter(
            plan.type,
            diff=how.diff,
            skip_first=how.skip_first,
            seen=None if slot is None else slot.ids,
        )
        self._waiting: deque[tuple[int, Any, Trust]] = deque()
        self._next_call: Invocation | None = None
        self._failed_call: Invocation | None = None
        self._backoff = Backoff(RETRY_BASE_S, RETRY_CAP_S, random.random)
        self._retry_at = math.inf
        """When ``_failed_call`` is repeated without a further change."""
        self._between_calls: anyio.CancelScope | None = None
        self.must_reconnect = False
        """Whether ``watch`` must be called again; the caller then resets this."""
        self._fatal_error: ClientError | None = None
        self._changed = anyio.Event()
        self._idle = anyio.Event()
        self._idle.set()
        self._stopping = False
        self._is_paused = False
        self._has_named_permission = False

    async def watch(self, client: Client, *, stale: bool = False) -> bool:
        """Run the watch until it is cancelled or its ``WatchOptions`` make it stop.

        Return whether the watch ended successfully. Raises OSError if writing the
        handler's output fails.

        If ``stale`` is true, the watch allows stale reads.
        """
        rules = msgspec.structs.replace(self._rules, stale=stale or self._rules.stale)
        warnings = OmissionWarnings(self._reports.wrong)
        views = Views(
            client,
            self._on_change,
            on_error=self._report,
            on_omission=lambda query, kind: warnings.note(kind, query.path),
            rules=rules,
        )
        async with views:
            self._transport = client.transport
            self._view = views.get(self._query)
            try:
                while not self.must_reconnect:
                    call, self._next_call = self._next_call, None
                    with anyio.CancelScope() as self._between_calls:
                        call = call or await self._next()
                    if call is None:
                        break
                    ok, first = await self._handle(call)
                    if self._options.once or (
                        not ok and self._options.stops_on_failure(first)
                    ):
                        self.must_reconnect = False
                        # A handler that the stop signal has killed is not a failure.
                        return ok or self._stopping
                    self._plan_retry(ok)
            except _FinishedError as finished_error:
                return finished_error.ok
        return True

    def reconnect(self) -> None:
        """Make ``watch`` return after the current invocation, keeping its position."""
        self.must_reconnect = True
        if self._between_calls is not None:
            self._between_calls.cancel()

    def resume(self, other: Watcher) -> None:
        """Continue the replaced watch ``other``, which has the same query.

        Its handled events are omitted, and its unhandled change is not skipped.
        """
        is_behind = other.is_handling or other._failed_call is not None
        if self._is_for_events or is_behind:
            self._filter.resume(other._filter)

    @property
    def is_handling(self) -> bool:
        """Whether the handler is running."""
        return not self._idle.is_set()

    def set_paused(self, is_paused: bool) -> None:
        """Keep further changes from the handler, or pass them on again."""
        self._is_paused = is_paused
        self._changed.set()

    def position(self) -> Position | None:
        """Return what the watch has handled. The handler must not be running."""
        return self._filter.position()

    def restore(self, position: Position) -> None:
        """Continue from the position of another process's watch."""
        self._filter.restore(position)

    async def stop(self, number: int) -> None:
        """Send signal ``number`` to the running handler; wait briefly for its exit."""
        self._stopping = True
        self._handler.send_signal(number)
        with anyio.move_on_after(STOP_GRACE):
            await self._idle.wait()

    def release(self) -> None:
        """Release the storage of handled event IDs, if there is any."""
        if self._slot is not None:
            self._slot.release()

    async def aclose(self) -> None:
        """Release the event ID storage and the handler's resources."""
        self.release()
        await self._handler.aclose()

    def _plan_retry(self, ok: bool) -> None:
        if ok:
            self._backoff.reset()
        elif self._options.on_error == "retry" and not self._stopping:
            delay = self._backoff.next_delay()
            self._retry_at = anyio.current_time() + delay
            self._reports.wrong(f"Retrying the handler in {delay:.1f}s; see -on-error")

    async def _next(self) -> Invocation:
        """Wait for a change or a retry; raise _FinishedError if the watch must stop."""
        while True:
            while self._is_paused or not (self._waiting or self._fatal_error):
                retry_at = math.inf if self._is_paused else self._retry_at
                if self._failed_call is not None and anyio.current_time() >= retry_at:
                    call, self._failed_call = self._failed_call, None
                    return call
                with anyio.CancelScope(deadline=retry_at):
                    await self._change()
            if self._fatal_error is not None:
                self._reports.wrong(f"Error querying Consul agent: {self._fatal_error}")
                raise _FinishedError(False)
            if self._filter.has_initial_result and self._options.quiet:
                await self._burst()
            call = None
            try:
                call = await self._process_oldest()
            except ValueError as error:
                self._reports.wrong(f"Unexpected response: {error}")
                if self._options.once:
                    raise _FinishedError(False) from None
            self._persist_events()
            if call is not None:
                return call
            if self._options.once:
                raise _FinishedError(True)

    async def _process_oldest(self) -> Invocation | None:
        index, data, trust = oldest = self._waiting.popleft()
        try:
            hidden = await self._hidden(data) if trust is Trust.PARTIAL else None
        except anyio.get_cancelled_exc_class():
            self._waiting.appendleft(oldest)
            raise
        return self._filter.process(index, data, hidden)

    async def _hidden(self, data: Any) -> list[str]:
        """Return the items that a partly hidden result has lost because of ACLs."""
        request = self._query.path, self._query.params
        passes: dict[Request, bool] = {}
        hidden: list[str] = []
        for name, item in self._filter.removals(data).items():
            for probe in probes_for(request, item):
                if probe not in passes:
                    passes[probe] = await self._passes(probe)
                if not passes[probe]:
                    hidden.append(name)
        return hidden

    async def _passes(self, probe: Request) -> bool:
        target, rules = Query(*probe).target(), self._rules
        while True:
            try:
                reply = await self._transport.fetch(target, rules.margin)
                return probe_passes(reply.status, reply.headers, reply.body)
            except ClientError as error:
                self._reports.failed(error, rules.refused_delay)
                await anyio.sleep(rules.refused_delay)

    async def _change(self) -> None:
        self._changed = anyio.Event()
        await self._changed.wait()

    async def _burst(self) -> None:
        now = anyio.current_time
        burst = Burst(self._options.quiet, self._options.most, now())
        while (left := burst.left(now())) > 0:
            with anyio.move_on_after(left):
                await self._change()
                burst.changed(now())

    def _on_change(self, query: Query) -> None:
        if self._options.parallel != "queue":
            self._waiting.clear()
        elif len(self._waiting) == QUEUE_MAX:
            self._waiting.pop()
        data = self._with_pending(self._view.data)
        self._waiting.append((self._view.index, data, self._view.trust))
        self._changed.set()

    def _with_pending(self, data: Any) -> Any:
        """Store a result's events, and prepend the unhandled events that it lacks."""
        if not isinstance(self._slot, EventStore):
            return data
        try:
            events = shape("event", data)
            for event in events:
                event_index(event)
        except ValueError:
            return data  # Malformed events are not stored; the filter reports them.
        handled = {*(self._slot.ids or ())}
        try:
            self._slot.receive(events)
        except OSError as error:
            self._reports.wrong(f"Error saving the received events: {error}")
        if skipped := {*(self._slot.ids or ())} - handled:
            self._filter.skip([event for event in events if event["ID"] in skipped])
        ids = {event["ID"] for event in events}
        lost = [event for event in self._slot.pending() if event["ID"] not in ids]
        return [*lost, *events]

    async def _handle(self, call: Invocation) -> tuple[bool, bool]:
        """Invoke the watch handler for the change ``call``, and report the result.

        Return a pair of booleans: whether the handler succeeded, and whether this
        invocation was for the watch's initial result.
        """
        done: HandlerResult | None = None
        self._retry_at = math.inf
        if self._failed_call is not None:
            call, self._failed_call = self._filter.join(self._failed_call, call), None
        if self._options.parallel == "replace" and not self._options.once:
            while done is None:
                done, after = await self._call_until_change(call)
                if done is not None:
                    self._next_call = after
                elif after is not None:
                    call = self._filter.join(call, after)
        else:
            done = await self._call(call)
        is_retried = done.reason and self._options.on_error == "retry"
        # A retry must not apply data that is already outdated.
        if self._options.parallel == "drop" and not is_retried:
            self._drop()
            self._persist_events()
        self._reports.handled(done)
        return not done.reason, call.first

    async def _call_until_change(
        self, call: Invocation
    ) -> tuple[HandlerResult | None, Invocation | None]:
        """Invoke the watch handler, and cancel it if the watched data changes again.

        Returns a pair. The first item is the handler's result, or ``None`` if it was
        cancelled. The second is the handler invocation for the new change, or ``None``
        if there was no change.
        """
        done: HandlerResult | None = None
        after: Invocation | None = None
        failure: OSError | None = None
        async with anyio.create_task_group() as group:

            async def run() -> None:
                nonlocal done, failure
                try:
                    done = await self._call(call)
                except OSError as error:
                    failure = error
                group.cancel_scope.cancel()

            group.start_soon(run)
            after = await self._next()
            group.cancel_scope.cancel()
        if failure is not None:
            raise failure
        return done, after

    async def _call(self, call: Invocation) -> HandlerResult:
        if self._stopping:
            return HandlerResult()
        self._idle = anyio.Event()
        try:
            done = await self._handler.call(call)
        finally:
            self._idle.set()
        how = self._options
        keeps_failed = how.on_error == "retry" or how.diff or self._slot is not None
        if done.reason and keeps_failed:
            self._failed_call = msgspec.structs.replace(call, first=False)
            return done
        # Record this before a task that waits in ``stop`` can cancel us.
        self._filter.done(call)
        self._persist_events()
        return done

    def _drop(self) -> None:
        """Discard the changes that arrived while the handler was running."""
        while self._waiting:
            try:
                self._filter.skip(self._waiting.popleft()[1])
            except ValueError as error:
                self._reports.wrong(f"Unexpected response: {error}")

    def _persist_events(self) -> None:
        """Persist the IDs of the handled events, if the watch has storage for them."""
        finished = self._filter.take_finished()
        if self._slot is None or finished is None:
            return
        try:
            self._slot.add(finished)
        except OSError as error:
            self._reports.wrong(f"Error saving the IDs of handled events: {error}")

    def _report(self, query: Query, error: ClientError, delay: float) -> None:
        lacks_rule = is_denied(error) and not is_unknown_token(error)
        if lacks_rule and not self._has_named_permission:
            self._has_named_permission = True
            self._reports.wrong(f"The ACL token needs {read_permission(query.path)}")
        if self._options.once and ends_single_read(error):
            self._fatal_error = error
            self._changed.set()
            return
        self._reports.failed(error, delay)
