"""Anti-entropy, which syncs the agent's local services and checks to the catalog.

Every change is pushed immediately. A full sync compares the whole local state with the
catalog. It runs every minute, plus a random delay that grows with the cluster size to
keep the server load steady. A failed full sync is retried with jittered backoff from 1
to 15 seconds, or soon after a server comes up. Re-registering an unchanged service also
schedules a full sync, because the caller might have found it missing from the catalog.
A server also runs a full sync whenever it learns of a leader.
"""

from __future__ import annotations

import asyncio
import logging
import math
from asyncio import Future
from collections.abc import Callable, Iterator
from functools import partial
from random import Random

from pyconsul.acl.denial_log import explain_hint
from pyconsul.acl.envoy_overrides import envoy_overrides
from pyconsul.agent.local.catalog_tags import read_catalog_tags
from pyconsul.agent.local.entries import CheckEntry, ServiceEntry, Step
from pyconsul.agent.local.identities import Identity
from pyconsul.agent.local.state import LocalState
from pyconsul.calls.forwarding import is_unreachable
from pyconsul.calls.watch import await_call
from pyconsul.lib.futures import succeed
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Timer, wait_for_event
from pyconsul.lib.timeslice import SlicedWork, await_sliced
from pyconsul.types.errors import (
    ConsulError,
    PermissionDeniedError,
    is_acl_not_found,
)
from pyconsul.types.messages import (
    Caller,
    NodeSpecificRequest,
    Reply,
    record_of,
)
from pyconsul.types.records import HealthCheck, NodeService, NodeServices
from pyconsul_client.backoff import Backoff

FULL_SYNC_S = 60.0
RETRY_S = 1.0
RETRY_MAX_S = 15.0
SERVER_UP_S = 3.0
STALLED_S = 1.0
"""The seconds without a reply after which a change counts as unsynced."""
RESYNC_MIN_S = 3.0
"""The minimum seconds between full syncs that re-registering a service can trigger."""
SCALE_FROM = 128
"""The cluster size above which the random delay between full syncs grows."""
MAX_STALENESS_NS = 2_000_000_000
MAX_CALLS = 64
"""The maximum number of concurrent sync calls to the servers."""

log = logging.getLogger("agent")


def size_factor(members: int) -> int:
    """Return the multiplier for random anti-entropy delays in a cluster of this size.

    The multiplier is 1 up to ``SCALE_FROM`` members and grows by 1 each time the
    cluster size doubles.
    """
    if members <= SCALE_FROM:
        return 1
    return math.ceil(math.log2(members) - math.log2(SCALE_FROM)) + 1


