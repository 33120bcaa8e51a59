"""The recent responses with status 500 of each route, for ``pyconsul doctor``.

Unlike an operation's consecutive failures, they are not cleared by a success, so they
also show a route that fails only for some requests.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable

import msgspec

from pyconsul.http.routing import Request, Route
from pyconsul.lib.operations import ERROR_CHARS, EVERYTHING
from pyconsul.lib.operations.redaction import hide_credentials, hide_uuids
from pyconsul.serf.diagnostics import FailingOperation

PERIOD_S = 10
WINDOW_PERIODS = 12
ERRORS_MIN = 10
PERIODS_MIN = 3
"""The periods that must have an error, so that one burst is not reported."""
QUIET_S = 20.0
"""The seconds without an error after which a route counts as recovered."""
_ROUTES_REPORTED = 3
_OUTAGE = re.compile(
    rb"No cluster leader|leadership|not the leader|No known Consul servers"
    rb"|No path to datacenter|failed to get conn|: EOF\s*$"
)
"""The errors of any restart or election. Other checks find their causes."""
_UNSUPPORTED = re.compile(rb"must be enabled|can't find|invalid config entry kind")
"""The errors by which clients, including the doctor, detect a missing feature."""


class _Errors(msgspec.Struct):
    endpoint: str
    by_period: dict[int, int]
    last_at: float = 0.0
    last_body: bytes = b""


class ServerErrors:
    """Counts errors by method and route. The route table bounds its size."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._routes: dict[tuple[str, Route], _Errors] = {}

    def add(self, request: Request, body: bytes) -> None:
        """Count a response with status 500."""
        route, body = request.route, body[: 4 * ERROR_CHARS]
        if route is None or not route.v1 or request.method not in route.handlers:
            return
        if _OUTAGE.search(body) or _UNSUPPORTED.search(body):
            return
        endpoint = f"{request.method} {request.path.removesuffix(request.argument)}"
        errors = self._routes.setdefault((request.method, route), _Errors(endpoint, {}))
        errors.last_at, errors.last_body = self._clock(), body
        period = int(errors.last_at // PERIOD_S)
        errors.by_period = _recent(errors, errors.last_at)
        errors.by_period[period] = errors.by_period.get(period, 0) + 1

    def frequent(self) -> tuple[FailingOperation, ...]:
        """Return the routes that keep failing, starting with the most errors."""
        now = self._clock()
        rows = [
            FailingOperation(
                name=errors.endpoint,
                error=_message(errors.last_body),
                failures=sum(counts.values()),
                age=int(now) - min(counts) * PERIOD_S,
                reveals=EVERYTHING,
            )
            for errors in self._routes.values()
            if now - errors.last_at <= QUIET_S
            and len(counts := _recent(errors, now)) >= PERIODS_MIN
            and sum(counts.values()) >= ERRORS_MIN
        ]
        return tuple(sorted(rows, key=lambda row: -row.failures)[:_ROUTES_REPORTED])


def _recent(errors: _Errors, now: float) -> dict[int, int]:
    first = now // PERIOD_S - WINDOW_PERIODS
    return {at: count for at, count in errors.by_period.items() if at > first}


def _message(body: bytes) -> str:
    text = hide_uuids(hide_credentials(body.decode(errors="replace")))
    return " ".join(text.split())[:ERROR_CHARS]
