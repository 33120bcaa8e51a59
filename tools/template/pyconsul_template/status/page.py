"""The status server's pages: ``/status``, ``/metrics``, ``/ready`` and ``/render``.

``/status`` returns JSON, which includes the names of keys and services but not their
values. ``/ready`` returns 200 once every template has been rendered, and 503 before
that. ``/render/<n>`` returns the output of template ``n``, if the configuration allows
it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from pyconsul_client.tool.prometheus import CONTENT_TYPE, exposition
from pyconsul_client.tool.status_http import JSON, PLAIN, StatusResponse
from pyconsul_template.settings.addresses import NO, may_read
from pyconsul_template.status.report import Status, metrics

PREFIX = "pyconsul_template_"
"""The prefix of Prometheus metric names."""


class RenderedOutput(Struct, frozen=True):
    """The rendered output that ``/render`` serves, and which clients can read it."""

    shown: str = NO
    """Which clients can read the output: ``no``, ``local`` or ``all``."""
    charsets: Sequence[str] = ()
    files: Sequence[Mapping[Path, bytes]] = ()
    """The latest complete output of each file, by template."""


def respond(
    path: str,
    host: str,
    status: Callable[[], Status | None],
    texts: Callable[[], RenderedOutput] = RenderedOutput,
) -> StatusResponse:
    """Return the status server's response to a request for ``path``.

    ``host`` is the request's ``Host`` header. The callback ``status`` returns the
    tool's current status, and the callback ``texts`` returns the templates' rendered
    output for the ``/render`` endpoint.
    """
    if path == "/render" or path.startswith("/render/"):
        return _rendered(path, host, texts())
    now = status()
    if path == "/ready":
        if now is not None and now.ready:
            return 200, PLAIN, b"ready\n"
        return 503, PLAIN, b"not every template is rendered\n"
    if path not in ("/status", "/metrics", "/"):
        return 404, PLAIN, b"there are /status, /metrics, /ready and /render/<n>\n"
    if now is None:
        return 503, PLAIN, b"starting\n"
    if path == "/metrics":
        return 200, CONTENT_TYPE, exposition(metrics(now), PREFIX).encode()
    return 200, JSON, msgspec.json.format(msgspec.json.encode(now), indent=1) + b"\n"


def _rendered(path: str, host: str, texts: RenderedOutput) -> StatusResponse:
    """Serve a request for rendered output under ``/render``.

    ``/render`` lists all files. ``/render/<n>`` returns the output of template ``n``,
    or lists its files if it has several. ``/render/<n>/<m>`` returns file ``m`` of that
    template.
    """
    if not may_read(host, texts.shown):
        return 403, PLAIN, b"status_render does not show rendered texts here\n"
    words = path.split("/")[2:]
    if not all(word.isascii() and word.isdecimal() for word in words):
        return 404, PLAIN, b"a template is /render/<number>\n"
    numbers = [int(word) for word in words if len(word) < 10]
    if len(words) != len(numbers) or len(numbers) > 2:
        return 404, PLAIN, b"there is no such template\n"
    if not numbers:
        lines = [
            f"{index} {path}"
            for index, files in enumerate(texts.files)
            for path in sorted(files)
        ]
        return 200, PLAIN, _lines(lines)
    if numbers[0] >= len(texts.files):
        return 404, PLAIN, b"there is no such template\n"
    files = texts.files[numbers[0]]
    paths = sorted(files)
    if not paths:
        return 503, PLAIN, b"it is not rendered yet\n"
    if len(numbers) == 1 and len(paths) > 1:
        return 200, PLAIN, _lines([f"{at} {path}" for at, path in enumerate(paths)])
    at = numbers[1] if len(numbers) == 2 else 0
    if at >= len(paths):
        return 404, PLAIN, b"it has no such file\n"
    kind = f"text/plain; charset={texts.charsets[numbers[0]]}"
    return 200, kind, files[paths[at]]


def _lines(lines: list[str]) -> bytes:
    return "".join(f"{line}\n" for line in lines).encode("utf-8", "replace")
