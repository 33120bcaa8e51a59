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
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeVar, TypeVarTuple

import anyio
import msgspec

from pyconsul_support.platform.host import boot_time_clock

from .advice import is_denied
from .alarms import Alarms
from .errors import ApiError, ClientError, LockLostError, LockTimeoutError

if TYPE_CHECKING:
    from concurrent.futures import Future
    from types import TracebackType

    from .api.session import SessionApi
    from .lock_keys import Claim

T = TypeVar("T")
Args = TypeVarTuple("Args")

CLEANUP_S = 10.0
"""Timeout in seconds for releasing the lock when an ``async with`` block exits."""
CLOCK_CHECK_S = 1.0
"""Seconds between checks of whether the session's TTL has elapsed.

The clock is checked repeatedly because timers stop while a machine is suspended.
"""
BLOCKING_WAIT_S = 15.0
"""Wait time in seconds of the blocking queries that watch the lock."""
THREAD_CHECK_S = 0.02
HOLDER_RENEWAL = 0.2
"""The fraction of the TTL after which a holder renews its session.

The rest must outlast an election of the servers, which can take over 10 s.
"""
WAITER_RENEWAL = 0.5

_log = logging.getLogger("pyconsul_client")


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
        self._renew_at = 0.0
        self._renewal_error = ""
        self.was_allowed = False
        """Whether ACLs allowed an attempt during the last ``acquire``."""
        self._denied_at: float | None = None
        self._context: AbstractAsyncContextManager[Lock] | None = None
        self._held = False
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

    async def run_sync(self, function: Callable[[*Args], T], *args: *Args) -> T:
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
        lost = ""
        try:
            if not await self.acquire(self._timeout):
                raise LockTimeoutError("the lock was not acquired in time")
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
                group.cancel_scope.cancel()
        finally:
            try:
                await self._wait_for_jobs()
            finally:
                with anyio.move_on_after(CLEANUP_S, shield=True):
                    await self._clean_up()
        if failure is not None:
            raise failure
        if lost:
            raise LockLostError(lost)

    async def _clean_up(self) -> None:
        """Release the lock and destroy its session.

        If these requests fail, the lock is freed when the session's TTL expires.
        """
        try:
            await self.release()
            await self.close()
            if self._rules.tidy:
                await self.remove()
        except ClientError:
            await self._try_close()

    # -- manual control

    async def acquire(self, timeout: float | None = None) -> bool:  # noqa: ASYNC109
        """Wait for the lock; return ``False`` if ``timeout`` seconds pass first.

        A ``timeout`` of 0 tries only once. After acquiring the lock, run ``watch``
        immediately to keep it. Raises LockConflictError if the keys are used for
        something else, and ClientError after too many errors.
        """
        self._held = False
        if isinstance(timeout, str):
            raise TypeError(f"timeout must be a number of seconds, not {timeout!r}")
        if timeout is not None and timeout <= 0:
            return await self._attempts(once=True)
        with anyio.move_on_after(timeout):
            async with self._waiters.first:
                await _alongside(self._renew_while_waiting, self._attempts)
        if not self._held:
            with anyio.move_on_after(CLEANUP_S, shield=True), suppress(ClientError):
                # The cancelled attempt might have succeeded on the server.
                await self.release()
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

    async def release(self) -> None:
        """Release the lock; do nothing if it is no longer held."""
        await self._wait_for_jobs()
        self._held = False
        if self.session:
            await self._claim.release(self.session)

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

    async def _attempts(self, once: bool = False) -> bool:
        failures = index = 0
        self.was_allowed = False
        while True:
            try:
                if not self.session or self._lease.left(self._clock()) <= 0:
                    await self._try_close()
                    await self._open()
                    index = 0
                outcome = await self._claim.attempt(
                    self.session, index, BLOCKING_WAIT_S
                )
            except ClientError as error:
                failures += 1
                if once or not self._may_retry(error, failures):
                    raise
                if isinstance(error, ApiError) and "invalid session" in error.text:
                    self._lease.end()
                index = 0
                await anyio.sleep(self._rules.retry)
                continue
            failures, self._denied_at, self.was_allowed = 0, None, True
            if outcome.held and self._lease.left(self._clock()) > 0:
                self.fence = outcome.index
                self._held = True
                self._renew_at -= self._rules.ttl * (WAITER_RENEWAL - HOLDER_RENEWAL)
                return True
            if once:
                return False
            index = outcome.index
            if not index:
                await anyio.sleep(self._rules.retry)

    def _may_retry(self, error: ClientError, failures: int) -> bool:
        if is_denied(error) and self.was_allowed:
            # A rotation can delete the old token before it delivers the new one.
            if self._denied_at is None:
                self._denied_at = self._clock()
            return self._clock() < self._denied_at + self._rules.ttl
        limit = self._rules.retries
        return error.retryable and (limit is None or failures <= limit)

    async def _observe(self) -> str:
        # Consul counts the connection of a cancelled blocking query until its wait
        # ends, so a lock that is held only briefly must not start one.
        await anyio.sleep(CLOCK_CHECK_S / 4)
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
                return "the lock was released or acquired by another client"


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


async def lead(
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