class AntiEntropy:
    """Keeps the catalog in sync with the local state while ``run`` is active."""

    def __init__(
        self,
        local: LocalState,
        caller: Caller,
        random: Random,
        clock: Callable[[], float],
        *,
        is_server: bool = False,
    ) -> None:
        self._is_server = is_server
        self._local = local
        self._caller = caller
        self._random = random
        self._clock = clock
        self._wakeup = asyncio.Event()
        self._full_wanted = False
        self._early_sync_at: float | None = None
        """The time of a full sync scheduled ahead of the periodic one, or ``None``."""
        self._compared_at = -math.inf
        self.members: Callable[[], int] = lambda: 1
        """Returns the number of members in the LAN pool."""
        self.on_synced: Callable[[bool], None] = lambda is_synced: None
        """Called with ``True`` when a full sync has reached the servers, and with
        ``False`` when a change does not reach them. Checks count only on a server.
        """
        self.on_read_failed: Callable[[ConsulError], None] = lambda error: None
        """Receives the error of a catalog read, which uses the agent token."""
        self._is_synced = self._is_running = self._has_left = False
        self._listed: set[str] | None = None
        """The IDs of this node's services in the catalog, unless ACLs hide some."""
        self._is_denied = False
        """Whether only ACLs keep this agent from being synced."""
        self._stall = Timer()
        self._pusher = Pusher(local, caller)
        self._paused = self._holds = 0
        self._backoff = Backoff(RETRY_S, RETRY_MAX_S)
        self._reads = Operation(
            "anti-entropy-read",
            "anti_entropy: failed to sync remote state",
            lifetime="owner",
            level=logging.ERROR,
            reveals="node service",
        )

    @property
    def is_writing(self) -> bool:
        """Whether a change is on its way to the catalog."""
        return self._pusher.has_calls

    def trigger(self) -> None:
        """Schedule a sync of the changed local services and checks to the catalog."""
        self._wakeup.set()
        self._watch_progress()

    def request_full_sync(self) -> None:
        """Request an immediate full sync of the local state to the catalog.

        This is needed, for example, when this server learns of a new leader.
        """
        self._full_wanted = True
        self._wakeup.set()

    def server_up(self) -> None:
        """Schedule a jittered full sync because a server has become available."""
        if self._early_sync_at is None:
            members = self.members()
            spread = SERVER_UP_S * min(1.0, members / SCALE_FROM) * size_factor(members)
            self._early_sync_at = self._clock() + self._random.random() * spread
            self._wakeup.set()

    def schedule_full_sync(self) -> None:
        """Schedule a full sync after an unchanged service was registered again.

        The API client might have repeated the registration because the service is
        missing from the catalog.
        """
        if self._early_sync_at is None:
            self._early_sync_at = max(self._clock(), self._compared_at + RESYNC_MIN_S)
            self._wakeup.set()

    def hold_unsynced(self) -> Callable[[], None]:
        """Count as unsynced until a full sync after the returned function's call."""

        def release() -> None:
            self._holds -= 1
            self.request_full_sync()

        self._holds += 1
        self._set_synced(False)
        return release

    def pause(self) -> None:
        """Suspend syncing to the catalog until ``resume`` is called.

        Use this around a batch of local changes. Calls can be nested.
        """
        self._paused += 1

    def resume(self) -> None:
        """Undo one ``pause`` call.

        Once every ``pause`` call is undone, pending changes are synced to the catalog.
        """
        self._paused -= 1
        if self._paused == 0:
            self.trigger()

    def leave(self) -> None:
        """Stop syncing permanently, because a sync would register the node again."""
        self._has_left = True
        self.on_synced = lambda is_synced: None
        self.pause()
        self._pusher.stop()

    async def run(self) -> None:
        """Sync the local state to the catalog until cancelled.

        A sync runs after each change and periodically.
        """
        self._is_running = True
        try:
            await self._run()
        finally:
            self._is_running = False
            self._stall.cancel()
            self._pusher.stop()

    async def _run(self) -> None:
        ok = await self._full()
        due = self._next_full(ok)
        while True:
            deferred = self._local.next_deferred()
            now = self._clock()
            until = due if deferred is None else min(due, deferred)
            if self._early_sync_at is not None:
                until = min(until, self._early_sync_at)
            await wait_for_event(self._wakeup, max(0.0, until - now))
            self._wakeup.clear()
            if self._paused:
                continue
            now = self._clock()
            self._local.release_deferred(now)
            if self._early_sync_at is not None and now >= self._early_sync_at:
                self._early_sync_at = None
                self._full_wanted = True
            if self._full_wanted or now >= due:
                is_early_retry = now < due and self._reads.failures > 0
                self._full_wanted = False
                ok = await self._full()
                # The early syncs of a starting cluster must not use up the backoff.
                if ok or not is_early_retry:
                    due = self._next_full(ok)
            else:
                ok = await self.push()
                if not (self._is_synced or self._is_denied):
                    due = min(due, now if ok else self._next_full(False))

    def _next_full(self, ok: bool) -> float:
        if ok:
            self._backoff.reset()
        base = FULL_SYNC_S if ok else self._backoff.next_delay()
        spread = base * size_factor(self.members())
        return self._clock() + base + self._random.random() * spread

    async def _full(self) -> bool:
        try:
            await self._compare()
        except ConsulError as error:
            self._reads.failed(error)
            self.on_read_failed(error)
            if not is_unreachable(error):
                self._listed = None
                await self._push_all()  # The services can have their own tokens.
            return False
        self._reads.succeeded()
        return await self._push_all()

    async def _push_all(self) -> bool:
        self._is_denied, was_held = False, self._holds > 0
        ok = await self.push()
        if was_held or self._holds:
            return ok
        if not self._is_synced and (ok or not self._pusher.was_unreachable):
            self._is_denied = self._has_outdated_services()
            self._set_synced(not self._is_denied)
        return ok

    def _has_outdated_services(self) -> bool:
        """Return whether the catalog might have a service that ACLs keep outdated."""
        denied, listed = self._local.denied_service_ids(), self._listed
        return bool(denied) and (listed is None or not listed.isdisjoint(denied))

    def _watch_progress(self) -> None:
        """Report a stalled sync from a timer, because calls hang in a partition."""
        if self._is_running and self._is_synced and not self._stall.is_pending:
            report = partial(self._report_stall, self._pusher.replies)
            self._stall.start(STALLED_S, report)

    def _report_stall(self, earlier_replies: int) -> None:
        # A client's checks do not count: in an outage, most would broadcast a tag.
        kinds = (ServiceEntry, CheckEntry) if self._is_server else ServiceEntry
        if any(isinstance(entry, kinds) for entry in self._local.unsynced()):
            if self._pusher.replies == earlier_replies:
                self._set_synced(False)
                self._wakeup.set()
            elif self._pusher.is_busy:
                self._watch_progress()

    def _set_synced(self, is_synced: bool) -> None:
        if is_synced != self._is_synced:
            self._is_synced = is_synced
            self.on_synced(is_synced)

    async def _compare(self) -> None:
        self._compared_at = self._clock()
        own = self._local.options
        args = NodeSpecificRequest(
            node=own.node,
            datacenter=own.datacenter,
            token=own.token_for(Identity.NODE, ""),
            # After a partition, a server's own state lacks the leader's deletions.
            allow_stale=not self._is_server,
            max_stale_duration=MAX_STALENESS_NS,
        )
        services = await await_call(self._caller, "Catalog.NodeServices", args)
        checks = await await_call(self._caller, "Health.NodeChecks", args)
        remote: NodeServices | None = record_of(services.value)
        listed: list[NodeService] = remote.services if remote else []
        is_complete = remote is not None and not services.filtered
        self._listed = {service.id for service in listed} if is_complete else None
        records: list[HealthCheck] = [record_of(row) for row in checks.value]
        await self._pusher.run_exclusive(
            self._local.comparing(remote.node if remote else None, listed, records)
        )

    async def push(self) -> bool:
        """Sync all changed services and checks to the catalog.

        Return whether all RPCs succeeded.
        """
        self._watch_progress()
        if not await read_catalog_tags(self._local, self._caller):
            self._pusher.was_unreachable = True
            return False
        if self._has_left:
            return False
        ok = await self._pusher.push()
        if ok:
            self._pusher.writes.succeeded()
        if self._is_denied and not self._has_outdated_services():
            self._is_denied = False
            self.request_full_sync()
        return ok


