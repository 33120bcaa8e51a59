"""Forward RPC calls to a server and retry them until the RPC hold timeout ends.

The same rules apply when a follower forwards to the leader and when a client agent
forwards to a server. A call that no server accepted is retried until the hold timeout
ends. The retry is immediate if a new server becomes available, so a leader election
only delays the call.

A write whose connection broke after it was sent is never retried, because it may have
been applied. Reads are retried, including reads that are still blocked on a former
leader, and reads whose connection broke behind a relaying server.

A blocking query can outlive many outages, so each outage has its own hold timeout. An
outage ends when a server learns of a new leader, or a client agent receives a reply.

A server that takes over a blocking query might have another history, because the
cluster was restored or rebuilt. The query's index could then be far in the future. With
``ForwardedCalls.verifies_index``, a failed query is first sent without blocking.
"""

from __future__ import annotations

import asyncio
from asyncio import Future, TimerHandle
from collections.abc import Callable, Iterable
from functools import cached_property
from random import Random
from typing import Any, Protocol

import msgspec

from pyconsul.calls.blocking import DEFAULT_QUERY_TIME_S, MAX_QUERY_TIME_S
from pyconsul.calls.methods import (
    IDEMPOTENT_WRITES,
)
from pyconsul.lib.futures import EagerFuture, fail, when_done
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import (
    RELAY_PREFIX,
    ConsulError,
    NoLeaderError,
    NoServersError,
    is_no_leader,
)
from pyconsul.types.messages import Reply
from pyconsul_support.timeouts import IdleTimeout

RPC_HOLD_TIMEOUT_S = 7.0
"""The hold timeout: seconds that a request waits for a leader before it fails."""

RPC_TIMEOUT_S = IdleTimeout(60.0)
"""Seconds that a non-blocking call waits for its reply, or for more of it."""

HOLD_FRACTION = 16
"""The RPC hold timeout divided by this number is the longest delay between retries."""

GRACE_S = 1.0
"""Seconds to keep waiting for a write's reply from a server that was abandoned.

A server is abandoned when it leaves the cluster or loses leadership. After a leadership
transfer, the former leader is known to work, so the hold timeout applies instead.
"""

LEADERSHIP_LOST = "leadership lost while committing log"
"""The error text for a write whose outcome the server does not know."""

_CONNECTION_ERRORS = ("EOF", "keepalive timeout", "i/o deadline reached")
_NO_CLIENT = "rpc error getting client"
_BROKEN_ERRORS = ("EOF", "stream closed", "connection reset by peer", "broken pipe")
"""The ends of the error texts for a connection that the peer has closed."""
_SHUTDOWN_ERRORS = (
    "connection is shut down",
    "session shutdown",
    "rpc error: shutdown",
    "raft is already shutdown",
    "raft is shutting down",
)
"""The ends of the error texts from a server that is closing its connections or Raft."""
_NOT_APPLIED_ERRORS = (
    "No cluster leader",
    "Not ready to serve consistent reads",
    "please resubmit call for rechunking",
)
"""Error texts that mean the server did not apply the request."""


class _AbortedError(ConsulError):
    """An attempt to forward an RPC call was aborted.

    The server might have received the request nevertheless.
    """

    sent = True


class Target(Protocol):
    """Selects the server for each attempt of a forwarded call and sends the call."""

    def send(self, call: ForwardedCall) -> Reply | Future[Reply] | None:
        """Choose a server, store it in ``call.address`` and send the call to it once.

        Returns the reply or a future of it, or ``None`` if no server is available.
        """
        ...

    def lost(self, call: ForwardedCall) -> bool:
        """Mark the server at ``call.address`` as unreachable.

        Return whether another server is known to which the RPC call can be sent.
        """
        ...


class RpcTimeouts(msgspec.Struct):
    """Timeouts for RPC calls to other agents, in seconds.

    Each field holds the value of an agent setting:

    - ``default_wait_s``: ``default_query_time``.
    - ``max_wait_s``: ``max_query_time``.
    - ``reply_s``: ``limits.rpc_client_timeout``, which a config reload can change.
    """

    default_wait_s: float = DEFAULT_QUERY_TIME_S
    max_wait_s: float = MAX_QUERY_TIME_S
    reply_s: float = RPC_TIMEOUT_S

    def wait_s(self, max_query_time: int) -> float:
        """Return a blocking query's wait time in seconds, without jitter.

        ``max_query_time`` is the requested wait in nanoseconds. The configured default
        and maximum apply.
        """
        wait = max_query_time / SECOND
        return min(wait, self.max_wait_s) if wait > 0 else self.default_wait_s

    def timeout_s(self, args: Any, hold_s: float) -> float:
        """Return the number of seconds after which an RPC call with ``args`` times out.

        A non-blocking call times out after ``reply_s``. A blocking query gets its wait
        time, plus the maximum jitter, plus the RPC hold timeout ``hold_s``.
        """
        if not getattr(args, "min_query_index", 0):
            return self.reply_s
        wait = self.wait_s(args.max_query_time)
        return IdleTimeout(wait + wait / HOLD_FRACTION + hold_s)


