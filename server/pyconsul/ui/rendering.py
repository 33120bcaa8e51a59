"""Page lookup, static files and template rendering in the UI's worker thread."""

from __future__ import annotations

import asyncio
import gzip
import re
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from importlib import import_module
from importlib.resources import files
from pkgutil import iter_modules
from secrets import token_hex
from time import thread_time, time
from typing import Any

from jinja2 import Environment, FunctionLoader, StrictUndefined, Template

from pyconsul import __version__
from pyconsul.ui import pages as pages_package
from pyconsul.ui.filters import FILTERS, ZONE, clock
from pyconsul.ui.page import Page, PageRequest, TemplateResponse
from pyconsul.ui.switcher import switch_url
from pyconsul.ui.urls import segment, unescape_segment

THREAD = ThreadPoolExecutor(1, "ui")
"""The UI's worker thread, which renders pages. More threads would only compete with the
event loop for the GIL.
"""

CSRF_PLACEHOLDER = token_hex(16)
"""Placeholder in cached pages that is replaced by each user's CSRF token."""
_INDEX_MARK = token_hex(16)
_TIME_MARK = token_hex(16)
"""Stands in for the time of the render, which must not change the page's hash."""
_CONTENT_TYPES = {
    ".css": "text/css; charset=utf-8",
    ".mjs": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}


async def in_thread[T](job: Callable[[], T]) -> T:
    """Run a slow function in the UI's worker thread and return its result."""
    return await asyncio.get_running_loop().run_in_executor(THREAD, job)


@dataclass(frozen=True, slots=True)
class File:
    """A static file, plain and gzipped. Its name includes a hash of its content."""

    name: str
    kind: str
    data: bytes
    gzipped: bytes


@dataclass(frozen=True, slots=True)
class Rendered:
    """The HTML and HTTP status of a rendered UI page.

    ``index`` is a hash of the content, by which a long poll detects that it has
    changed.
    """

    status: int
    index: str
    body: bytes
    gzipped: bytes
    has_form: bool
    cookies: Mapping[str, str] = field(default_factory=dict[str, str])


class TimedLoader(FunctionLoader):
    """Adds up the CPU time of compiling templates, which happens once for each."""

    cpu_s = 0.0

    def load(self, *args: Any, **kwargs: Any) -> Template:
        """Read and compile a template."""
        began_s = thread_time()
        template = super().load(*args, **kwargs)
        self.cpu_s += thread_time() - began_s
        return template


