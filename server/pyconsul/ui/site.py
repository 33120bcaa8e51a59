"""The UI's request handler: routing, cookies, security headers and error pages."""

from __future__ import annotations

import asyncio
import gzip
import hmac
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from secrets import token_urlsafe
from typing import Any
from urllib.parse import quote

from pyconsul.calls.cache import Version
from pyconsul.http.app import HttpApp
from pyconsul.http.compression import accepts_gzip
from pyconsul.http.errors import status_of
from pyconsul.http.routing import HTML, Request, Response, header_line, token_of
from pyconsul.types.errors import (
    ConsulError,
    NoPathToDatacenterError,
    NotFoundError,
    PermissionDeniedError,
)
from pyconsul.ui import consul_urls
from pyconsul.ui.blocked_endpoints import BlockedError, RestrictedCaller
from pyconsul.ui.cookies import FORM, THEME, TOKEN, cookie, cookies, set_cookie
from pyconsul.ui.diagnoses import Diagnoses
from pyconsul.ui.forms import TOKEN_FIELD, read_form
from pyconsul.ui.missing_reads import MissingReads
from pyconsul.ui.page import (
    DeniedError,
    Download,
    Outcome,
    Page,
    PageRequest,
    Redirect,
    TemplateResponse,
)
from pyconsul.ui.page_cache import PageCache, PageContent, PageSource
from pyconsul.ui.pages.log_in import sso_methods
from pyconsul.ui.refresh_budget import RefreshBudget
from pyconsul.ui.rendering import CSRF_PLACEHOLDER, THREAD, Library
from pyconsul.ui.switcher import datacenters
from pyconsul.ui.urls import SSO_CALLBACK

_POLICY = (
    b"Content-Security-Policy: default-src 'none'; style-src 'self'; img-src 'self'; "
    b"script-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; "
    b"frame-ancestors 'none'\r\n"
    b"X-Content-Type-Options: nosniff\r\nReferrer-Policy: same-origin\r\n"
)
_PAGE_HEADERS = _POLICY + b"Cache-Control: no-store\r\nVary: Accept-Encoding\r\n"
_FILE_HEADERS = (
    b"Cache-Control: public, max-age=31536000, immutable\r\n"
    b"Vary: Accept-Encoding\r\nX-Content-Type-Options: nosniff\r\n"
)


class Site:
    """The web UI of one agent. Create it off the event loop, because it reads files."""

    def __init__(self) -> None:
        self._library = Library()
        budget = RefreshBudget(lambda: self._library.loader.cpu_s)
        self.pages = PageCache(budget)
        self._diagnoses = Diagnoses(budget)

    def answer(self, request: Request) -> Coroutine[Any, Any, Response]:
        """Serve a page or static file, or handle a form submission."""
        return (self._post if request.method == "POST" else self._get)(request)

    async def _get(self, request: Request) -> Response:
        path = request.argument
        file = self._library.files.get(path)
        if file is not None:
            kind = header_line("Content-Type", file.kind)
            if not accepts_gzip(request):
                return Response(200, file.data, kind, _FILE_HEADERS)
            return _mark_gzipped(Response(200, file.gzipped, kind, _FILE_HEADERS))
        page, visit = self._resolve(request)
        if isinstance(visit, Redirect):
            return _redirect(request, visit)
        make = partial(self._make, page, visit)
        source = PageSource(visit.caller, request.app.resolver, visit.token, make)
        if page is None or not page.live:
            return _to_response(request, (await make(True))[1], visit)
        key = (path, request.query.encode(("index",)), visit.token, visit.theme)
        index = request.query.get("index")
        if not index:
            return _to_response(request, await self.pages.show(key, source), visit)
        made = await self.pages.wait(key, source, index)
        if made is None:
            return Response(204, headers=_PAGE_HEADERS)
        return _to_response(request, made, visit)

    async def _post(self, request: Request) -> Response:
        page, visit = self._resolve(request)
        if isinstance(visit, Redirect):
            return _redirect(request, visit)
        visit.strict = True

        async def act(_: PageRequest) -> Outcome:
            form = read_form(request.header(b"content-type"), request.body)
            given = form.get(TOKEN_FIELD).encode()
            own = cookies(request).get(FORM, [])
            if not any(hmac.compare_digest(given, handler.encode()) for handler in own):
                return TemplateResponse("stale_form.html", dict[str, Any], 403)
            if page is None or page.act is None:
                raise NotFoundError("This page does not accept form submissions")
            return await page.act(visit, form)

        try:
            _, made = await self._make(page, visit, True, handler=act)
        finally:
            self.pages.invalidate()
        if isinstance(made, Redirect):
            return _redirect(request, made)
        return _to_response(request, made, visit)

    def _resolve(self, request: Request) -> tuple[Page | None, PageRequest | Redirect]:
        """Find the UI page for an HTTP request, and return it with a ``PageRequest``.

        The page is ``None`` if no page matches. For the root of the UI or of a
        datacenter, and for some URLs of Consul's UI, a redirect is returned in place
        of the ``PageRequest``.
        """
        options, path = request.app.options, request.argument
        datacenter, _, rest = path.partition("/")
        if path in consul_urls.SETTINGS:
            return None, Redirect("./colours.html")
        if not rest and "." not in datacenter:
            here = "" if path.endswith("/") else f"{datacenter or options.datacenter}/"
            return None, Redirect(f"./{quote(here)}overview")
        is_common = "." in datacenter  # a datacenter's name has no dots
        is_common = is_common or path == SSO_CALLBACK
        route = self._library.find(path if is_common else rest)
        page, names = route or (None, ())
        given = cookies(request)
        token, theme = (
            next(iter(given.get(target, ())), "") for target in (TOKEN, THEME)
        )
        assert isinstance(request.app, HttpApp)
        visit = PageRequest(
            RestrictedCaller(request.app.caller, options.block_endpoints),
            options,
            path,
            options.datacenter if is_common else datacenter,
            names,
            # Pages repeat the query in their links and forms.
            request.query.without("token"),
            token or token_of(request),
            logged_in=bool(token),
            theme=theme if theme in ("light", "dark") else "",
            diagnose=partial(self._diagnoses.get, request.app),
            app=request.app,
            cookies=given,
            referrer=request.header(b"referer"),
        )
        if is_common or request.method == "POST":
            return page, visit
        find = consul_urls.redirect_filters if page else consul_urls.redirect_unknown
        return page, find(visit, rest) or visit

    async def _make(
        self,
        page: Page | None,
        visit: PageRequest,
        strict: bool,
        version: Version | None = None,
        handler: Callable[[PageRequest], Awaitable[Outcome]] | None = None,
    ) -> tuple[PageRequest, PageContent]:
        """Produce the response to a UI request by running its handler and template.

        The handler is ``handler`` if given, and otherwise ``page.show``. Return the
        request ``visit`` together with the resulting content. If the handler raises
        ``ConsulError``, the content is an error page. ``strict`` forbids stale reads.
        ``version`` is an optional object that is notified when any data that the
        handler read changes.
        """
        visit.replies, visit.waits_s, visit.missing = [], [], MissingReads()
        visit.version = version
        visit.has_leader = True
        visit.strict = strict
        try:
            run = handler or (page and page.show)
            if run is None:
                raise NotFoundError("There is no page at this address")
            if page is not None and page.live and handler is None:
                await visit.read_clock()
            outcome = await run(visit)
            if not isinstance(outcome, TemplateResponse):
                return visit, outcome
        except ConsulError as error:
            visit.replies = []  # do not cache an error page
            visit.missing = MissingReads()
            outcome = await _error_page(error, visit, is_form=handler is not None)
        loop = asyncio.get_running_loop()
        names = await datacenters(visit)
        render = partial(self._library.render, page, visit, outcome, names)
        return visit, await loop.run_in_executor(THREAD, render)


