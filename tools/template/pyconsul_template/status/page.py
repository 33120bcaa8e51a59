"""The status server's pages: ``/status``, ``/metrics``, ``/ready`` and ``/render``.

``/status`` returns JSON, which includes the names of keys and services but not their
values. ``/ready`` returns 200 once every template has been rendered and has its file,
and 503 before that. ``/render/<n>`` returns the output of template ``n``, if the
configuration allows it. ``/health`` returns 503 whenever the ``status`` command fails.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from pyconsul_support.runtime.prometheus import Metric
from pyconsul_support.runtime.status import PLAIN, StatusPage, StatusResponse
from pyconsul_template.settings.addresses import ALL, NO, may_read
from pyconsul_template.status.report import UNRENDERED, Status, metrics

PREFIX = "pyconsul_template_"
"""The prefix of Prometheus metric names."""
_PRIVATE = b"other users cannot read this file; set status_render = true to serve it\n"


class RenderedOutput(Struct, frozen=True):
    """The rendered output that ``/render`` serves, and which clients can read it."""

    shown: str = NO
    """Which clients can read the output: ``no``, ``local`` or ``all``."""
    charsets: Sequence[str] = ()
    files: Sequence[Mapping[Path, bytes]] = ()
    """The latest complete output of each file, by template."""
    may_serve: Callable[[int, Path], bool] = lambda _index, _path: False
    """Returns whether every local user may see a file of a template."""


class TemplatePage(StatusPage):
    """The template tool's status page; ``status`` returns ``None`` during startup."""

    not_found_text = "there are /status, /metrics, /ready, /health and /render/<n>"
    indent = 1

    def __init__(
        self,
        status: Callable[[], Status | None],
        texts: Callable[[], RenderedOutput] = RenderedOutput,
    ) -> None:
        self._current, self._texts = status, texts
        self._report: Status | None = None
        super().__init__(
            self._samples, lambda: self._report, self._unrendered, PREFIX, self._failing
        )

    def __call__(self, path: str, host: str = "") -> StatusResponse:
        """Serve ``/render`` and ``/`` in addition to the common endpoints."""
        if path == "/render" or path.startswith("/render/"):
            return _rendered(path, host, self._texts())
        self._report = self._current()
        if self._report is None and path in ("/status", "/metrics", "/"):
            return 503, PLAIN, b"starting\n"
        return super().__call__("/status" if path == "/" else path)

    def _samples(self) -> list[Metric]:
        return metrics(self._report) if self._report else []

    def _failing(self) -> str:
        return self._report.problem if self._report else UNRENDERED

    def _unrendered(self) -> str:
        return "" if self._report and self._report.ready else UNRENDERED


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
    if texts.shown != ALL and not texts.may_serve(numbers[0], paths[at]):
        return 403, PLAIN, _PRIVATE
    kind = f"text/plain; charset={texts.charsets[numbers[0]]}"
    return 200, kind, files[paths[at]]


def _lines(lines: list[str]) -> bytes:
    return "".join(f"{line}\n" for line in lines).encode("utf-8", "replace")
