"""Pages that are looked at: made once for all who see the same, anew on a change.

A view watches what its page has read. While somebody waits for a change, the page is
made again, at most once in ``GAP_S``; who waits is answered if it differs.
"""

from __future__ import annotations

import asyncio
from asyncio import Future, Task
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from pyconsul.types.messages import Caller, Cell, Reply
from pyconsul.ui.page import Download, PageRequest, Redirect
from pyconsul.ui.rendering import Rendered
from pyconsul_client.limits import Limit

GAP_S = 0.5
HOLD_S = 50.0
"""A waiting browser hears after that time that nothing has changed: many proxies give
up after a minute."""
LINGER_S = 5.0
"""A view without visitors stays that long."""
AGE_S = 60.0
"""A page that is looked at is made anew after that: ages in it have changed."""

VIEWS = Limit(500, "ui_views")
"""Pages of the UI that are watched at once; one more waits for nobody's changes."""

Made = Rendered | Redirect | Download
Make = Callable[[bool], Awaitable[tuple[PageRequest, Made]]]
"""Reads and renders; the argument says whether only the leader's word counts."""


class PageCache:
    """All views, by what tells one page's content from another's."""

    def __init__(self) -> None:
        self._views: dict[object, CachedPage] = {}

    def __len__(self) -> int:
        return len(self._views)

    async def show(self, key: object, caller: Caller, make: Make) -> Made:
        """Return a page as it is now."""
        view = self._views.get(key)
        if view is None:
            if VIEWS.is_full(len(self._views)):
                return (await make(False))[1]
            view = self._views[key] = CachedPage(caller, make, lambda: self._drop(key))
        return await view.current()

    async def wait(
        self, key: object, caller: Caller, make: Make, index: str
    ) -> Made | None:
        """Return a page once it differs from ``index``; ``None`` if it does not."""
        view = self._views.get(key)
        made = (view and view.made) or await self.show(key, caller, make)
        if not isinstance(made, Rendered) or made.index != index:
            return made
        view = self._views.get(key)
        if view is not None:
            return await view.next()
        await asyncio.sleep(LINGER_S)
        return None

    def outdate(self) -> None:
        """Somebody has written here: who looks next sees that."""
        for view in self._views.values():
            view.outdate()

    def _drop(self, key: object) -> None:
        self._views.pop(key, None)


class CachedPage:
    """One page's content for all who see the same."""

    def __init__(self, caller: Caller, make: Make, drop: Callable[[], None]) -> None:
        self._caller = caller
        self._make = make
        self._drop = drop
        self._loop = asyncio.get_running_loop()
        self.made: Made | None = None
        """As it was made last."""
        self._true = False
        """What the page read has not changed since."""
        self._strict = False
        self._at = 0.0
        self._left_at = 0.0
        self._task: Task[None] | None = None
        self._again: asyncio.TimerHandle | None = None
        self._due = 0.0
        self._cells: list[Cell] = []
        self._calls: list[Future[Reply]] = []
        self._waiters: set[Future[Made | None]] = set()
        self._asking: set[Future[Made | None]] = set()

    # -- visitors

    async def current(self) -> Made:
        """Return the page as it is now."""
        if self._true and self.made is not None:
            self._rest()
            return self.made
        future: Future[Made | None] = self._loop.create_future()
        self._asking.add(future)
        try:
            self._start()
            made = await future
        finally:
            self._asking.discard(future)
            self._rest()
        assert made is not None
        return made

    async def next(self) -> Made | None:
        """Return the page at its next change, ``None`` if there is none for long."""
        future: Future[Made | None] = self._loop.create_future()
        self._waiters.add(future)
        timer = self._loop.call_later(HOLD_S, _settle, future, None)
        if not self._true and not self._calls:
            self.fire()
        self._plan(AGE_S)
        try:
            return await future
        finally:
            timer.cancel()
            self._waiters.discard(future)
            self._rest()

    def outdate(self) -> None:
        """Make the page anew from what the leader has."""
        self._strict = True
        self.fire()

    # -- changes

    def fire(self) -> None:
        """Something that the page read has changed."""
        self._true = False
        if self._waiters:
            self._plan(self._at + GAP_S - self._loop.time())

    def _plan(self, in_s: float) -> None:
        """Make the page anew by then."""
        due = self._loop.time() + max(in_s, 0.0)
        if self._again is not None:
            if self._due <= due:
                return
            self._again.cancel()
        self._due = due  # handles of uvloop do not always know it
        self._again = self._loop.call_at(due, self._start)

    def _start(self) -> None:
        if self._again is not None:
            self._again.cancel()
            self._again = None
        if self._task is None:
            self._task = self._loop.create_task(self._run())

    async def _run(self) -> None:
        asked = set(self._asking)
        strict, self._strict = self._strict, False
        self._at = self._loop.time()
        try:
            visit, made = await self._make(strict)
        except Exception as error:
            self._task = None
            for future in (*self._asking, *self._waiters):
                if not future.done():
                    future.set_exception(error)
            return
        except BaseException:
            self._task = None
            for future in (*self._asking, *self._waiters):
                future.cancel()
            raise
        old, self.made = self.made, made
        self._task = None
        self._watch(visit)
        for future in asked:
            _settle(future, made)
        if not (
            isinstance(old, Rendered)
            and isinstance(made, Rendered)
            and old.index == made.index
        ):
            for future in list(self._waiters):
                _settle(future, made)
        if self._asking - asked:
            self._start()  # who came meanwhile may have written before
        elif self._waiters:
            self._plan(AGE_S)

    def _watch(self, visit: PageRequest) -> None:
        self._leave()
        # Only what this server has itself is known to be true until a cell fires.
        replies = visit.replies
        self._true = bool(replies) and all(reply.cells for _, _, reply in replies)
        self._cells = [cell for _, _, reply in visit.replies for cell in reply.cells]
        for cell in self._cells:
            cell.subscribe(self)
        if self._waiters:
            self._ask(visit)

    def _ask(self, visit: PageRequest) -> None:
        for method, args, reply in visit.replies:
            if reply.cells:
                continue
            wait = replace(
                args,
                min_query_index=reply.index,
                max_query_time=int(AGE_S * 1e9),
                allow_stale=True,
            )
            call = self._caller.call(method, wait)
            if isinstance(call, Reply):
                self.fire()
            else:
                self._calls.append(call)
                call.add_done_callback(self._answered)

    def _answered(self, call: Future[Reply]) -> None:
        if not call.cancelled() and call in self._calls:
            self._calls.remove(call)
            call.exception()
            self.fire()

    def _leave(self) -> None:
        for cell in self._cells:
            cell.unsubscribe(self)
        self._cells = []
        calls, self._calls = self._calls, []
        for call in calls:
            call.cancel()

    def _rest(self) -> None:
        """Go once nobody has come for a while."""
        if not self._waiters and not self._asking:
            self._left_at = self._loop.time()
            self._loop.call_later(LINGER_S, self._close)

    def _close(self) -> None:
        if self._waiters or self._asking or self._task is not None:
            return
        if self._loop.time() - self._left_at < LINGER_S - 0.1:
            return  # somebody was here since
        if self._again is not None:
            self._again.cancel()
            self._again = None
        self._leave()
        self._drop()


def _settle(future: Future[Any], value: Any) -> None:
    if not future.done():
        future.set_result(value)