class Library:
    """Holds the UI's page definitions, templates and static files.

    The constructor reads files, so it runs once, outside the event loop's thread.
    """

    def __init__(self) -> None:
        modules = [
            import_module(f"{pages_package.__name__}.{module.name}")
            for module in iter_modules(pages_package.__path__)
        ]
        self.pages: list[Page] = [page for module in modules for page in module.PAGES]
        self.pages.sort(key=_precedence)
        self._by_first_segment: dict[str, list[tuple[list[str], Page]]] = {}
        for page in self.pages:
            pattern = page.path.split("/")
            self._by_first_segment.setdefault(pattern[0], []).append((pattern, page))
        self._paths = {page.path for page in self.pages}
        menu = [page for page in self.pages if page.menu]
        self.menu = sorted(menu, key=lambda page: page.place)
        self.files: dict[str, File] = {}
        self._names: dict[str, str] = {}
        package = files("pyconsul.ui")
        static = sorted((package / "static").iterdir(), key=lambda path: path.name)
        styles = [path for path in static if path.name.endswith(".css")]
        self._add("ui.css", b"\n".join(path.read_bytes() for path in styles))
        for path in static:
            if path not in styles:
                self._add(path.name, path.read_bytes())
        self.loader = TimedLoader(
            lambda name: (package / "templates" / name).read_text("utf-8")
        )
        self._templates = Environment(
            loader=self.loader,
            autoescape=True,
            auto_reload=False,
            undefined=StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
        )
        self._templates.filters.update(FILTERS)

    def _add(self, name: str, data: bytes) -> None:
        stem, dot, ending = name.partition(".")
        mark = blake2b(data, digest_size=6).hexdigest()
        kind = _CONTENT_TYPES[dot + ending]
        file = File(f"{stem}.{mark}.{ending}", kind, data, gzip.compress(data, 9))
        self.files[file.name] = file
        self._names[name] = file.name

    def find(self, path: str) -> tuple[Page, tuple[str, ...]] | None:
        """Return the page whose URL pattern matches ``path``, and the wildcard matches.

        ``path`` is the part of the URL after the datacenter. Return ``None`` if no page
        matches.
        """
        parts = path.split("/")
        for pattern, page in self._by_first_segment.get(parts[0], ()):
            names = _match(pattern, parts)
            if names is not None:
                return page, names
        return None

    def render(
        self,
        page: Page | None,
        visit: PageRequest,
        shown: TemplateResponse,
        datacenters: Sequence[str] | None = (),
    ) -> Rendered:
        """Render the HTML template that a page handler returned in ``shown``.

        Call this only in the UI's worker thread (``THREAD``).
        """

        def file(name: str) -> str:
            return visit.root + self._names[name]

        def link_in(datacenter: str, *names: str) -> str:
            return visit.root + "/".join(map(segment, (datacenter, *names)))

        context: dict[str, Any] = {
            "visit": visit,
            "missing": visit.missing,
            "link": visit.link,
            "link_in": link_in,
            "here": visit.here,
            "datacenters": datacenters,
            "switch_url": partial(switch_url, page, visit),
            "file": file,
            "menu": self.menu,
            "page": page,
            "status": shown.status,
            "page_of": self._paths.__contains__,
            "live": page is not None and page.live and shown.status == 200,
            "form_token": CSRF_PLACEHOLDER,
            "index": _INDEX_MARK,
            "built_at": _TIME_MARK,
            "now": visit.now_ns() / 1e9,
            "time_zone": ZONE,
            "agent_now": time(),
            "pyconsul_version": __version__,
        }
        context |= shown.make()
        text = self._templates.get_template(shown.template).render(context)
        body = _BLANKS.sub(_keep_text, text).encode("utf-8", "replace")
        index = blake2b(body, digest_size=9).hexdigest()
        body = body.replace(_INDEX_MARK.encode(), index.encode())
        body = body.replace(_TIME_MARK.encode(), clock(time()).encode())
        has_form = CSRF_PLACEHOLDER.encode() in body
        packed = b"" if has_form else gzip.compress(body, 5, mtime=0)
        return Rendered(shown.status, index, body, packed, has_form, shown.cookies)


_BLANKS = re.compile(r"(<(textarea|pre)\b.*?</\2>)|\n\s*\n", re.DOTALL)
"""Matches the blank lines to remove from rendered HTML.

It also matches whole ``textarea`` and ``pre`` elements, so that their blank lines are
kept.
"""


def _keep_text(match: re.Match[str]) -> str:
    return match[1] or "\n"


def _precedence(page: Page) -> tuple[bool, int, int]:
    """Return a sort key that puts more specific page paths first."""
    parts = page.path.split("/")
    return parts[-1] == "*", -len(parts), parts.count("{}")


def _match(pattern: list[str], parts: list[str]) -> tuple[str, ...] | None:
    rest: tuple[str, ...] = ()
    if pattern[-1] == "*":
        pattern = pattern[:-1]
        if len(parts) < len(pattern):
            return None
        rest = ("/".join(unescape_segment(part) for part in parts[len(pattern) :]),)
        parts = parts[: len(pattern)]
    if len(pattern) != len(parts):
        return None
    names: list[str] = []
    for wanted, part in zip(pattern, parts, strict=True):
        if wanted == "{}":
            if not part:
                return None
            names.append(unescape_segment(part))
        elif wanted != part:
            return None
    return (*names, *rest)