class Pusher:
    """Syncs changed local services and checks to the catalog with concurrent RPCs.

    RPCs for the same service or check run in order, and the node is registered before
    its services and checks. If the servers reject one service or check, the others are
    still synced. If no server is reachable, the remaining RPCs are abandoned.
    """

    def __init__(self, local: LocalState, caller: Caller) -> None:
        self._local = local
        self._caller = caller
        self.replies = 0
        """The number of calls that a server has handled."""
        self.was_unreachable = False
        """Whether the latest call failed because no server could handle it."""
        self.writes = Operation(
            "anti-entropy-sync",
            "anti_entropy: failed to sync changes",
            lifetime="owner",
            level=logging.ERROR,
            reveals="node service",
        )
        self._busy: set[str] = set()
        self._calls = 0
        self._replies: set[Future[Reply]] = set()
        self._steps: Iterator[Step] = iter(())
        self._skipped = False
        """Whether a sync call was postponed in the current pass over the pending calls.

        A call is postponed while another call for the same service or check is running.
        """
        self._moved = False
        """Whether any sync call has finished during the current pass over the pending
        calls.
        """
        self._failed_keys: set[str] = set()
        """The keys of the services and checks whose sync to the catalog failed.

        The keys come from ``Step.keys``. These services and checks are not retried
        until all pending ``push`` calls have finished.
        """
        self._waiting: dict[int, list[_Push]] = {}
        """The ``push`` calls that are waiting for a local service or check to be
        synced.

        The key is the ``id()`` of the service's or check's entry in the local state.
        """
        self._exclusive_queue: list[Future[None]] = []
        self._holder: Future[None] | None = None
        """Identifies the ``run_exclusive`` call that currently has exclusive access."""

    @property
    def has_calls(self) -> bool:
        """Whether calls are in flight."""
        return bool(self._calls)

    @property
    def is_busy(self) -> bool:
        """Whether calls are in flight, or the latest one reached no server."""
        return bool(self._calls) or self.was_unreachable

    async def push(self) -> bool:
        """Sync the currently changed services and checks to the catalog.

        Return whether all RPCs succeeded.
        """
        push = _Push(asyncio.get_running_loop().create_future())
        for entry in self._local.unsynced():
            push.left[id(entry)] = entry
            self._waiting.setdefault(id(entry), []).append(push)
        if not push.left:
            return True
        self._steps = self._local.steps()
        self._pump()
        await push.done
        return push.ok

    async def run_exclusive(self, work: SlicedWork[None]) -> None:
        """Run the computation ``work`` while no RPC is syncing to the catalog.

        The method waits for the sync RPCs in flight to finish. No new sync RPC starts
        until ``work`` has finished.
        """
        ready: Future[None] = asyncio.get_running_loop().create_future()
        self._exclusive_queue.append(ready)
        self._pump()
        try:
            await ready
            await await_sliced(work)
        finally:
            if self._holder is ready:
                self._holder = None
            elif ready in self._exclusive_queue:
                self._exclusive_queue.remove(ready)
            self._settle_gone()
            self._failed_keys.clear()
            self._steps = self._local.steps()
            self._pump()

    def _pump(self) -> None:
        """Start the pending RPCs that sync local services and checks to the catalog.

        At most ``MAX_CALLS`` RPCs run concurrently. A waiting ``run_exclusive`` call
        has priority: no new RPC starts, and the call is resumed when the running RPCs
        have finished.
        """
        if self._holder is not None or (self._exclusive_queue and self._calls):
            return
        while self._exclusive_queue:
            ready = self._exclusive_queue.pop(0)
            if not ready.done():
                self._holder = ready
                ready.set_result(None)
                return
        while self._calls < MAX_CALLS and "node" not in self._busy:
            step = next(self._steps, None)
            if step is None:
                if self._skipped and (self._moved or not self._calls):
                    # The skipped steps might be able to run now.
                    self._skipped = self._moved = False
                    self._steps = self._local.steps()
                    continue
                break
            keys = step.keys()
            if keys & self._failed_keys:
                self._settle(step, ok=False)
            elif keys & self._busy:
                self._skipped = True
            else:
                self._start(step, keys)
        if not self._calls and self._waiting:
            self._settle_gone()
            if self._waiting:
                self._give_up()
        if not self._waiting:
            self._failed_keys.clear()

    def _start(self, step: Step, keys: set[str]) -> None:
        try:
            reply = self._caller.call(step.method, step.args)
        except ConsulError as error:
            self._calls += 1
            self._ended(step, keys, error)
            return
        self._calls += 1
        self._busy |= keys
        if isinstance(reply, Reply):
            self._ended(step, keys, None)
        else:
            self._replies.add(reply)
            reply.add_done_callback(partial(self._on_reply, step, keys))

    def stop(self) -> None:
        """Cancel the sync calls in flight.

        All pending ``push`` calls return ``False``.
        """
        self._give_up()
        for reply in list(self._replies):
            reply.cancel()

    def _on_reply(self, step: Step, keys: set[str], reply: Future[Reply]) -> None:
        self._replies.discard(reply)
        if reply.cancelled():
            self._calls -= 1
            self._busy -= keys
            self._settle(step, ok=False)
            return
        self._ended(step, keys, reply.exception())
        self._pump()

    def _ended(self, step: Step, keys: set[str], error: BaseException | None) -> None:
        self._calls -= 1
        self._busy -= keys
        self._moved = True
        self.was_unreachable = error is not None and is_unreachable(error)
        self.replies += not self.was_unreachable
        ok = True
        if error is None:
            self._local.done(step)
            word = "Deregistered" if step.method == "Catalog.Deregister" else "Synced"
            log.info("%s %s", word, step.what)
        elif _might_lack_service(error) and self._local.retry_with_service(step):
            log.debug("Retrying with the service: %s", step.what)
        elif isinstance(error, PermissionDeniedError):
            if self._local.blocked(step):
                self._log_blocked(step, error)
        elif step.method == "Catalog.Deregister" and "Unknown" in str(error):
            self._local.done(step)
        else:
            self.writes.failed(error)
            ok = False
            if step.node or self.was_unreachable:
                # The remaining calls would fail in the same way.
                self._give_up()
                return
            self._failed_keys |= keys
        self._settle(step, ok=ok)

    def _log_blocked(self, step: Step, error: PermissionDeniedError) -> None:
        word = "Der" if step.method == "Catalog.Deregister" else "R"
        reason = "(its token was deleted, has expired or does not exist yet)"
        if not is_acl_not_found(error):
            right = step.permission(self._local.options.node)
            reason = f"missing={right}; {explain_hint(right)}"
            if step.service_seen and envoy_overrides(step.service_seen.proxy):
                reason += "; new envoy_*_json overrides also need mesh:write"
        log.warning("%segistration blocked by ACLs: %s %s", word, step.what, reason)

    def _give_up(self) -> None:
        self._steps = iter(())
        self._skipped = False
        for pushes in list(self._waiting.values()):
            for push in pushes:
                push.end(ok=False)
        self._waiting.clear()

    def _settle(self, step: Step, *, ok: bool) -> None:
        """Report the result of the catalog sync RPC ``step`` to the waiting ``push``
        calls.

        ``ok`` is true if the RPC succeeded. If a service or check changed during a
        successful RPC, it is synced again, and its result is reported only after that.
        """
        for entry in step.entries():
            if ok and self._local.needs_sync(entry):
                # The entry changed during the call and needs another step.
                self._steps = self._local.steps()
                continue
            self._release(id(entry), ok=ok)

    def _settle_gone(self) -> None:
        """Stop waiting for services and checks that no longer need a catalog sync.

        Such a service or check is already in sync or has been removed. Each ``push``
        call that waits for it treats it as successfully synced.
        """
        for push in {push for pushes in self._waiting.values() for push in pushes}:
            for key, entry in list(push.left.items()):
                if not self._local.needs_sync(entry):
                    self._release(key, ok=True)

    def _release(self, key: int, *, ok: bool) -> None:
        for push in self._waiting.pop(key, ()):
            push.attempted(key, ok=ok)


