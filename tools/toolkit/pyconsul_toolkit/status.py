"""A tool's status page, and the ``status`` subcommand that reads it."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

from pyconsul_client.errors import TransportError
from pyconsul_client.oneshot import request
from pyconsul_client.options import Options

from .addresses import split_address
from .exits import FAILED, ToolError
from .prometheus import CONTENT_TYPE, exposition

if TYPE_CHECKING:
    from .prometheus import Metric

    T = TypeVar("T")

StatusResponse = tuple[int, str, bytes]
"""A response as ``(status code, content type, body)``."""
JSON = "application/json"
PLAIN = "text/plain; charset=utf-8"
FETCH_TIMEOUT_S = 5.0
"""Timeout in seconds for fetching a running instance's status."""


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


def fetch_status(address: str) -> object:
    """Fetch and decode ``/status`` from the tool that serves its status at ``address``.

    Raises ToolError (exit status 14) on failure.
    """
    options = Options()
    try:
        options.socket_path, options.host, options.port = split_address(address)
        code, _, body = request(
            "GET", "/status", options=options, timeout=FETCH_TIMEOUT_S
        )
        if code != 200:
            raise ValueError(f"unexpected HTTP status {code}")
        return json.loads(body)
    except (TransportError, ValueError) as error:
        reason = getattr(error.__cause__, "strerror", None) or str(error)
        raise ToolError(FAILED, f"{address}: {reason.lower()}") from error


def format_status(
    address: str,
    kind: type[T],
    overview: Callable[[T], str],
    tool: str,
    *,
    as_json: bool = False,
) -> str:
    """Return the output of the ``status`` subcommand for the instance at ``address``.

    ``overview`` formats the document, which has the type ``kind``. ``tool`` is the
    tool's name with its article. Raises ToolError (exit status 14) on failure.
    """
    import msgspec

    document = fetch_status(address)
    if as_json:
        return json.dumps(document, indent=2) + "\n"
    try:
        return overview(msgspec.convert(document, kind))
    except (msgspec.ValidationError, KeyError, TypeError) as error:
        raise ToolError(FAILED, f"{address}: not {tool}") from error
