"""Early retries, which end a long backoff soon after an outage (sans-IO).

Of the queries that wait for the same outage, one is retried early about every second.
When it succeeds, the others follow. The additional load of an outage therefore does not
depend on the number of queries.

An early retry that fails is neither counted nor reported, and does not move the regular
retries. A limit on attempts is therefore reached at the same time as without it.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator

from .backoff import Backoff
from .errors import ApiError, ProtocolError, TransportError

PROBE_S = 1.5
"""The maximum seconds between early retries in an outage; the minimum is half of it."""
SPREAD_S = 1.5
"""The seconds after an outage over which the waiting queries are retried."""
# Observed: both Consul and pyconsul report an outage only in the text of status 500.
_UNREACHABLE = (
    "leader|No path to datacenter|No known Consul servers|no server|Not ready"
    "|getting client|Unavailable|EOF|timeout|deadline|connection"
)


def is_outage(error: BaseException) -> bool:
    """Return whether an error means that the agent or its servers are unreachable."""
    if not isinstance(error, ApiError):
        return isinstance(error, TransportError) and not isinstance(
            error, ProtocolError
        )
    if error.retry_after is not None or "rate limit" in error.text:
        return False
    if error.status == 500:
        return re.search(_UNREACHABLE, error.text) is not None
    return error.status in (502, 503, 504)


def allows_early_retries(base: float, cap: float) -> bool:
    """Return ``False`` if the user has configured a longer backoff than the default."""
    return base <= 0.25 and cap <= 60.0


class Outage:
    """The state that the retries of all queries to one datacenter share."""

    def __init__(self) -> None:
        self.next_probe_at = -math.inf
        self.ended_at = -math.inf
        """When a query last succeeded after a failure."""


class RetryTimer:
    """Times the retries of one query. Without an ``outage``, none is early."""

    def __init__(
        self,
        outage: Outage | None,
        clock: Callable[[], float],
        jitter: Callable[[], float],
    ) -> None:
        self._outage = outage
        self._clock = clock
        self._jitter = jitter
        self._due_at = 0.0
        self._retried_at: float | None = None
        self._is_outage = False

    def failed(self, *, is_outage: bool) -> bool:
        """Record a failure, and return whether it counts and requires ``schedule``."""
        self._is_outage = is_outage
        is_early = self._retried_at is not None and self._retried_at < self._due_at
        return not (is_early and is_outage)

    def schedule(self, delay: float) -> None:
        """Set the backoff until the next regular retry."""
        if self._is_outage and self._outage and self._retried_at is not None:
            # A slow early retry might have delayed the regular one.
            delay -= self._retried_at - self._due_at
        self._due_at = self._clock() + delay

    def pauses(self) -> Iterator[float]:
        """Yield the seconds to sleep, until it is time for the next retry."""
        now = self._clock()
        retry_at = max(self._due_at, now)
        since = now if self._retried_at is None else self._retried_at
        outage = self._outage if self._is_outage else None
        while outage is not None:
            check_at = now + self._jittered(SPREAD_S)
            if check_at >= retry_at:
                break
            if outage.next_probe_at <= check_at:
                is_pending = outage.next_probe_at > now
                retry_at = outage.next_probe_at if is_pending else check_at
                outage.next_probe_at = retry_at + self._jittered(PROBE_S)
                break
            yield check_at - now
            now = max(check_at, self._clock())
            if outage.ended_at > since:
                retry_at = check_at
        self._retried_at = retry_at
        yield max(retry_at - now, 0.0)

    def succeeded(self) -> None:
        """Record a success, which ends the outage for the other queries."""
        if self._is_outage and self._outage:
            self._outage.ended_at = self._clock()
        self._is_outage, self._retried_at = False, None

    def _jittered(self, seconds: float) -> float:
        return seconds * (1 + self._jitter()) / 2


class Retries:
    """The backoff and the early retries of a loop that makes one request at a time."""

    def __init__(self, backoff: Backoff, timer: RetryTimer) -> None:
        self._backoff = backoff
        self._timer = timer

    @property
    def exhausted(self) -> bool:
        """Whether the retry limit is used up, so that the caller must give up."""
        return self._backoff.exhausted

    def failed(self, error: BaseException) -> float | None:
        """Return the new backoff in seconds, or ``None`` after an early retry."""
        if not self._timer.failed(is_outage=is_outage(error)):
            return None
        self._timer.schedule(delay := self._backoff.next_delay())
        return delay

    def pause(self) -> float:
        """Return the seconds until the next retry, which might be early."""
        return sum(self._timer.pauses())  # No other query can shorten them.

    def reset(self) -> None:
        """Record a success."""
        self._backoff.reset()
        self._timer.succeeded()