class ForwardedCall(EagerFuture):
    """A future for the reply to one forwarded RPC call, which also tracks retries.

    If the call succeeds, the future's callbacks run as soon as the reply arrives, in
    the same event loop iteration. A timer or an additional iteration is needed only
    after a failed attempt.
    """

    __slots__ = (
        "_attempt",
        "_error",
        "_hold_until",
        "_is_verifying",
        "_lost_address",
        "_min_index",
        "_owner",
        "_sent_at",
        "_timer",
        "_wait_deadline",
        "address",
        "args",
        "method",
        "retryable",
        "tries",
    )

    def __init__(
        self, owner: ForwardedCalls, method: str, args: Any, repeats: bool
    ) -> None:
        loop = owner.loop
        EagerFuture.__init__(self, loop)
        now = loop.time()
        self._owner = owner
        self.method = method
        self.args = args
        self.retryable = repeats
        self.address = ""
        self.tries = 0
        self._attempt: Future[Reply] | None = None
        self._timer: TimerHandle | None = None
        self._error: BaseException | None = None
        self._sent_at = now
        self._wait_deadline = 0.0
        self._hold_until = now + owner.hold_s
        self._lost_address = ""
        """The server that a blocking query has lost, until its index is verified."""
        self._is_verifying = False
        """Whether a blocking query must get a reply before it blocks again."""
        self._min_index: int = getattr(args, "min_query_index", 0)
        if self._min_index:
            # A blocking query's hold timeout starts at its first failure.
            wait = owner.timeouts.wait_s(args.max_query_time)
            self._wait_deadline = now + wait + wait / HOLD_FRACTION
            self._hold_until = 0.0

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the forwarded RPC call and any in-flight request or pending retry."""
        if not super().cancel(msg):
            return False
        self._release()
        return True

    def send_attempt(self) -> None:
        """Send the call to a server once, unless the call has already completed."""
        if self.done():
            return
        if self.tries:
            self._reduce_wait()
        try:
            reply = self._owner.target.send(self)
        except Exception as error:
            self._failed(error)
            return
        if reply is None:
            self._park(NoLeaderError())
        elif isinstance(reply, Reply):
            self.set_result(reply)
        else:
            self.wait_for(reply)

    def wait_for(self, attempt: Future[Reply]) -> None:
        """Handle the reply or error of a sent RPC request when it arrives.

        ``attempt`` is the future of one attempt to send this call to a server.
        """
        self._attempt = attempt
        self._owner.in_flight[self] = None
        when_done(attempt, self._on_attempt)

    def abandon(self, error: ConsulError, grace_s: float = GRACE_S) -> None:
        """Stop waiting for the server that the call was sent to.

        A call that is safe to retry is sent again. Any other call waits ``grace_s`` for
        a reply that might be in transit, and then fails with ``error``.
        """
        if not self.retryable:
            self.get_loop().call_later(grace_s, self._expire, self._attempt, error)
            return
        attempt, self._attempt = self._attempt, None
        self._owner.in_flight.pop(self, None)
        if attempt is not None:
            attempt.cancel()
        self._verify_next(self.address)
        self.tries += 1
        self.send_attempt()

    def stop_blocking(self) -> None:
        """Make the next attempt of a blocking query return the current result."""
        if self._wait_deadline:
            self._wait_deadline = self._now()

    def renew_hold(self) -> None:
        """Let a blocking query's next failure start a new hold timeout."""
        if self._wait_deadline:
            self._hold_until, self._error = 0.0, None
            self.tries = min(self.tries, 1)

    def _verify_next(self, lost_address: str) -> None:
        if self._wait_deadline and self._owner.verifies_index:
            self._is_verifying, self._lost_address = True, lost_address

    def _expire(self, attempt: Future[Reply] | None, error: ConsulError) -> None:
        if self._attempt is attempt:
            self.fail(error)

    def fail(self, error: BaseException) -> None:
        """Complete a forwarded RPC call with ``error``.

        If the connection failed or the call was for another datacenter, the error
        message gets the prefix that Consul uses in that case, such as ``rpc error
        making call:``.
        """
        error = _client_error(error)
        target_dc: str = getattr(self.args, "datacenter", "")
        if target_dc not in ("", self._owner.datacenter):
            error = _relayed(error)
        fail(self, error)
        self._release()

    def wake(self) -> None:
        """End the delay between attempts and retry the call.

        The call fails instead if its hold timeout has passed.
        """
        self._owner.parked.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._error is not None and self._now() >= self._hold_until:
            self.fail(self._error)
        else:
            self._sent_at = self._now()
            self.send_attempt()

    def _now(self) -> float:
        return self.get_loop().time()

    def _reduce_wait(self) -> None:
        """Shorten a blocking query's wait time before the query is retried.

        The retry waits only until the original deadline. If that deadline has passed,
        the retry does not block. Neither does a retry that verifies the index.
        """
        if not self._wait_deadline:
            return
        left = self._wait_deadline - self._now()
        self.args = msgspec.structs.replace(
            self.args,
            min_query_index=self._min_index
            if left > 0 and not self._is_verifying
            else 0,
            max_query_time=max(int(left * SECOND), 1),
        )
        if left <= 0:
            self._wait_deadline = 0.0

    def _on_attempt(self, done: Future[Reply]) -> None:
        if done is not self._attempt:
            if not done.cancelled():
                done.exception()
            return
        self._attempt = None
        self._owner.in_flight.pop(self, None)
        if done.cancelled():
            self._failed(_AbortedError("EOF"))
        elif (error := done.exception()) is not None:
            self._failed(error)
        else:
            self._on_reply(done.result())

    def _on_reply(self, reply: Reply) -> None:
        if not reply.known_leader and getattr(self.args, "allow_stale", False):
            self._owner.on_no_leader()
        if self._is_verifying and self._can_wait_again(reply):
            self._is_verifying, self._lost_address = False, ""
            self.renew_hold()
            self._sent_at = self._now()
            self.send_attempt()
        else:
            self.set_result(reply)

    def _can_wait_again(self, reply: Reply) -> bool:
        """Return whether a failed blocking query can wait again after ``reply``.

        If it has lost its server, an equal index is trusted only if another server has
        taken over. The same server might have been restarted with other data.
        """
        if not self._wait_deadline or self.address == self._lost_address:
            return False
        if self._lost_address:
            return reply.index == self._min_index
        return reply.index <= self._min_index

    def _failed(self, error: BaseException) -> None:
        if is_no_leader(error):
            self._owner.on_no_leader()
        # Connection errors record whether the request may have been received.
        sent: bool | None = getattr(error, "sent", None)
        if not self._can_retry(error, sent):
            self.fail(error)
            return
        now = self._now()
        hold_s = self._owner.hold_s
        broke_late = sent is not None and now - self._sent_at > hold_s
        if not self._hold_until or (self._wait_deadline and broke_late):
            self._hold_until = now + hold_s
        self.tries += 1
        if not self._lost_address:
            self._verify_next("" if sent is None else self.address)
        if sent is not None and self._owner.target.lost(self):
            self.get_loop().call_soon(self.send_attempt)
        elif now >= self._hold_until:
            self.fail(error)
        else:
            self._park(error)

    def _can_retry(self, error: BaseException, sent: bool | None) -> bool:
        if sent is not None:
            return self.retryable or not sent
        if isinstance(error, NoLeaderError):
            return True
        if not isinstance(error, ConsulError):
            return False
        text = str(error)
        if any(known in text for known in _NOT_APPLIED_ERRORS):
            return True
        return self.retryable and (LEADERSHIP_LOST in text or self._is_gone(text))

    def _is_gone(self, text: str) -> bool:
        """Return whether a relayed error means that a server has gone away."""
        if text.endswith(_SHUTDOWN_ERRORS):
            return True
        if _NO_CLIENT in text:
            # An unreachable datacenter must fail quickly, so that callers fail over.
            return any(f"{address}:" in text for address in self._owner.local_servers())
        is_relayed = text in _BROKEN_ERRORS or RELAY_PREFIX in text
        return is_relayed and text.endswith(_BROKEN_ERRORS)

    def _park(self, error: BaseException) -> None:
        """Schedule the next attempt to send the call after a random delay.

        The delay ends early if a new server becomes available.
        """
        now = self._now()
        owner = self._owner
        if not self._hold_until:
            self._hold_until = now + owner.hold_s
        self._error = error
        self.tries += 1
        pause = owner.random.random() * owner.hold_s / HOLD_FRACTION
        until = min(now + pause, self._hold_until)
        self._timer = self.get_loop().call_at(until, self.wake)
        owner.parked[self] = None

    def _release(self) -> None:
        """Cancel a failed or cancelled call's retry timer and in-flight request."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._owner.parked.pop(self, None)
        attempt, self._attempt = self._attempt, None
        if attempt is not None:
            self._owner.in_flight.pop(self, None)
            attempt.cancel()


class ForwardedCalls:
    """Tracks and retries all calls that this agent forwards to other processes."""

    def __init__(
        self,
        target: Target,
        random: Random,
        hold_s: float = RPC_HOLD_TIMEOUT_S,
        times: RpcTimeouts | None = None,
        datacenter: str = "",
        *,
        verifies_index: bool = False,
    ) -> None:
        self.verifies_index = verifies_index
        """Whether a failed blocking query is first retried without blocking."""
        self.local_servers: Callable[[], Iterable[str]] = tuple
        """Returns the RPC addresses of the local datacenter's servers."""
        self.on_no_leader: Callable[[], None] = lambda: None
        """Called when a server reports that it does not keep up with a leader."""
        self.datacenter = datacenter
        """The name of the local datacenter.

        Errors of calls to other datacenters get the prefix ``rpc error making call:``.
        """
        self.target = target
        self.timeouts = times or RpcTimeouts()
        self.random = random
        self.hold_s = hold_s
        self.parked: dict[ForwardedCall, None] = {}
        """Calls that are waiting for their next attempt."""
        self.in_flight: dict[ForwardedCall, None] = {}
        """Calls that were sent and are waiting for a reply."""

    @cached_property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop on which the calls run."""
        return asyncio.get_running_loop()

    def start(
        self,
        method: str,
        args: Any,
        *,
        repeats: bool = False,
        first: Future[Reply] | None = None,
    ) -> Future[Reply]:
        """Forward an RPC call to a server and return the future of its reply.

        ``repeats`` is true if the call is safe to retry. ``first`` is the future of an
        attempt that the caller has already sent, or ``None`` if this method must send
        the call.
        """
        call = ForwardedCall(self, method, args, repeats or method in IDEMPOTENT_WRITES)
        if first is None:
            call.send_attempt()
        else:
            call.wait_for(first)
        return call

    def wake(self) -> None:
        """Retry all delayed calls immediately, because a server became available."""
        parked, self.parked = list(self.parked), {}
        for call in parked:
            call.wake()

    def writes(self) -> list[ForwardedCall]:
        """Return the unfinished calls that their callers cannot safely retry."""
        return [call for call in (*self.parked, *self.in_flight) if not call.retryable]

    def abandon_server(self, address: str) -> None:
        """Abandon the calls in flight to ``address``, because that server has left."""
        for call in [sent for sent in self.in_flight if sent.address == address]:
            call.abandon(_AbortedError("EOF"))

    def retry_elsewhere(self, address: str) -> None:
        """Resend the retryable calls in flight to ``address`` to other servers."""
        for call in [sent for sent in self.in_flight if sent.address == address]:
            if call.retryable:
                call.abandon(_AbortedError("EOF"))

    def follow(self, address: str, was_transferred: bool) -> None:
        """Move the calls to the new leader at ``address``.

        After a transfer, the former leader passes on the writes that it has received.
        """
        for call in (*self.parked, *self.in_flight):
            call.renew_hold()
        grace_s = max(self.hold_s, GRACE_S) if was_transferred else GRACE_S
        for call in [sent for sent in self.in_flight if sent.address != address]:
            call.abandon(ConsulError(LEADERSHIP_LOST), grace_s)
        self.wake()

    def stop(self) -> None:
        """Fail all forwarded RPC calls that are in flight or waiting for a retry.

        Most calls fail with a "no leader" error, which tells the caller to retry. An
        in-flight write fails with ``EOF`` instead, because it might already have been
        applied.
        """
        for call in list(self.parked):
            call.fail(NoLeaderError())
        for call in list(self.in_flight):
            call.fail(NoLeaderError() if call.retryable else _AbortedError("EOF"))


def _relayed(error: BaseException) -> BaseException:
    """Return another datacenter's error with the prefix ``rpc error making call: ``."""
    if not isinstance(error, ConsulError) or getattr(error, "sent", None) is not None:
        return error
    # Some error constructors take no message.
    relayed = error.__class__.__new__(error.__class__)
    relayed.args = (RELAY_PREFIX * (error.relays + 1) + str(error),)
    return relayed


def is_unreachable(error: BaseException) -> bool:
    """Return whether a call failed because no server could handle it.

    An error that another agent has relayed keeps only its text.
    """
    text = str(error)
    return (
        isinstance(error, NoLeaderError | NoServersError)
        or hasattr(error, "sent")
        or text.endswith(_CONNECTION_ERRORS)
        or any(
            part in text for part in (_NO_CLIENT, LEADERSHIP_LOST, *_NOT_APPLIED_ERRORS)
        )
    )


def _client_error(error: BaseException) -> BaseException:
    """Return the error as clients see it, with a prefix for connection failures."""
    sent: bool | None = getattr(error, "sent", None)
    text = str(error)
    if text.startswith("rpc error"):
        return error
    if sent or text in _CONNECTION_ERRORS:
        # The connection broke here or on a relaying server.
        return ConsulError(RELAY_PREFIX + text)
    if sent is None:
        return error
    return ConsulError(f"{_NO_CLIENT}: failed to get conn: {text}")
