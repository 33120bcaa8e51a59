"""The synchronous forms of views, locks and registrations."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Self, TypeVar, cast

from ..errors import ClientError, LockLostError
from ..locks import Lock
from ..view import Rules, View, Views
from .portal import REFRESH_S, SETTLE_S, Entered, Portal
from .threads import job_starter

if TYPE_CHECKING:
    from ..blocking.trust import Trust
    from ..client import Client
    from ..queries import Query
    from ..registration import Registration
    from .loop_thread import Loop

T = TypeVar("T")  # ``get_type_hints`` does not see the type parameters of a class.
_log = logging.getLogger("pyconsul_client")


class SyncView[T]:
    """A query's result, kept up to date until ``close`` or the end of a ``with`` block.

    A forked child restarts the view on first use, or immediately if it has a callback,
    and waits up to a second for current data. Otherwise, attributes never block.
    """

    def __init__(
        self,
        portal: Portal,
        query: Query[T],
        on_change: Callable[[T], object] | None,
        rules: Rules | None,
    ) -> None:
        self.query: Query[T] = query
        """The query whose result this view has."""
        self._portal = portal
        self._on_change = on_change
        self._rules = rules
        self._inherited: dict[Query, T] = {}
        self._current_in = os.getpid()
        self._restarts: dict[int, object] = {}
        self._start_job = job_starter()
        self._entered = Entered(portal, self._open)
        portal.add(self)

    @asynccontextmanager
    async def _open(self, client: Client) -> AsyncGenerator[View[T]]:
        def call_back() -> None:
            try:
                if self._on_change is not None:
                    self._on_change(view.data)
            except BaseException:  # SystemExit would silently end the callbacks.
                _log.exception("the callback of the view of %s failed", self.query.path)

        async def changed(_: Query[T]) -> None:
            if self._on_change is not None:
                # The callback can close this view, which must not wait for it.
                loop = cast("Loop", asyncio.get_running_loop())
                await loop.run_job(call_back, self._start_job)

        async with Views(client, changed, rules=self._rules) as views:
            views.inherit(self._inherited)
            view = views.get(self.query)
            yield view

    def restart(self) -> None:
        """Continue in a forked child. The client calls this method itself."""
        self._restart(time.monotonic() + REFRESH_S)

    def forked(self, deadline: float) -> None:
        """Restart a view that has a callback. The client calls this method itself."""
        if self._on_change is not None:
            self._restart(deadline)

    def _restart(self, deadline: float) -> None:
        pid, claim = os.getpid(), object()
        if self not in self._portal.views or self._current_in == pid:
            return
        if self._restarts.setdefault(pid, claim) is claim:
            view = self._entered.value
            self._inherited = {self.query: view.data} if view.ready else {}
            self._start_job = job_starter()
            try:
                self._entered = Entered(self._portal, self._open)
            except BaseException:
                del self._restarts[pid]
                raise
        # The inherited data is as old as the fork.
        while time.monotonic() < deadline and not self._has_response():
            time.sleep(0.001)
        if not self._entered.is_inherited:
            self._current_in = pid

    def _has_response(self) -> bool:
        view = (entered := self._entered).value
        is_new = view.ready and view.data is not self._inherited.get(self.query)
        return not entered.is_inherited and bool(view.index or view.error or is_new)

    @property
    def _view(self) -> View[T]:
        if self._current_in != os.getpid():
            self._portal.process()
            self.restart()
        return self._entered.value

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def data(self) -> T:
        """The last result; ``None`` before the first, or if nothing exists."""
        return self._view.data

    @property
    def ready(self) -> bool:
        """Whether the first result has arrived."""
        return self._view.ready

    @property
    def error(self) -> ClientError | None:
        """The error of the last request, or ``None`` if that request succeeded."""
        return self._view.error

    @property
    def index(self) -> int:
        """The data's Raft index; 0 before the first response and after an error."""
        return self._view.index

    @property
    def trust(self) -> Trust:
        """Whether the data is complete, partly hidden by ACLs, or of unknown state."""
        return self._view.trust

    def wait_ready(self, timeout: float | None = None) -> None:
        """Wait for the first result, and raise the errors of ``View.wait_ready``."""
        if not self.ready:
            self._portal.run(lambda _: self._entered.value.wait_ready(timeout))
            self._entered.thread.settle(SETTLE_S)

    def close(self) -> None:
        """Stop updating the view, but keep its last result."""
        self._portal.views.discard(self)
        self._entered.leave()


class SyncLock:
    """A distributed lock or semaphore slot, held during a ``with`` block.

    The block cannot be interrupted if the lock is lost, so call ``check`` between its
    steps. Leaving the block then raises LockLostError. Threads can share this object,
    and each contends separately. A forked child does not hold its parent's lock.
    """

    def __init__(self, portal: Portal, create: Callable[[Client], Lock]) -> None:
        self._portal = portal
        self._create = create
        self._holders: dict[int, Entered[Lock]] = {}

    def __enter__(self) -> HeldLock:
        thread = threading.get_ident()
        if thread in self._holders and not self._holders[thread].is_inherited:
            raise RuntimeError("this thread already holds this lock")
        self._holders[thread] = Entered(self._portal, self._create, Lock.hold_until)
        return HeldLock(self._holders[thread])

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        thread = threading.get_ident()
        if thread not in self._holders and len(self._holders) == 1:
            # A thread pool can enter and leave a generator's block on two threads.
            (thread,) = self._holders
        entered = self._holders.pop(thread)
        was_lost = not (entered.value.held or entered.is_inherited)
        try:
            entered.leave()
        except LockLostError:
            if kind is None or kind is LockLostError:
                raise
        if was_lost and kind is None:
            raise LockLostError("the session was not renewed in time")


class HeldLock:
    """The state of a ``SyncLock`` inside its ``with`` block."""

    def __init__(self, entered: Entered[Lock]) -> None:
        self._entered = entered
        self.session: str = entered.value.session
        """The ID of the session that holds the lock."""
        self.fence: int = entered.value.fence
        """A fencing token that increases with each new holder."""

    @property
    def left(self) -> float:
        """The seconds for which the lock remains valid without another renewal."""
        return 0.0 if self._entered.is_inherited else self._entered.value.left

    @property
    def held(self) -> bool:
        """Whether this process currently holds the lock."""
        return self.left > 0

    def check(self) -> None:
        """Raise LockLostError unless the lock is currently held."""
        if not self.held:
            raise LockLostError("the lock is not held")


class SyncRegistration:
    """A service that is registered during a ``with`` block.

    A forked child neither renews nor removes its parent's registration.
    """

    def __init__(
        self, portal: Portal, create: Callable[[Client], Registration]
    ) -> None:
        self._portal = portal
        self._create = create
        self._entered: Entered[Registration] | None = None

    def __enter__(self) -> Registration:
        if self._entered is not None:
            raise RuntimeError("this registration is already in use")
        self._entered = Entered(self._portal, lambda c: self._create(c).kept())
        self._entered.value.delay_stop()
        return self._entered.value

    def __exit__(self, *_: object) -> None:
        entered, self._entered = self._entered, None
        if entered is not None:
            entered.leave()
            entered.value.resume_stop()
