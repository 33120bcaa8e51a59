"""Rate limiting of a server's reads and writes (``limits.request_limits``).

The server has one token bucket for reads and one for writes, which all clients share.
When the leader rejects a write, the error tells the client to try again later. For
other requests, the error also suggests a different server.

A blocking query counts as one request. Methods that the receiving server always handles
itself, such as ``Status.Ping``, are exempt. The limiter has no clock, so callers pass
in the current time.
"""

from __future__ import annotations

import logging

import msgspec

from pyconsul.types.errors import TooManyRequestsError, TryLaterError
from pyconsul_support.limits import Limit

log = logging.getLogger("server")
BURST_S = 10.0
"""The capacity of a token bucket, as a number of seconds at the configured rate."""
LOG_INTERVAL_S = 1.0

RETRY_ELSEWHERE_ERROR = (
    "rate limit exceeded, try again later or against a different server"
)
RETRY_LATER_ERROR = (
    "rate limit exceeded for operation that can only be performed by the leader, "
    "try again later"
)


class RequestLimits(msgspec.Struct, frozen=True):
    """The ``limits.request_limits`` settings.

    ``mode`` is ``disabled``, ``permissive`` (log only) or ``enforcing``. Rates are in
    requests per second; a negative rate means no limit.
    """

    mode: str = "disabled"
    read_rate: float = -1.0
    write_rate: float = -1.0


NO_LIMITS = RequestLimits()
RATE = Limit(-1, "requests")
"""Reads or writes per second that a server accepts (`limits.request_limits`); excess
calls are logged, and rejected in `enforcing` mode.
"""


class _Bucket:
    """A token bucket that starts full and refills at a constant rate."""

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._capacity = max(rate * BURST_S, 1.0)
        self._tokens = self._capacity
        self._refilled_at: float | None = None
        self.exceeded = 0
        self.logged_at = -LOG_INTERVAL_S

    def try_acquire(self, now: float) -> bool:
        """Consume a token and return whether one was available."""
        if self._refilled_at is not None:
            gained = (now - self._refilled_at) * self._rate
            self._tokens = min(self._capacity, self._tokens + gained)
        self._refilled_at = now
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True


class RequestLimiter:
    """Applies a server's rate limits to reads and writes.

    ``active`` is false if neither limit is in effect.
    """

    def __init__(self, limits: RequestLimits = NO_LIMITS) -> None:
        self.configure(limits)

    def configure(self, limits: RequestLimits) -> None:
        """Apply new rate limits, starting with full token buckets."""
        self._enforcing = limits.mode == "enforcing"
        on = limits.mode != "disabled"
        self._read = _Bucket(limits.read_rate) if on and limits.read_rate >= 0 else None
        self._write = (
            _Bucket(limits.write_rate) if on and limits.write_rate >= 0 else None
        )
        self.active = self._read is not None or self._write is not None

    @property
    def limits_reads(self) -> bool:
        """Whether a rate limit applies to reads.

        If it does, every read must be passed to ``check``.
        """
        return self._read is not None

    def check(self, method: str, now: float, *, writes: bool, leads: bool) -> None:
        """Count a request against the server's rate limit for reads or for writes.

        ``writes`` is true for a write request, and ``leads`` is true if this server is
        the Raft leader. If an enforced limit is exceeded, this method raises
        ``TryLaterError`` for a write on the leader, and ``TooManyRequestsError`` for
        any other request.
        """
        bucket = self._write if writes else self._read
        if bucket is None or bucket.try_acquire(now):
            return
        RATE.reached()
        self._log_excess(bucket, method, now, "write" if writes else "read")
        if not self._enforcing:
            return
        if writes and leads:
            raise TryLaterError(RETRY_LATER_ERROR)
        raise TooManyRequestsError(RETRY_ELSEWHERE_ERROR)

    def _log_excess(self, bucket: _Bucket, method: str, now: float, kind: str) -> None:
        """Log rate limit violations at most once a second, to limit the log volume."""
        bucket.exceeded += 1
        if now - bucket.logged_at < LOG_INTERVAL_S:
            return
        bucket.logged_at = now
        log.warning(
            "RPC exceeded allowed rate limit: rpc=%s limit_type=global/%s "
            "limit_enforced=%s requests=%d",
            method,
            kind,
            "true" if self._enforcing else "false",
            bucket.exceeded,
        )
        bucket.exceeded = 0
