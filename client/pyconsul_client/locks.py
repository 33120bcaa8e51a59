"""Locks, semaphores and leader election, built on sessions and the KV store.

    async with client.lock("jobs/nightly"):
        ...  # If the lock is lost, this is cancelled and LockLostError is raised.

The holder trusts its session for one TTL, measured on the local clock from the moment
the last successful renewal was *sent*. The servers keep the session at least that long.
A process that was suspended therefore sees its lock as lost before another client can
acquire it. ``lock_keys.py`` describes the KV layout.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    suppress,
)
from typing import TYPE_CHECKING, Any

import anyio
import msgspec

from pyconsul_support.platform.host import boot_time_clock

from .advice import is_denied, is_invalid_session
from .alarms import Alarms
from .errors import (
    ApiError,
    ClientError,
    LockLostError,
    LockTimeoutError,
    TransportError,
)

if TYPE_CHECKING:
    from concurrent.futures import Future
    from types import TracebackType

    from .api.session import SessionApi
    from .lock_keys import Claim


CLEANUP_S = 10.0
"""Timeout in seconds for each attempt to release the lock or destroy its session."""
RELEASE_S = 20.0
"""Seconds for which a holder retries its release, to outlast an election or restart."""
CLOCK_CHECK_S = 1.0
"""Seconds between checks of whether the session's TTL has elapsed.

The clock is checked repeatedly because timers stop while a machine is suspended.
"""
BLOCKING_WAIT_S = 15.0
"""Wait time in seconds of the blocking queries that watch the lock."""
BRIEF_S = 0.25
"""Seconds after which a holder begins to watch its key.

Consul counts the connection of a cancelled blocking query until its wait ends, so a
lock that is held only briefly must not start one.
"""
THREAD_CHECK_S = 0.02
HOLDER_RENEWAL = 0.2
"""The fraction of the TTL after which a holder renews its session.