def _might_lack_service(error: BaseException) -> bool:
    """Return whether servers give this error for a check of an unknown service."""
    texts = ("Missing service registration", "Unknown service")
    is_denied = isinstance(error, PermissionDeniedError)
    return is_denied or any(text in str(error) for text in texts)


class _Push:
    """Tracks the services and checks that one ``Pusher.push`` call is waiting to sync.

    The dict ``left`` holds their local state records, keyed by Python ``id()``. Holding
    the records keeps them alive, so that Python cannot reuse their IDs.
    """

    __slots__ = ("done", "left", "ok")

    def __init__(self, done: Future[None]) -> None:
        self.done = done
        self.left: dict[int, ServiceEntry | CheckEntry | None] = {}
        self.ok = True

    def attempted(self, key: int, *, ok: bool) -> None:
        """Record whether one service or check was synced to the catalog.

        ``key`` is the ``id()`` of its entry in the local state.
        """
        self.left.pop(key, None)
        self.ok = self.ok and ok
        if not self.left:
            self.end(ok=self.ok)

    def end(self, *, ok: bool) -> None:
        """Finish waiting for the catalog sync, and make ``Pusher.push`` return ``ok``.

        ``ok`` is true if all the sync RPCs succeeded.
        """
        self.ok = ok
        succeed(self.done, None)
