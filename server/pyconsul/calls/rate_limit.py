"""Rate limiting of a server's reads and writes (``limits.request_limits``).

The server has two token buckets, shared by all clients. A write rejected by the leader
gets a different error from a request that another server could serve. A blocking query
counts once, and methods about this server itself (``Status.Ping``) are exempt. The
caller passes in the time.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from pyconsul.types.errors import TooManyRequestsError, TryLaterError
from pyconsul_client.limits import Limit

log = logging.getLogger("server")
BURST_S = 10.0
"""The bucket capacity, in seconds' worth of requests."""
LOG_INTERVAL_S = 1.0

RETRY_ELSEWHERE_ERROR = (
    "rate limit exceeded, try again later or against a different server"
)
RETRY_LATER_ERROR = (
    "rate limit exceeded for operation that can only be performed by the leader, "
    "try again later"
)


@dataclass(frozen=True, slots=True)
class RequestLimits:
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

    def take(self, now: float) -> bool:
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
    """Applies the read and write rate limits; ``active`` is false if none is set."""

    def __init__(self, limits: RequestLimits = NO_LIMITS) -> None:
        self.configure(limits)

    def configure(self, limits: RequestLimits) -> None:
        """Replace the limits and start with full buckets."""
        self._enforcing = limits.mode == "enforcing"
        on = limits.mode != "disabled"
        self._read = _Bucket(limits.read_rate) if on and limits.read_rate >= 0 else None
        self._write = (
            _Bucket(limits.write_rate) if on and limits.write_rate >= 0 else None
        )
        self.active = self._read is not None or self._write is not None

    @property
    def limits_reads(self) -> bool:
        """Whether reads are limited, in which case they must not bypass the limiter."""
        return self._read is not None

    def check(self, method: str, now: float, *, writes: bool, leads: bool) -> None:
        """Count a request against its rate limit.

        If an enforced limit is exceeded, raises ``TryLaterError`` for a write on the
        leader and ``TooManyRequestsError`` otherwise.
        """
        bucket = self._write if writes else self._read
        if bucket is None or bucket.take(now):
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
