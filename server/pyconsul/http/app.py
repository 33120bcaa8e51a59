"""The sans-IO HTTP application, which turns a parsed request into a response.

``HttpApp.open`` resolves a request target (path and query string) to a ``Request``, and
sets its ``early_response`` if no handler is needed. ``HttpApp.handle`` runs the
handler. ``HttpApp.render`` serializes the headers and body.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple

from pyconsul.acl.permissions import (
    NO_DATA,
)
from pyconsul.acl.resolver import AllowAllResolver, Resolver
from pyconsul.calls.query_cache import QueryCache
from pyconsul.http.admission import UNCHECKED_BODY_BYTES, UNCHECKED_OBJECTS, admit_body
from pyconsul.http.compression import GZIP_MIN, accepts_gzip, gzip_chunks
from pyconsul.http.cross_origin import is_cross_origin_write, is_dns_rebinding
from pyconsul.http.errors import error_response
from pyconsul.http.options import HttpOptions
from pyconsul.http.response_cache import ResponseCache
from pyconsul.http.routing import (
    DEFAULT_BODY_LIMIT,
    NO_QUERY,
    QUERY_PARAMETERS_MAX,
    REDIRECT_PATH_MAX,
    TEXT,
    HandlerResult,
    MalformedPath,
    MalformedQuery,
    Query,
    Request,
    Response,
    Route,
    Routes,
    clean_path,
    decode_path,
    header_line,
    other_method,
    parse_query,
    redirect,
    text_response,
)
from pyconsul.lib.futures import then
from pyconsul.types.gomsgpack import replace_invalid_utf8
from pyconsul.types.messages import Caller
from pyconsul_support.bounded import BoundedDict
from pyconsul_support.limits import Limit

if TYPE_CHECKING:
    from pyconsul.advice.recorder import Recorder

GZIP_LINE = b"Content-Encoding: gzip\r\n"

QUERY_NAMES_MAX = Limit(64, "http_query_names")
"""Distinct parameter names in a query string; with more, the request gets status 400.

No route has this many. An audit event can therefore show every parameter of a request
that was executed.
"""
URL_CACHE_BYTES = Limit(2 << 20, "http_url_cache_bytes")
"""Estimated memory of the cache of parsed URLs; the cache is emptied and fills again.

About 3,000 ordinary URLs fit. Twice as many slowed reads that overflow the cache.
"""
_UNCLEAN = re.compile(r"/(?:/|\.\.?(?:/|\Z))")
_MAX_TARGET = 512
_TARGET_BYTES = 600  # Estimated bytes of Python objects per cached target.
_QUERY_FACTOR = 40  # Estimated bytes of Python objects per byte of a query string.
_TRANSLATES = b"X-Consul-Translate-Addresses: true\r\n"

STATUS_LINES = {
    status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode()
    for status in HTTPStatus
}
CROSS_ORIGIN_MESSAGE = (
    "Request rejected: cross-origin writes from a browser are not allowed. To allow "
    "them, set Access-Control-Allow-Origin in http_config.response_headers to the "
    "page's origin."
)

DNS_REBINDING_MESSAGE = (
    "Request rejected: possible DNS rebinding. A browser on the agent's machine used a "
    "public host name over plain HTTP. Use localhost or HTTPS, or set "
    "Access-Control-Allow-Origin in http_config.response_headers to http://NAME:PORT."
)


class LogEntry(NamedTuple):
    """An entry of the agent's log; ``at`` is in Unix seconds."""

    at: float
    level: int
    text: str


