"""The HTTP route of the web UI. The UI's code is imported for the first page."""

from __future__ import annotations

import asyncio
from asyncio import Future
from html import escape
from importlib import import_module
from typing import TYPE_CHECKING

from pyconsul.acl.permissions import public
from pyconsul.http.routing import HTML, Request, Response, Routes
from pyconsul.ui.cookies import TOKEN, cookie
from pyconsul.ui.urls import segment

if TYPE_CHECKING:
    from pyconsul.ui.site import Site

_ROOT_PAGE = """\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="color-scheme" content="light dark">
<meta http-equiv="refresh" content="0; url={url}">
<title>pyconsul</title>
<a href="{url}">Overview</a>
</html>
"""
_ROOT_HEADERS = (
    b"Content-Security-Policy: default-src 'none'; base-uri 'none'; "
    b"frame-ancestors 'none'\r\n"
    b"X-Content-Type-Options: nosniff\r\nCache-Control: no-store\r\n"
)


def _root_page(datacenter: str) -> Response:
    """Send a browser to the overview with status 200, which load balancers expect."""
    url = escape(f"./{segment(datacenter)}/overview")
    return Response(200, _ROOT_PAGE.format(url=url).encode(), HTML, _ROOT_HEADERS)


def add_routes(routes: Routes, path: str) -> None:
    """Serve the UI below ``path``, which ends in a slash."""
    site: Future[Site] | None = None

    def load() -> Site:
        made: Site = import_module("pyconsul.ui.site").Site()
        return made

    async def first(request: Request) -> Response:
        nonlocal site
        if site is None:
            site = asyncio.ensure_future(asyncio.to_thread(load))
        return await (await asyncio.shield(site)).answer(request)

    def answer(request: Request) -> Response | Future[Response]:
        if request.argument in ("", "index.html") and request.method != "POST":
            return _root_page(request.app.options.datacenter)
        if site is None or not site.done():
            return asyncio.ensure_future(first(request))
        return asyncio.ensure_future(site.result().answer(request))

    routes.add(
        path,
        find_token=lambda request: cookie(request, TOKEN),
        GET=answer,
        HEAD=answer,
        POST=answer,
        acl=public("each page declares its own permission"),
    )