async def _error_page(
    error: ConsulError, visit: PageRequest, *, is_form: bool
) -> TemplateResponse:
    """Return the page for an error: permission denied, not found or a general error."""
    context: dict[str, Any] = {
        "error": str(error),
        "rule": "",
        "next": visit.path,
        "is_form": is_form,
    }
    if isinstance(error, BlockedError):
        return TemplateResponse("blocked.html", lambda: context, 403)
    if isinstance(error, DeniedError):
        context["rule"] = error.rule
    if isinstance(error, PermissionDeniedError) or status_of(error) == 403:
        context["sso_methods"] = await sso_methods(visit)
        return TemplateResponse("denied.html", lambda: context, 403)
    is_missing = isinstance(error, NoPathToDatacenterError)
    return TemplateResponse(
        "error.html", lambda: context, 404 if is_missing else status_of(error)
    )


def _to_response(request: Request, made: PageContent, visit: PageRequest) -> Response:
    if isinstance(made, Redirect):
        return _redirect(request, made)
    if isinstance(made, Download):
        name = f"attachment; filename*=UTF-8''{quote(made.name, safe='')}"
        kind = header_line("Content-Type", "application/octet-stream")
        headers = _PAGE_HEADERS + header_line("Content-Disposition", name)
        return Response(200, made.data, kind, headers)
    headers = _PAGE_HEADERS + header_line("ETag", f'"{made.index}"')
    for name, value in made.cookies.items():
        headers += set_cookie(request, name, value)
    if not made.has_form:
        if not accepts_gzip(request):
            return Response(made.status, made.body, HTML, headers)
        return _mark_gzipped(Response(made.status, made.gzipped, HTML, headers))
    token = cookie(request, FORM)
    if not token:
        token = token_urlsafe(24)
        headers += set_cookie(request, FORM, token)
    body = made.body.replace(CSRF_PLACEHOLDER.encode(), quote(token).encode())
    if not accepts_gzip(request):
        return Response(made.status, body, HTML, headers)
    return _mark_gzipped(Response(made.status, gzip.compress(body, 1), HTML, headers))


def _mark_gzipped(response: Response) -> Response:
    response.gzipped = True
    return response


def _redirect(request: Request, moved: Redirect) -> Response:
    headers = header_line("Location", moved.address) + b"Cache-Control: no-store\r\n"
    for name, value in moved.cookies.items():
        headers += set_cookie(request, name, value)
    return Response(303 if request.method == "POST" else 302, headers=headers)