class HttpApp:
    """The HTTP API application, with its route table, options and caches.

    Handlers make RPCs through ``caller``. ``default_token`` (the agent's default ACL
    token) can be set at any time. ``response_cache`` holds encoded responses, and
    ``agent_cache`` holds the RPC replies for ``?cached`` requests. The agent calls
    ``invalidate_cache()`` when the Raft leader, the agent's tokens or its settings
    change.
    """

    def __init__(
        self,
        caller: Caller,
        routes: Routes,
        options: HttpOptions,
        resolver: Resolver | None = None,
    ) -> None:
        self.caller = caller
        self.resolver = resolver or AllowAllResolver()
        self.routes = routes
        self.response_cache = ResponseCache()
        self.agent_cache = QueryCache(caller, self.resolver)
        self.agent_cache.limit(options.cache_fetch_rate, options.cache_fetch_burst)
        self.recorder: Recorder | None = None
        """Records the ACL permissions that agent API requests use.

        It is ``None`` unless least-privilege advice is enabled.
        """
        self.has_lease: Callable[[], bool] = lambda: False
        """A function that returns whether this agent's server holds the leader lease.

        Cached responses can serve reads in the default consistency mode only while it
        does. The function is called at most once per millisecond.
        """
        self.contact_ms: Callable[[], int] = lambda: -1
        """A function that returns the milliseconds since the last contact with the
        leader.

        The value is reported in cached responses to stale reads. It is -1 if there is
        no known leader, in which case the cache must not be used.
        """
        self.recent_log: Callable[[], list[LogEntry]] = list
        """Returns the agent's latest log entries, which are kept only for the UI."""
        self.on_invalidate: Callable[[], None] | None = None
        """Called after the response cache is cleared."""
        self._default_token = ""
        self.options = options
        user = b"".join(
            header_line(name, value) for name, value in options.response_headers.items()
        )
        self._other_headers = user
        self._v1_headers = (
            b"Vary: Accept-Encoding\r\nX-Content-Type-Options: nosniff\r\n"
            + header_line("X-Consul-Default-Acl-Policy", options.default_policy)
            + (_TRANSLATES if options.translate_wan_addrs else b"")
            + user
        )
        self._targets = BoundedDict[bytes, tuple[str, Query, Route, str]](
            URL_CACHE_BYTES
        )
        """The cached result of parsing and routing each request target (path and
        query).

        All routes must be added before the first request.
        """
        self._has_restrictions = bool(
            options.block_endpoints or options.allow_write_from
        )

    @property
    def default_token(self) -> str:
        """The ACL token used for requests that do not supply one."""
        return self._default_token

    @default_token.setter
    def default_token(self, token: str) -> None:
        if token != self._default_token:
            self._default_token = token
            self.invalidate_cache()

    def invalidate_cache(self) -> None:
        """Clear the response cache."""
        self.response_cache.clear()
        if self.on_invalidate is not None:
            self.on_invalidate()

    def open(
        self,
        method: str,
        target: bytes,
        headers: Mapping[bytes, bytes],
        remote: str = "",
    ) -> Request:
        """Parse a target such as ``/v1/kv/a?raw`` into a routed ``Request``."""
        known = self._targets.get(target)
        if known is not None:
            path, query, route, argument = known
            return Request(self, method, path, query, headers, remote, route, argument)
        raw_path, _, raw_query = target.partition(b"?")
        if len(raw_query) >= QUERY_PARAMETERS_MAX and QUERY_PARAMETERS_MAX.is_below(
            raw_query.count(b"&") + 1
        ):
            text = (
                f"The URL has more than {QUERY_PARAMETERS_MAX:d} query parameters "
                "(limit http_query_parameters)"
            )
            path = raw_path.decode("utf-8", "replace")
            return self._early(method, path, b"", headers, text_response(400, text))
        if raw_path[:1] != b"/":
            raw_path = _absolute(raw_path)
        try:
            path = decode_path(raw_path)
        except MalformedPath:
            malformed = Response(400, b"400 Bad Request", TEXT)
            return self._early(method, "", raw_query, headers, malformed)
        if (
            not path.isprintable()
            and self.options.unprintable_char_filter
            and not replace_invalid_utf8(path).isprintable()
        ):
            return self._early(method, path, raw_query, headers, Response(400))
        if ("//" in path or "/." in path) and _UNCLEAN.search(path):
            moved = self._redirect_to_clean(path, raw_query, method)
            return self._early(method, path, raw_query, headers, moved)
        match = self.routes.find(path)
        if match is None:
            missing = _unknown_path(path)
            if self.routes.wants_slash(path):
                missing = redirect(path + "/", raw_query, method)
            return self._early(method, path, raw_query, headers, missing)
        try:
            query = parse_query(raw_query) if raw_query else NO_QUERY
        except MalformedQuery:
            refused = Response(500, headers=b"Vary: Accept-Encoding\r\n")
            return self._early(method, path, raw_query, headers, refused)
        if raw_query and QUERY_NAMES_MAX.is_below(len(query)):
            text = f"A query can have at most {QUERY_NAMES_MAX} different parameters"
            refused = text_response(400, text)
            return self._early(method, path, raw_query, headers, refused)
        route, argument = match
        if len(target) <= _MAX_TARGET:
            size = _TARGET_BYTES + 3 * len(target) + _QUERY_FACTOR * len(raw_query)
            self._targets.put(target, (path, query, route, argument), size)
        return Request(self, method, path, query, headers, remote, route, argument)

    def _redirect_to_clean(self, path: str, raw_query: bytes, method: str) -> Response:
        if REDIRECT_PATH_MAX.is_below(len(path)):
            text = "The URL path has empty or relative segments and is too long to "
            return text_response(
                414, text + "redirect (limit http_redirect_path_chars)"
            )
        cleaned = clean_path(path)
        if self.routes.find(cleaned) is None:
            cleaned += "/" * self.routes.wants_slash(cleaned)
        return redirect(cleaned, raw_query, method)

    def _early(
        self,
        method: str,
        path: str,
        raw_query: bytes,
        headers: Mapping[bytes, bytes],
        answer: Response,
    ) -> Request:
        request = Request(self, method, path, NO_QUERY, headers)
        with suppress(MalformedQuery):
            request.query = parse_query(raw_query)  # The audit log needs ``?token``.
        request.early_response = answer
        return request

    def handle(self, request: Request) -> HandlerResult:
        """Run the request's handler and return a response or a future of one.

        An exception from the handler is converted to an error response.
        """
        route = request.route
        if route is None:
            return request.early_response or Response(404)
        if self._has_restrictions:
            refusal = self._check_restrictions(request)
            if refusal is not None:
                return refusal
        if b"origin" in request.headers and is_cross_origin_write(
            request.method,
            request.headers,
            self.options.response_headers,
            request.remote,
            has_cookie=bool(route.find_token(request)),
        ):
            return text_response(403, CROSS_ORIGIN_MESSAGE)
        if b"accept-language" in request.headers and is_dns_rebinding(
            request.headers, self.options.response_headers, request.remote
        ):
            return text_response(403, DNS_REBINDING_MESSAGE)
        if "partition" in request.query or b"x-consul-partition" in request.headers:
            refusal = _check_partition(request)
            if refusal is not None:
                return refusal
        handler = route.handlers.get(request.method) or route.other
        if handler is None:
            return other_method(request, route.allow)
        if request.body_length > route.body_limit:
            return self.too_large(request)
        try:
            # A spooled body has been checked while it was read, and is not decoded.
            is_large = request.body_length > UNCHECKED_OBJECTS and (
                request.body_length > UNCHECKED_BODY_BYTES
                or request.body.count(b"{") > UNCHECKED_OBJECTS
            )
            if (
                is_large
                and not route.spooled
                and (admission := admit_body(request)) is not None
            ):
                return then(admission, lambda denial: denial or handler(request))
            return handler(request)
        except Exception as error:
            return error_response(error)

    def too_large(self, request: Request) -> Response:
        """Return the 413 response for a body that exceeds its route's limit."""
        DEFAULT_BODY_LIMIT.reached()
        assert request.route is not None
        limit = request.route.body_limit
        size = "" if request.chunked else f"({request.body_length} bytes)"
        text = f"Request body{size} too large, max size: {limit} bytes."
        option = request.route.body_option
        if option:
            text += f" See https://www.consul.io/docs/agent/options.html#{option}."
        return text_response(413, text)

    def _check_restrictions(self, request: Request) -> Response | None:
        options = self.options
        if request.path.startswith(options.block_endpoints):
            return text_response(403, "Endpoint is blocked by agent configuration")
        if options.allow_write_from and request.method not in (
            "GET",
            "HEAD",
            "OPTIONS",
        ):
            try:
                address = ip_address(request.remote.partition("%")[0])
            except ValueError:
                return None  # Unix sockets are protected by their file mode
            if not any(address in network for network in options.allow_write_from):
                return text_response(403, "Access is restricted")
        return None

    def render(self, request: Request, response: Response) -> tuple[bytes, bytes]:
        """Serialize a response and return ``(header lines, body)``.

        The body is compressed if the client accepts gzip. The caller adds the status
        line, the ``Date`` and ``Connection`` headers, and the blank line that ends the
        headers.
        """
        route = request.route
        v1 = route is not None and route.v1
        body = response.body
        lines = self._v1_headers if v1 else self._other_headers
        packed = response.gzipped
        if not packed and len(body) >= GZIP_MIN and v1 and accepts_gzip(request):
            body = b"".join(gzip_chunks([body]))
            packed = True
        if packed:
            lines += GZIP_LINE
        if response.stream is not None:
            return lines + response.content_type + response.headers, b""
        content_type = response.content_type
        if v1 and response.status == 200 and not (content_type or body):
            content_type = TEXT  # Salt parses a response without a type as JSON.
        return (
            b"%b%b%bContent-Length: %d\r\n"
            % (lines, content_type, response.headers, len(body)),
            body,
        )


