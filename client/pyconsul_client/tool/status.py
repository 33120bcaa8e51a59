"""A tool's state in a thread of its own: ``/status``, ``/metrics``, ``/ready``.

For people, and for Prometheus on the same machine. The event loop is imported
when the server starts, not before.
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

PATIENCE = 5.0
"""Seconds that an instance may take to say its status."""


class StatusServer:
    """Serves what its functions say; ``address`` is ``HOST:PORT`` or ``unix:PATH``.

    The functions are called in the server's thread. Raises ToolError (14) when
    it cannot listen.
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
        """Begin to listen; return the TCP port, 0 for a unix socket."""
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
        """Return status, content type and body of a request's path."""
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
    """Return what the instance at an address says at ``/status``, decoded.

    ``address`` is that of its status page. Raises ToolError (14).
    """
    options = Options()
    try:
        options.socket_path, options.host, options.port = split_address(address)
        answer = request("GET", "/status", options=options, timeout=PATIENCE)
        if answer[0] != 200:
            raise ValueError(f"answered {answer[0]}")
        return json.loads(answer[2])
    except (TransportError, ValueError) as error:
        reason = getattr(error.__cause__, "strerror", None) or str(error)
        raise ToolError(FAILED, f"{address}: {reason.lower()}") from error


def as_json(address: str) -> str:
    """Return what the instance at an address says, for programs."""
    return json.dumps(ask(address), indent=2) + "\n"
