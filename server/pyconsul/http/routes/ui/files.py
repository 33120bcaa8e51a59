"""Serving of a custom UI from ``ui_config.dir``, in place of the built-in UI.

A path that is not a file returns ``index.html``, as single-page applications expect.
Symbolic links that lead out of the directory are not followed.
"""

from __future__ import annotations

import asyncio
import os
from functools import partial

from pyconsul.acl.permissions import NO_DATA
from pyconsul.http.routing import HandlerResult, Request, Response, Routes, header_line
from pyconsul_support.limits import Limit

FILE_BYTES_MAX = Limit(32 << 20, "ui_file_bytes")
"""Size of a file in `ui_config.dir`; larger files are not served."""

_INDEX = "index.html"
_NO_SNIFFING = header_line("X-Content-Type-Options", "nosniff")


def add_routes(routes: Routes, path: str, folder: str) -> None:
    """Add a route that serves the files in ``folder`` under the URL prefix ``path``.

    ``path`` must end in a slash.
    """
    files = partial(serve, os.path.realpath(folder))
    routes.add(path, GET=files, HEAD=files, acl=NO_DATA)


def serve(folder: str, request: Request) -> HandlerResult:
    """Serve a file from the UI directory, reading it in a thread."""
    wanted = request.argument
    return asyncio.ensure_future(asyncio.to_thread(_read, folder, wanted))


def _read(folder: str, wanted: str) -> Response:
    for name in (wanted, _INDEX):
        path = os.path.join(folder, name)
        # On Windows, resolving a name such as //host/share would contact that host.
        if "\0" in name or not os.path.normpath(path).startswith(folder + os.sep):
            continue
        path = os.path.realpath(path)
        if not path.startswith(folder + os.sep) or not os.path.isfile(path):
            continue
        try:
            with open(path, "rb") as file:
                data = file.read(FILE_BYTES_MAX + 1)
        except OSError:
            continue
        if FILE_BYTES_MAX.is_below(len(data)):
            return Response(413)
        import mimetypes

        kind = mimetypes.guess_type(path)[0] or "application/octet-stream"
        if kind.startswith("text/"):
            kind += "; charset=utf-8"
        return Response(200, data, header_line("Content-Type", kind), _NO_SNIFFING)
    return Response(404)