_NO_UI = """\
this agent does not serve the web UI at /ui/.

1. Add ui_config { enabled = true } to the agent's configuration, and restart it.
   If ui_config.content_path is set, the UI is at that path instead.
2. If the agent is on another machine, or its HTTPS port requires a client
   certificate, forward its HTTP port: ssh -N -L 8500:127.0.0.1:8500 HOST
3. Open http://NAME.localhost:8500/ui/, with one NAME for each cluster.
   With ACLs, click "Log in" and enter a token.
   pyconsul secure-init writes one to keep/management.token."""


def _check_partition(request: Request) -> Response | None:
    """Reject an API request for another partition, which would use the default one."""
    given = {
        'query parameter: "partition"': request.query.get("partition"),
        'header: "X-Consul-Partition"': request.header(b"x-consul-partition"),
    }
    for source, name in given.items():
        if name not in ("", "default") and request.path.startswith("/v1/"):
            reason = "Partitions are a Consul Enterprise feature"
            return text_response(400, f"Invalid {source} - {reason}")
    return None


def _unknown_path(path: str) -> Response:
    hint = "if attempting to use the HTTP API, ensure the path starts with '/v1/'"
    if path.startswith("/v1/"):
        hint = "not a recognized HTTP API endpoint"
    elif path == "/ui" or path.startswith("/ui/"):
        hint = _NO_UI
    return text_response(404, f"Invalid URL path: {hint}\n")


def _absolute(raw: bytes) -> bytes:
    """Return the path of an absolute-form target (``http://host/path``)."""
    _, scheme, rest = raw.partition(b"://")
    if scheme:
        _, slash, path = rest.partition(b"/")
        return slash + path or b"/"
    return b"/" + raw


def index_routes(routes: Routes, ui_path: str) -> None:
    """Add the route for ``/``, which redirects to the web UI at ``ui_path``.

    If ``ui_path`` is empty, the route returns the text "Consul Agent" instead. It
    accepts all HTTP methods. With a UI, also add a ``robots.txt`` that disallows
    crawling.
    """

    def index(request: Request) -> Response:
        if ui_path:
            return redirect(ui_path, b"", request.method)
        return Response(200, b"Consul Agent", TEXT)

    def robots(request: Request) -> Response:
        return Response(200, b"User-agent: *\nDisallow: /\n", TEXT)

    routes.add("/", GET=index, other=index, acl=NO_DATA)
    if ui_path:
        routes.add("/robots.txt", GET=robots, HEAD=robots, acl=NO_DATA)
