"""Bodies too large for memory: they wait in a file without a name."""

from __future__ import annotations

from pyconsul.http.routing import Request
from pyconsul.lib.tempfiles import dispose, temporary


def spool(request: Request, data: bytes) -> None:
    """Add a piece of the body to the request's file; raises ``OSError``."""
    if request.upload is None:
        request.upload = temporary()
    request.upload.write(data)


def close_upload(request: Request) -> None:
    """Drop a body that nobody took."""
    if request.upload is not None:
        dispose(request.upload)
        request.upload = None
