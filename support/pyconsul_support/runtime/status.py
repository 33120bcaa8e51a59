"""A daemon's status page."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from .prometheus import CONTENT_TYPE, exposition

if TYPE_CHECKING:
    from .prometheus import Metric

StatusResponse = tuple[int, str, bytes]
"""A response as ``(status code, content type, body)``."""
JSON = "application/json"
PLAIN = "text/plain; charset=utf-8"


class StatusPage:
    """The ``/status``, ``/metrics`` and readiness endpoints of a tool.

    ``status`` returns the JSON document, and ``problem`` returns why the tool is not
    ready, or ``""``. An endpoint without a callback is not served. ``prefix`` is added
    to the metric names. A subclass can override the class attributes.

    ``health`` returns why the tool cannot follow its data, for ``/health``. That is
    separate from readiness, because the child still serves requests with its last data.
    """

    ready_path = "/ready"
    ready_text = "ready"
    not_found_text = "not found"
    indent = 2

    def __init__(
        self,
        metrics: Callable[[], Iterable[Metric]],
        status: Callable[[], object] | None = None,
        problem: Callable[[], str] | None = None,
        prefix: str = "",
        health: Callable[[], str] | None = None,
    ) -> None:
        self._metrics = metrics
        self._status = status
        self._problem = problem
        self._prefix = prefix
        self._health = health

    def __call__(self, path: str, host: str = "") -> StatusResponse:
        """Return the response to a request for ``path`` with this ``Host`` header."""
        if path == "/metrics":
            return 200, CONTENT_TYPE, exposition(self._metrics(), self._prefix).encode()
        if path == "/status" and self._status:
            return 200, JSON, _encode(self._status(), self.indent) + b"\n"
        if path == self.ready_path and self._problem:
            problem = self._problem()
            return plain(503, problem) if problem else plain(200, self.ready_text)
        if path == "/health" and self._health:
            problem = self._health()
            return plain(503, problem) if problem else plain(200, "healthy")
        return plain(404, self.not_found_text)


def plain(status: int, line: str) -> StatusResponse:
    """Return a response whose body is a line of text."""
    return status, PLAIN, f"{line}\n".encode()


def _encode(document: object, indent: int) -> bytes:
    if isinstance(document, dict):
        # Unlike msgspec, json can encode the surrogates in undecodable names.
        return json.dumps(document, indent=indent, sort_keys=True).encode()
    import msgspec

    return msgspec.json.format(msgspec.json.encode(document), indent=indent)