The rest must outlast an election of the servers, which can take over 10 s.
"""
WAITER_RENEWAL = 0.5
_NO_RESPONSE = "the agent did not respond in time"
_NOT_HELD = (
    "its session no longer holds the key; the agent might have left or failed, "
    "or the session or the key was deleted"
)
_DELAYED = "the lock has no holder, but the lock delay of an ended session applies"

_log = logging.getLogger("pyconsul_client.locks")


class LockRules(msgspec.Struct, frozen=True, kw_only=True):
    """Session and retry settings for a lock. All times are in seconds."""

    ttl: float = 15.0
    """The session's TTL, from 10 to 86400.

    It determines how soon another client can take over from a failed holder, and how
    long a holder can continue without reaching its agent.
    """
    lock_delay: float | None = None
    """Seconds for which the lock is unavailable after its holder fails.

    ``None`` selects the default of 15 seconds.
    """
    retries: int | None = None
    """The number of consecutive request errors to tolerate.

    ``None`` tolerates any number of errors until the session's TTL has elapsed.
    """
    retry: float = 1.0
    """Delay after an error, and between attempts during a lock delay."""
    tidy: bool = False
    """Whether to delete the key after releasing it, unless it is in use again."""


def now() -> float:
    """Return the monotonic time in seconds.

    Where the operating system supports it, the clock keeps running while the machine is
    suspended.
    """
    return boot_time_clock()


class Lease:
    """Tracks, on the local clock, until when a lock's session is known to be valid.

    The lease lasts for one TTL after the last successful renewal request was sent.
    After ``left`` has once reported that the lease expired, later renewals have no
    effect.
    """

    __slots__ = ("_over", "_ttl", "_until")

    def __init__(self, ttl: float, asked_at: float) -> None:
        self._ttl = ttl
        self._until = asked_at + ttl
        self._over = False

    def renewed(self, asked_at: float) -> None:
        """Extend the lease after a successful renewal that was sent at ``asked_at``."""
        self._until = max(self._until, asked_at + self._ttl)

    def end(self) -> None:
        """Expire the lease immediately, because the session no longer exists."""
        self._over = True

    def left(self, at: float) -> float:
        """Return the seconds left at time ``at``, or 0 if the lease has expired."""
        if at >= self._until:
            self._over = True
        return 0.0 if self._over else self._until - at


class Waiters:
    """The queue of one client's contenders for one lock; only the first contends.

    Otherwise each release would wake all of them, at a quadratic total cost.
    """

    def __init__(self) -> None:
        self.first = anyio.Semaphore(1, fast_acquire=True)


class Lock:
    """A distributed lock or semaphore slot, held during an ``async with`` block.

    If the lock is lost, the block is cancelled and LockLostError is raised. If it is
    not acquired within ``timeout``, LockTimeoutError is raised. A ``Lock`` can be
    reused, but not concurrently.

    For manual control, call ``acquire``, ``watch``, ``release`` and ``close``.
    """

    def __init__(
        self,
        sessions: SessionApi,
        claim: Claim,
        *,
        name: str = "",
        timeout: float | None = None,
        rules: LockRules | None = None,
        clock: Callable[[], float] = now,
        waiters: Waiters | None = None,
        alarms: Alarms | None = None,
    ) -> None:
        self._alarms = alarms or Alarms(clock, CLOCK_CHECK_S)
        self._waiters = waiters or Waiters()
        self._jobs: set[Future[Any]] = set()
        self._sessions = sessions
        self._claim = claim
        self._name = name
        self._timeout = timeout
        self._rules = rules or LockRules()
        self._clock = clock
        self._lease = Lease(0.0, 0.0)
        self._renew_at = self._held_at = 0.0
        self._renewal_error = ""
        self.was_allowed = False
        """Whether ACLs allowed an attempt during the last ``acquire``."""
        self.cause: ClientError | None = None
        """Why the last ``acquire`` returned ``False``; ``None`` if it saw a holder."""
        self._denied_at: float | None = None
        self._context: AbstractAsyncContextManager[Lock] | None = None
        self._held = False
        self._is_claimed = False
        """Whether the key can still name our session, even after the lock was lost."""
        self.session = ""
        """The ID of the session that holds or is waiting for the lock."""
        self.fence = 0
        """A fencing token that increases with each new holder.

        Pass it to the protected resource, which can then reject requests with older
        tokens.
        """

    @property
    def held(self) -> bool:
        """Whether the lock is currently held, according to the local lease."""
        return self.left > 0

    @property
    def left(self) -> float:
        """The seconds for which the lock remains valid without another renewal."""
        return self._lease.left(self._clock()) if self._held else 0.0

    def check(self) -> None:
        """Raise LockLostError unless the lock is currently held."""
        if not self.held:
            raise LockLostError("the lock is not held")

    # -- threads

    async def run_sync[*Args, T](
        self, function: Callable[[*Args], T], *args: *Args
    ) -> T:
        """Run a synchronous function in a thread, and return its result.

        A thread cannot be cancelled. If the caller is cancelled, the lock is therefore
        renewed, and is not released, until the function returns. The function should
        call ``check`` between its steps to notice a lost lock.
        """
        from concurrent.futures import Future

        from anyio import to_thread

        self.check()
        job = Future[T]()

        def run() -> None:
            if job.set_running_or_notify_cancel():
                try:
                    job.set_result(function(*args))
                except BaseException as error:
                    job.set_exception(error)

        self.hold_until(job)
        try:
            await to_thread.run_sync(run, abandon_on_cancel=True)
        finally:
            job.cancel()  # This has an effect only if the thread has not started.
        return job.result()

    def hold_until(self, job: Future[Any]) -> None:
        """Delay the lock's release until ``job``, such as an executor's, is done."""
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)

    async def _wait_for_jobs(self) -> None:
        """Keep the session alive until all jobs are done, despite any cancellation."""

        async def wait() -> None:
            while self._jobs:  # noqa: ASYNC110 - other threads finish the jobs
                await anyio.sleep(THREAD_CHECK_S)

        cancellation = None
        while self._jobs:
            try:
                with anyio.CancelScope(shield=True):
                    await _alongside(
                        self.watch if self._held else self._renew_loop, wait
                    )
            except asyncio.CancelledError as error:
                cancellation = error  # ``Task.cancel`` ignores the shield.
        if cancellation is not None:
            raise cancellation

    # -- context manager

    async def __aenter__(self) -> Lock:
        if self._context is not None:
            raise RuntimeError("this Lock object is already in use; create another one")
        self._context = self._block()
        try:
            return await self._context.__aenter__()
        except BaseException:
            self._context = None
            raise

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        context, self._context = self._context, None
        assert context is not None
        return await context.__aexit__(kind, error, trace)

    @asynccontextmanager
    async def _block(self) -> AsyncGenerator[Lock]:
        failure: Exception | None = None
        lost, is_finished = "", False
        try:
            if not await self._acquire(self._timeout):
                reason = self.cause or "another session holds it"
                late = LockTimeoutError(f"the lock was not acquired in time: {reason}")
                late.cause = self.cause
                raise late from self.cause
            # Re-raise outside the task group, which would wrap the exception.
            async with anyio.create_task_group() as group:

                async def watch() -> None:
                    nonlocal lost
                    lost = await self.watch()
                    group.cancel_scope.cancel()

                group.start_soon(watch)
                try:
                    yield self
                except Exception as error:
                    failure = error
                is_finished = True
                group.cancel_scope.cancel()
        finally:
            try:
                await self._wait_for_jobs()
            finally:
                with anyio.CancelScope(shield=True):
                    # A program that is stopping must not wait long for its agent.
                    await self._clean_up(
                        RELEASE_S if is_finished else self._rules.retry
                    )
        if failure is not None:
            raise failure
        if lost:
            raise LockLostError(lost)

    async def _clean_up(self, retry_s: float) -> None:
        """Release the lock and destroy its session.

        If these requests fail, the lock is freed when the session's TTL expires.
        """
        was_held, deadline = self._is_claimed, anyio.current_time() + CLEANUP_S
        try:
            await self._release(min(retry_s, RELEASE_S))
            deadline = anyio.current_time() + CLEANUP_S
        except ClientError as error:
            if was_held:
                _log.warning("cannot release the lock, so it must expire: %s", error)
        with anyio.CancelScope(deadline=deadline), suppress(ClientError):
            await self.close()
            if self._rules.tidy:
                await self.remove()

    # -- manual control

    async def acquire(self, timeout: float | None = None) -> bool:  # noqa: ASYNC109
        """Wait for the lock; return ``False`` if ``timeout`` seconds pass first.

        The attribute ``cause`` then tells an outage from another holder. The timeout
        never cancels the first attempt, and 0 tries only once. After acquiring the
        lock, run ``watch`` immediately to keep it. Raises LockConflictError if the keys
        are used for something else, and ClientError after too many errors.
        """
        if not await self._acquire(timeout) and timeout:
            with anyio.CancelScope(shield=True), suppress(ClientError):
                # The cancelled attempt might have succeeded on the server.
                await self._release(0.0)
        return self._held

    def adopt(self, session: str, sent_at: float, fence: int = 0) -> None:
        """Use a session with this lock's TTL that was requested at ``sent_at``.

        With a ``fence``, the session already holds the lock, so run ``watch`` next.
        """
        ttl, self.session, self.fence = self._rules.ttl, session, fence
        self._lease, self._held_at = Lease(ttl, sent_at), sent_at
        self._held = self._is_claimed = self.was_allowed = bool(fence)
        self._renew_at = sent_at + ttl * (HOLDER_RENEWAL if fence else WAITER_RENEWAL)

    async def _acquire(self, wait_s: float | None) -> bool:
        self._held = False
        if isinstance(wait_s, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(f"timeout must be a number of seconds, not {wait_s!r}")
        if wait_s is not None and wait_s <= 0:
            await self._attempts(once=True)
            return self._held
        deadline = math.inf if wait_s is None else anyio.current_time() + wait_s
        async with AsyncExitStack() as queue:
            # A contender that never reaches the front still makes its first attempt.
            with anyio.CancelScope(deadline=deadline):
                await queue.enter_async_context(self._waiters.first)
            await _alongside(
                self._renew_while_waiting, lambda: self._attempts(deadline)
            )
        return self._held

    async def watch(self) -> str:
        """Renew the session and monitor the lock until it is lost; return the cause."""
        reason = ""
        async with anyio.create_task_group() as group:

            async def run(part: Callable[[], Awaitable[str]]) -> None:
                nonlocal reason
                outcome = await part()
                reason = reason or outcome
                self._held = False
                group.cancel_scope.cancel()

            for part in (self._expire, self._renew_loop, self._observe):
                group.start_soon(run, part)
        return reason

    async def release(self) -> bool:
        """Release the lock; return ``False`` if the session no longer held it.

        A holder retries a failed request for 20 seconds, and then raises its error.
        """
        await self._wait_for_jobs()
        return await self._release(RELEASE_S)

    async def _release(self, retry_s: float) -> bool:
        deadline = anyio.current_time() + (retry_s if self._is_claimed else 0.0)
        self._held = self._is_claimed = False
        is_retry = False  # A request without a response might have released the lock.
        while self.session:
            try:
                with anyio.move_on_after(CLEANUP_S):
                    return await self._claim.release(self.session) or is_retry
                raise TransportError(_NO_RESPONSE)
            except ClientError as error:
                left = deadline - anyio.current_time()
                if left <= 0 or not (error.retryable or is_denied(error)):
                    raise
            is_retry = True
            await anyio.sleep(min(self._rules.retry, left))
        return False

    async def close(self) -> None:
        """Destroy the lock's session."""
        await self._wait_for_jobs()
        session, self.session = self.session, ""
        self._lease.end()
        if session:
            await self._sessions.destroy(session)

    async def remove(self) -> bool:
        """Delete the lock's key; return ``False`` if another session is using it."""
        return await self._claim.remove()

    # -- the session

    async def _open(self) -> None:
        rules = self._rules
        sent_at = self._clock()
        delay = "" if rules.lock_delay is None else _go_duration(rules.lock_delay)
        self.session = await self._sessions.create(
            self._name,
            ttl=_go_duration(rules.ttl),
            lock_delay=delay,
            behavior=self._claim.behavior,
        )
        self._lease = Lease(rules.ttl, sent_at)
        self._renew_at = sent_at + rules.ttl * WAITER_RENEWAL
        await self._claim.enter(self.session)

    async def _try_close(self) -> None:
        with suppress(ClientError):  # The session expires after its TTL anyway.
            await self.close()

    async def _renew_loop(self) -> str:
        """Renew the session periodically until it is lost; return why it was lost."""
        while True:
            at = self._clock()
            if self._lease.left(at) <= 0:
                return f"the session was not renewed in time{self._renewal_error}"
            if at < self._renew_at:
                await self._alarms.sleep_until(self._renew_at)
                continue
            self._renew_at = at + self._rules.retry
            exists = True
            with anyio.move_on_after(self._rules.ttl / 3):
                try:
                    exists = await self._sessions.renew(self.session) is not None
                except ClientError as error:
                    self._renewal_error = f": {error}"
                    # A denial does not end the session, and a new token might follow.
                    if not (error.retryable or is_denied(error)):
                        return str(error)
                    continue
                if exists:
                    self._renewal_error = ""
                    self._lease.renewed(at)
                    part = HOLDER_RENEWAL if self._held else WAITER_RENEWAL
                    self._renew_at = at + self._rules.ttl * part
            if not exists:
                self._lease.end()
                return "the session no longer exists"

    async def _renew_while_waiting(self) -> None:
        """Keep renewing the session while this client waits for the lock.

        If the session expires, the loop that tries to acquire the lock creates a new
        session.
        """
        while True:
            if self.session and self._lease.left(self._clock()) > 0:
                await self._renew_loop()
            # A session that is created now is not due before half of its TTL.
            await self._alarms.sleep_until(self._clock() + self._rules.ttl / 4)

    async def _expire(self) -> str:
        while True:
            at = self._clock()
            left = self._lease.left(at)
            if left <= 0:
                return f"the session was not renewed in time{self._renewal_error}"
            await self._alarms.sleep_until(at + left)

    # -- the keys

    async def _attempts(self, deadline: float = math.inf, once: bool = False) -> None:
        """Try until the lock is held or ``deadline``; ``cause`` has the last result."""
        failures = index = 0
        self.was_allowed, self.cause = False, TransportError(_NO_RESPONSE)
        # The first attempt is useless only once its session could have expired.
        first_deadline = max(deadline, anyio.current_time() + self._rules.ttl)
        with anyio.CancelScope(deadline=first_deadline) as scope:
            while True:
                try:
                    index, failures = await self._attempt(index), 0
                except ClientError as error:
                    self.cause, index, failures = error, 0, failures + 1
                    if once or not self._may_retry(error, failures):
                        raise
                    if is_invalid_session(error):
                        self._lease.end()
                    if failures == 1:
                        _log.warning("cannot acquire the lock: %s", error)
                if self._held or once or anyio.current_time() >= deadline:
                    break
                scope.deadline = deadline
                if not index:
                    await anyio.sleep(self._rules.retry)
        if self.cause and not failures:
            _log.warning("cannot acquire the lock: %s", self.cause)

    async def _attempt(self, index: int) -> int:
        """Try after a change from ``index``; return the index at which it is held."""
        if not self.session or self._lease.left(self._clock()) <= 0:
            await self._try_close()
            await self._open()
            index = 0
        outcome = await self._claim.attempt(self.session, index, BLOCKING_WAIT_S)
        self._denied_at, self.was_allowed = None, True
        if not outcome.held:
            self.cause = None if outcome.index else ClientError(_DELAYED)
        elif self._lease.left(self._clock()) <= 0:
            self.cause = TransportError(_NO_RESPONSE)
        else:
            self.cause, self.fence = None, outcome.index
            self._held = self._is_claimed = True
            self._held_at = self._clock()
            self._renew_at -= self._rules.ttl * (WAITER_RENEWAL - HOLDER_RENEWAL)
        return outcome.index

    def _may_retry(self, error: ClientError, failures: int) -> bool:
        if is_denied(error) and self.was_allowed:
            # A rotation can delete the old token before it delivers the new one.
            if self._denied_at is None:
                self._denied_at = self._clock()
            return self._clock() < self._denied_at + self._rules.ttl
        limit = self._rules.retries
        return error.retryable and (limit is None or failures <= limit)

    async def _observe(self) -> str:
        await anyio.sleep(max(self._held_at + BRIEF_S - self._clock(), 0))
        failures = index = 0
        while True:
            try:
                is_held, index = await self._claim.check(
                    self.session, index, BLOCKING_WAIT_S
                )
            except ClientError as error:
                failures += 1
                if not self._may_retry(error, failures):
                    return str(error)
                index = 0
                await anyio.sleep(self._rules.retry)
                continue
            failures, self._denied_at = 0, None
            if not is_held:
                return _NOT_HELD


