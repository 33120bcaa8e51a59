"""Real Envoy processes and the small HTTP applications behind them."""

from __future__ import annotations

import contextlib
import http.client
import subprocess
import sys
import threading
from collections.abc import Callable, Generator, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from polling import eventually
from running_agent import RunningAgent, free_port

ENVOY = Path(sys.executable).with_name("envoy")
TIMEOUT_S = 60.0
PASSING = {"Name": "up", "TTL": "1h", "Status": "passing"}


class Application:
    """An HTTP server that responds with its name and the request path."""

    def __init__(self, name: str) -> None:
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                body = f"{name} {self.path}".encode()
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, format: str, *args: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port = self._server.server_port
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def close(self) -> None:
        """Stop the server."""
        self._server.shutdown()
        self._server.server_close()


@contextlib.contextmanager
def envoys(
    directory: Path,
    http_address: str,
    drain_s: int = 1,
    envoy_flags: Sequence[str] = (),
) -> Generator[Callable[..., None]]:
    """Yield a function that runs ``connect envoy`` with flags; kill all at the end."""
    running: list[subprocess.Popen[bytes]] = []

    def start(*flags: str) -> None:
        argv = [*RunningAgent.PROGRAM, "connect", "envoy", f"-http-addr={http_address}"]
        argv += [f"-admin-bind=127.0.0.1:{free_port()}", f"-envoy-binary={ENVOY}"]
        # Existing connections keep the old intentions until they are drained.
        argv += [*flags, "--", "--concurrency", "1", "--drain-time-s", str(drain_s)]
        argv += ["--file-flush-interval-msec", "50", *envoy_flags]
        with open(directory / f"envoy{len(running)}.log", "wb") as log:
            running.append(subprocess.Popen(argv, stdout=log, stderr=log))

    try:
        yield start
    finally:
        for process in running:
            process.kill()
            process.wait()


def fetch(port: int, path: str, host: str = "localhost") -> str:
    """Return the body of a 200 response, or else the status or the error's name."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    try:
        connection.request("GET", path, headers={"Host": host})
        response = connection.getresponse()
        text = response.read().decode()
        return text if response.status == 200 else str(response.status)
    except (OSError, http.client.IncompleteRead) as error:
        return type(error).__name__
    finally:
        connection.close()


def wait_for_response(port: int, path: str, host: str, expected: str) -> None:
    """Repeat a request until ``fetch`` returns ``expected``."""
    eventually(lambda: fetch(port, path, host), lambda found: found == expected)
