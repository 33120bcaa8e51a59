"""One memory budget for the requests that an agent is receiving or still holds.

Each connection has an ``Account``. It reports the decoded size of each request that is
unfinished or large with ``hold``, and calls ``release`` when the request is done. Small
requests that arrive in one piece are never reported, so they cost nothing here. Raft
has no accounts, and each gossip pool has a separate budget, so both continue when this
one is used up.

This module is sans-IO; ``input_accounts.py`` connects it to event loops. The xDS thread
shares the budget with the agent's event loop, so a lock guards all counts.
"""

# The budget and its accounts are one data structure under one lock.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from enum import Enum
from threading import Lock

from pyconsul_support.limits import Limit

INPUT_BYTES_MAX = Limit(256 << 20, "input_bytes")
"""Memory of the unfinished and large requests on all HTTP, gRPC and RPC connections;
the connections that hold the most are closed, anonymous ones first.

The limit has room for the largest RPC message.
"""
ANONYMOUS_BYTES_MAX = Limit(32 << 20, "input_anonymous_bytes")
"""The part of `input_bytes` for connections that have presented no valid token or
certificate; the anonymous connections that hold the most are closed.

Anonymous connections must not displace the others.
"""
ANONYMOUS_SECONDS = Limit(60, "input_anonymous_seconds")
"""Seconds in which an anonymous client must finish sending a request; the connection is
closed.

A client could otherwise hold memory indefinitely.
"""
AUTHENTICATED_SECONDS = Limit(600, "input_seconds")
"""Seconds in which an authenticated client must finish sending a request or send the
next part of a snapshot; the connection is closed.

The limit allows for slow links.
"""
SMALL_REQUEST_BYTES = 4096
"""The size up to which a complete request is not counted."""
_REFILL = 7 / 8
"""The fraction of a limit that stays in use after refusals, which makes them rare."""


class Refusal(Enum):
    """The reason for closing a connection. The value is the text for the client."""

    MEMORY = "the agent holds too much unfinished input (limit input_bytes)"
    ANONYMOUS_MEMORY = (
        "the agent holds too much input without a valid token "
        "(limit input_anonymous_bytes)"
    )
    DEADLINE = (
        "the request was not sent in time "
        "(limits input_seconds and input_anonymous_seconds)"
    )


class InputBudget:
    """Limits the memory that all accounts hold, and how long requests can take."""

    def __init__(
        self,
        max_bytes: int = INPUT_BYTES_MAX,
        max_anonymous_bytes: int = ANONYMOUS_BYTES_MAX,
    ) -> None:
        self.max_bytes = max_bytes
        self.max_anonymous_bytes = max_anonymous_bytes
        self.size = 0
        self.anonymous_size = 0
        self.on_active: Callable[[], object] = lambda: None
        """Called, from any thread, when ``expire`` needs to be called periodically."""
        self._accounts: dict[Account, None] = {}  # Only those that hold something.
        self._is_active = False
        self._lock = Lock()

    def expire(self, now: float) -> bool:
        """Refuse the accounts with overdue requests; return whether to call again.

        A request's time starts at the first call that sees it, so that accounts need no
        clock. ``now`` is monotonic time in seconds.
        """
        with self._lock:
            overdue = [
                account for account in self._accounts if account._is_overdue(now)
            ]
            for account in overdue:
                self._close(account)
            is_active = self._is_active = bool(self._accounts)
        for account in overdue:
            account._time_limit.reached()
            account._on_refused(Refusal.DEADLINE)
        return is_active

    def _add(self, account: Account, change: int) -> None:
        account.size += change
        self.size += change
        if not account.is_authenticated:
            self.anonymous_size += change

    def _close(self, account: Account) -> None:
        self._add(account, -account.size)
        account.is_closed = True
        account._sizes.clear()
        account._unfinished.clear()
        self._accounts.pop(account, None)

    def _close_largest(self) -> list[tuple[Account, Refusal]]:
        """Close accounts until both limits have room again, and return them."""
        is_full = self.size > self.max_bytes
        limit = self.max_bytes if is_full else self.max_anonymous_bytes
        refusal = Refusal.MEMORY if is_full else Refusal.ANONYMOUS_MEMORY
        target = self.max_bytes * _REFILL if is_full else math.inf
        anonymous_target = self.max_anonymous_bytes * _REFILL
        closed: list[tuple[Account, Refusal]] = []
        for account in sorted(self._accounts, key=_refusal_order):
            if self.size <= target and self.anonymous_size <= anonymous_target:
                break
            if account.is_authenticated and self.size <= self.max_bytes:
                break
            self._close(account)
            if isinstance(limit, Limit):
                limit.reached()
            closed.append((account, refusal))
        return closed


def _refusal_order(account: Account) -> tuple[bool, int]:
    return account.is_authenticated, -account.size


class Account:
    """The input that one connection holds, by request.

    ``on_refused`` must close the connection and free its input. It is called at most
    once, possibly from within ``hold`` of this or another account. A closed account
    ignores all calls.
    """

    __slots__ = (
        "_budget",
        "_on_refused",
        "_sizes",
        "_unfinished",
        "is_authenticated",
        "is_closed",
        "size",
    )

    def __init__(
        self, budget: InputBudget, on_refused: Callable[[Refusal], object]
    ) -> None:
        self.size = 0
        self.is_authenticated = False
        self.is_closed = False
        self._budget = budget
        self._on_refused: Callable[[Refusal], object] = on_refused
        self._sizes: dict[Hashable, int] = {}
        self._unfinished: dict[Hashable, float | None] = {}  # Start times, if known.

    def authenticate(self) -> None:
        """Record that the client has presented a valid token or certificate."""
        with self._budget._lock:
            if not self.is_authenticated:
                self.is_authenticated = True
                self._budget.anonymous_size -= self.size

    def hold(self, request: Hashable, size: int, *, is_unfinished: bool) -> None:
        """Set the bytes of memory that a request uses, which can cause refusals.

        The request has a deadline while ``is_unfinished`` is true, which means that the
        agent is waiting for the client.
        """
        budget = self._budget
        with budget._lock:
            if self.is_closed:
                return
            budget._add(self, size - self._sizes.get(request, 0))
            self._sizes[request] = size
            if is_unfinished:
                self._unfinished.setdefault(request)
            else:
                self._unfinished.pop(request, None)
            budget._accounts[self] = None
            was_active, budget._is_active = budget._is_active, True
            is_exceeded = (
                budget.size > budget.max_bytes
                or budget.anonymous_size > budget.max_anonymous_bytes
            )
            closed = budget._close_largest() if is_exceeded else ()
        if not was_active:
            budget.on_active()
        for account, refusal in closed:
            account._on_refused(refusal)

    def release(self, request: Hashable) -> None:
        """Stop counting a request and cancel its deadline, if it was counted."""
        if request not in self._sizes:
            return
        budget = self._budget
        with budget._lock:
            budget._add(self, -self._sizes.pop(request, 0))
            self._unfinished.pop(request, None)
            if not self._sizes:
                budget._accounts.pop(self, None)

    def close(self) -> None:
        """Release all requests, because the connection has closed."""
        with self._budget._lock:
            self._budget._close(self)
        self._on_refused = lambda _: None  # The connection is freed without a GC run.

    @property
    def _time_limit(self) -> Limit:
        return AUTHENTICATED_SECONDS if self.is_authenticated else ANONYMOUS_SECONDS

    def _is_overdue(self, now: float) -> bool:
        for request, since in self._unfinished.items():
            if since is None:
                self._unfinished[request] = now
            elif now - since >= self._time_limit:
                return True
        return False