class Candidate:
    """Decides which errors end a program's participation in a leader election.

    A denial at the start means a wrong configuration. A later one hits all candidates
    together, and if they gave up, none would lead after the policy is corrected.
    """

    RETRY_S = 2.0

    def __init__(self) -> None:
        self._lock: Lock | None = None
        self._was_allowed = False
        self._logged = ""

    def track(self, lock: Lock) -> Lock:
        """Record and return the new lock of the next attempt."""
        if self._lock is not None and self._lock.was_allowed:
            self._was_allowed, self._logged = True, ""
        self._lock = lock
        return lock

    def survives(self, error: ApiError) -> bool:
        """Return whether to try again after ``error``, and log it if so."""
        lock = self._lock
        # With a fence, the lock was acquired, so the error is from the leader's work.
        if lock is None or lock.fence or not is_denied(error):
            return False
        if not (self._was_allowed or lock.was_allowed):
            return False
        if lock.was_allowed or str(error) != self._logged:
            _log.warning("cannot compete for leadership, retrying: %s", error)
        self._logged = str(error)
        return True


async def lead[T](
    make_lock: Callable[[], Lock], work: Callable[[Lock], Awaitable[T]]
) -> T:
    """Run ``work`` while holding the lock, and return its result.

    If the lock is lost, ``work`` is cancelled, and it restarts when the lock is
    acquired again. An exception from ``work`` releases the lock and propagates.
    """
    candidate = Candidate()
    while True:
        try:
            async with candidate.track(make_lock()) as lock:
                return await work(lock)
        except LockLostError:
            continue
        except ApiError as error:
            if not candidate.survives(error):
                raise
            await anyio.sleep(candidate.RETRY_S)


async def _alongside(
    background: Callable[[], Coroutine[Any, Any, object]],
    main: Callable[[], Awaitable[object]],
) -> None:
    """Run ``main``, with ``background`` running concurrently until ``main`` finishes.

    An exception from ``main`` is raised directly, not inside an exception group.
    """
    failure: Exception | None = None
    async with anyio.create_task_group() as group:
        group.start_soon(background)
        try:
            await main()
        except Exception as error:
            failure = error
        group.cancel_scope.cancel()
    if failure is not None:
        raise failure


def _go_duration(seconds: float) -> str:
    """Format seconds as a Go duration."""
    return f"{seconds:g}s" if seconds >= 1 else f"{round(seconds * 1000)}ms"
