"""Serve a tool's ``/status``, ``/metrics`` and ``/ready`` from a separate thread.

The endpoints are for operators and for a local Prometheus. asyncio is imported only
when the server starts.
"""

from __future__ import annotations

import json
import os
import threading

from ..errors import TransportError
from ..oneshot import request
from ..options import Options
from .addresses import split_address
from .exits import FAILED, ToolError
from .prometheus import CONTENT_TYPE, Metric, exposition

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from concurrent.futures import Future

    Status = Mapping[str, object]

__all__ = ["Metric", "StatusServer", "ask", "exposition"]

FETCH_TIMEOUT_S = 5.0
"""Timeout in seconds for fetching a running instance's status."""


class StatusServer:
    """An HTTP server for a tool's status, at ``HOST:PORT`` or ``unix:PATH``.

    The ``status``, ``metrics`` and ``ready`` callbacks run in the server's thread.
    ``start`` raises ToolError (exit status 14) if it cannot listen.
    """

    def __init__(
        self,
        address: str,
        status: Callable[[], Status],
        metrics: Callable[[], Iterable[Metric | tuple[str, str, str, float]]],
        ready: Callable[[], bool],
    ) -> None:
        self._address = address
        self._status = status
        self._metrics = metrics
        self._ready = ready
        self._thread: threading.Thread | None = None
        self._end: Callable[[], object] = lambda: None

    def start(self) -> int:
        """Start listening; return the TCP port, or 0 for a Unix socket."""
        import asyncio
        from concurrent.futures import Future

        started: Future[int] = Future()
        run = self._serve(started)
        thread = threading.Thread(
            target=asyncio.run, args=(run,), name="status", daemon=True
        )
        thread.start()
        port = started.result()
        self._thread = thread
        return port

    async def _serve(self, started: Future[int]) -> None:
        import asyncio

        from .status_http import serving

        loop, end = asyncio.get_running_loop(), asyncio.Event()
        self._end = lambda: loop.call_soon_threadsafe(end.set)

        def find(path: str, host: str) -> tuple[int, str, bytes]:
            return self.answer(path)

        try:
            async with serving(self._address, find, failure=FAILED) as port:
                if path := split_address(self._address)[0]:
                    os.chmod(path, 0o600)
                started.set_result(port)
                await end.wait()
        except ToolError as error:
            started.set_exception(error)

    def stop(self) -> None:
        """Stop listening."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._end()
            thread.join()

    def answer(self, path: str) -> tuple[int, str, bytes]:
        """Return the status code, content type and body for a request path."""
        from .status_http import JSON, PLAIN

        path = path.partition("?")[0]
        if path == "/status":
            body = json.dumps(dict(self._status()), indent=2, sort_keys=True) + "\n"
            return 200, JSON, body.encode()
        if path == "/metrics":
            return 200, CONTENT_TYPE, exposition(self._metrics()).encode()
        if path == "/ready":
            ready = self._ready()
            return (200, PLAIN, b"ready\n") if ready else (503, PLAIN, b"not ready\n")
        return 404, PLAIN, b"not found\n"


def ask(address: str) -> object:
    """Fetch and decode ``/status`` from the tool that serves its status at ``address``.

    Raises ToolError (exit status 14) on failure.
    """
    options = Options()
    try:
        options.socket_path, options.host, options.port = split_address(address)
        answer = request("GET", "/status", options=options, timeout=FETCH_TIMEOUT_S)
        if answer[0] != 200:
            raise ValueError(f"unexpected HTTP status {answer[0]}")
        return json.loads(answer[2])
    except (TransportError, ValueError) as error:
        reason = getattr(error.__cause__, "strerror", None) or str(error)
        raise ToolError(FAILED, f"{address}: {reason.lower()}") from error


def as_json(address: str) -> str:
    """Fetch a running tool's status and return it as indented JSON."""
    return json.dumps(ask(address), indent=2) + "\n"
