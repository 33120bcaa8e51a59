"""A small HTTP backend for the demo: ``backend.py NAME PORT``.

``/`` returns the backend's name, and ``/count`` returns the number of requests to
``/``. ``/health`` returns 200 while the backend is healthy. ``PUT /health`` with the
body ``good`` or ``bad`` sets the health status.
"""

from __future__ import annotations

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Backend(BaseHTTPRequestHandler):
    """Request handler. State is on the class, because instances are short-lived."""

    protocol_version = "HTTP/1.1"
    name = ""
    is_healthy = True
    count = 0

    def do_GET(self) -> None:
        """Return the backend's name, health status or request count."""
        if self.path == "/health":
            status, text = (200, "ok") if Backend.is_healthy else (500, "unhealthy")
        elif self.path == "/count":
            status, text = 200, str(Backend.count)
        else:
            Backend.count += 1
            status, text = 200, Backend.name
        self._respond(status, text)

    def do_PUT(self) -> None:
        """Set the health status from the request body."""
        size = min(int(self.headers.get("Content-Length", "0")), 100)
        Backend.is_healthy = self.rfile.read(size) == b"good"
        self._respond(200, "ok")

    def _respond(self, status: int, text: str) -> None:
        body = f"{text}\n".encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log, which would clutter the demo's output."""


def main() -> None:
    """Serve until killed."""
    Backend.name = sys.argv[1]
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Backend).serve_forever()


if __name__ == "__main__":
    main()
