"""The synchronous forms of views, locks and registrations."""

from __future__ import annotations

import logging
import threading
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Generic, Self, TypeVar

from anyio import to_thread

from ..errors import ClientError, LockLostError
from ..locks import Lock
from ..view import Rules, View, Views
from .portal import Entered, Portal

if TYPE_CHECKING:
    from ..blocking.trust import Trust
    from ..client import Client
    from ..queries import Query
    from ..registration import Registration

T = TypeVar("T")
_log = logging.getLogger("pyconsul_client")


class SyncView(Generic[T]):
    """A query's result, kept up to date until ``close`` or the end of a ``with`` block.

    Reading an attribute never blocks. The view also continues in a forked child.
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
        self._entered = Entered(portal, self._open)
        portal.views.add(self)

    @asynccontextmanager
    async def _open(self, client: Client) -> AsyncGenerator[View[T]]:
        async def changed(query: Query[T]) -> None:
            if self._on_change is not None:
                try:
                    # The callback can close this view, which must not wait for it.
                    await to_thread.run_sync(
                        self._on_change, view.data, abandon_on_cancel=True
                    )
                except Exception:
                    _log.exception("the callback of the view of %s failed", query.path)

        async with Views(client, changed, rules=self._rules) as views:
            views.inherit(self._inherited)
            view = views.get(self.query)
            yield view

    def restart(self) -> None:
        """Continue in a forked child. The client calls this method itself."""
        if self._entered.is_inherited:
            self._inherited = {self.query: self.data} if self.ready else {}
            self._entered = Entered(self._portal, self._open)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def data(self) -> T:
        """The last result; ``None`` before the first, or if nothing exists."""
        return self._entered.value.data

    @property
    def ready(self) -> bool:
        """Whether the first result has arrived."""
        return self._entered.value.ready

    @property
    def error(self) -> ClientError | None:
        """The error of the last request, or ``None`` if that request succeeded."""
        return self._entered.value.error

    @property
    def index(self) -> int:
        """The data's Raft index; 0 before the first response and after an error."""
        return self._entered.value.index

    @property
    def trust(self) -> Trust:
        """Whether the data is complete, partly hidden by ACLs, or of unknown state."""
        return self._entered.value.trust

    def wait_ready(self, timeout: float | None = None) -> None:
        """Wait for the first result, and raise the errors of ``View.wait_ready``."""
        if not self.ready:
            self._portal.run(lambda _: self._entered.value.wait_ready(timeout))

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
        self._entered = Entered(self._portal, self._create)
        return self._entered.value

    def __exit__(self, *_: object) -> None:
        entered, self._entered = self._entered, None
        if entered is not None:
            entered.leave()
