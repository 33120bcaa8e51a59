"""Requests, responses and the route table (sans-IO).

Register a route with ``Routes.add("kv/", GET=read, PUT=write)``. A pattern is relative
to ``/v1/`` unless it starts with ``/``. A pattern that ends in a slash is a prefix, and
the rest of the path is in ``Request.argument``. The order of the keywords is the order
of the ``Allow`` header.

``acl`` declares the ACL permission that the route's handlers check. ``write_acl``
replaces it for all HTTP methods except ``GET`` and ``HEAD``.

A string after each ``add`` call describes the route's endpoints for the manual.
``docs/generators/endpoints.py`` shows the format.

A handler is a plain function ``(Request) -> Response | Future[Response]``. It can raise
``ConsulError``, which ``errors.py`` converts to a response.
"""

from __future__ import annotations

import asyncio
import html
import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, BinaryIO, Protocol
from urllib.parse import quote, quote_plus

import msgspec

from pyconsul.acl.permissions import Permission
from pyconsul.types.gomsgpack import replace_invalid_utf8
from pyconsul.types.messages import Cell
from pyconsul_support.limits import Limit

if TYPE_CHECKING:
    from pyconsul.http.app import HttpApp

JSON = b"Content-Type: application/json\r\n"
TEXT = b"Content-Type: text/plain; charset=utf-8\r\n"
PLAIN = b"Content-Type: text/plain\r\n"
HTML = b"Content-Type: text/html; charset=utf-8\r\n"
NO_TYPE = b""

DEFAULT_BODY_LIMIT = Limit(8 << 20, "http_body_bytes")
"""Size of a request body, except where `limits.kv_max_value_size` or `txn_max_req_len`
applies; larger bodies get status 413.
"""

QUERY_PARAMETERS_MAX = Limit(2048, "http_query_parameters")
"""Parameters in a URL's query string; with more, the request gets status 400.

They are parsed in one step.
"""

REDIRECT_PATH_MAX = Limit(64 << 10, "http_redirect_path_chars")
"""Characters of a URL path with `//`, `.` or `..` segments that is redirected to its
clean form; a longer path gets status 414.

The clean form is built in one step.
"""


class StreamSink(Protocol):
    """The destination of a streaming response's chunks."""

    def write(self, data: bytes) -> None:
        """Send a chunk, or do nothing if the client has disconnected."""
        ...

    def close(self) -> None:
        """Finish the response normally."""
        ...

    def abort(self) -> None:
        """Abort the response, so that the client sees that it is incomplete."""
        ...

    async def drain(self) -> None:
        """Wait until the write buffer has drained or the client has disconnected."""
        ...

    def on_close(self, callback: Callable[[], None]) -> None:
        """Register a callback for when the client disconnects or the stream closes."""
        ...


class Response(msgspec.Struct, eq=False):
    """An HTTP response: status, body, content type line and other header lines.

    - ``headers`` contains encoded header lines, each ending in CRLF.
    - ``cells`` are the state store's change notifiers (watch cells) for a cacheable
      read. A change to any of them removes the response from the response cache.
    - ``max_contact_ms`` is the maximum time since leader contact at which a cached
      stale read can be served, or -1 if only the leader can serve the response.
    - ``gzipped`` means that the body is already compressed.
    - ``stream`` is a function that writes the body in place of ``body``. It is called
      with a ``StreamSink`` after the headers are sent. If clients share the response,
      it is called once for each client.
    - ``is_endless`` means that ``stream`` continues until the client disconnects.
    """

    status: int = 200
    body: bytes = b""
    content_type: bytes = NO_TYPE
    headers: bytes = b""
    cells: Sequence[Cell] | None = None
    stream: Callable[[StreamSink], None] | None = None
    max_contact_ms: int = -1
    gzipped: bool = False
    is_endless: bool = False

    def __repr__(self) -> str:
        return f"<Response {self.status}>"  # The body can contain secrets.


type HandlerResult = Response | asyncio.Future[Response]
type Handler = Callable[[Request], HandlerResult]


def text_response(status: int, text: str) -> Response:
    """Return a plain-text response, the format used for errors."""
    return Response(status, replace_invalid_utf8(text).encode(), TEXT)


def other_method(request: Request, allowed: bytes) -> Response:
    """Respond to ``OPTIONS``, or with status 405 to a method that a route lacks."""
    allow = b"Allow: " + allowed + b"\r\n"
    if request.method == "OPTIONS":
        return Response(200, headers=allow)
    refused = text_response(405, f"method {request.method} not allowed")
    refused.headers = allow
    return refused


def header_line(name: str, value: str) -> bytes:
    """Encode one header line, replacing line breaks in the value with spaces."""
    clean = value.replace("\r", " ").replace("\n", " ")
    return f"{name}: {clean}\r\n".encode("utf-8", "replace")


PARSED_CACHE_BYTES = Limit(4 << 20, "http_parsed_cache_bytes")
"""Estimated memory of the cache of parsed request headers; the cache is emptied and
fills again.

Each token needs its own entry, and about 4,000 ordinary entries fit.
"""


def parse_headers(lines: bytes) -> dict[str, str]:
    """Decode ``Response.headers``; the names are in lower case."""
    fields = (line.partition(":") for line in lines.decode("latin-1").split("\r\n"))
    return {
        name.strip().lower(): value.strip() for name, colon, value in fields if colon
    }


class Query(dict[str, list[str]]):
    """The parameters of a query string. As in Go, ``get`` returns the first value.

    Requests share these objects, so a handler must not modify them. The class derives
    from ``dict`` because handlers test for many parameters, which is then done in C.
    """

    __slots__ = ()

    def get(self, name: str) -> str:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the first value of parameter ``name``, or ``""`` if it is absent."""
        return self[name][0] if name in self else ""

    def all(self, name: str) -> list[str]:
        """Return every value of a repeatable parameter."""
        return super().get(name) or []

    def names(self) -> list[str]:
        """Return the names of all parameters."""
        return list(self)

    def without(self, name: str) -> Query:
        """Return the query with the parameter ``name`` removed."""
        if name not in self:
            return self
        return Query({key: self[key] for key in self if key != name})

    def encode(self, without: Sequence[str] = ()) -> str:
        """Encode the parameters as a query string, sorted by name as in Go.

        The parameters named in ``without`` are omitted.
        """
        return "&".join(
            f"{quote_plus(name)}={quote_plus(value)}"
            for name in sorted(self)
            if name not in without
            for value in self[name]
        )


NO_QUERY = Query()

# Searching bytes for an integer is seven times as fast as for a one-byte string.
_PERCENT, _PLUS = b"%+"
_INVALID_ESCAPE = re.compile(rb"%(?![0-9a-fA-F][0-9a-fA-F])")


class MalformedQuery(ValueError):
    """The query string contains an invalid percent escape."""


class MalformedPath(ValueError):
    """The path contains an invalid percent escape or is not valid UTF-8."""


def _valid_escapes(data: bytes) -> bool:
    return _INVALID_ESCAPE.search(data) is None


def _unquote(data: bytes) -> bytes:
    """Decode valid percent escapes, many times as fast as ``unquote_to_bytes``."""
    escaped = data.replace(b"\\", b"\\\\").replace(b"%", b"\\x")
    return escaped.decode("unicode_escape").encode("latin-1")


def parse_query(raw: bytes) -> Query:
    """Parse a query string; raises ``MalformedQuery``."""
    if not raw:
        return NO_QUERY
    if _PERCENT in raw and not _valid_escapes(raw):
        raise MalformedQuery
    values = Query()
    for part in raw.split(b"&"):
        if not part:
            continue
        name, _, value = part.partition(b"=")
        errors = "surrogateescape" if name in _BINARY_PARAMETERS else "replace"
        values.setdefault(_unquote_plus(name), []).append(_unquote_plus(value, errors))
    return values


_BINARY_PARAMETERS = frozenset((b"separator", b"seperator"))
"""Query parameters whose values are matched against KV keys and can therefore contain
any bytes.
"""


def _unquote_plus(raw: bytes, errors: str = "replace") -> str:
    if _PLUS in raw:
        raw = raw.replace(b"+", b" ")
    if _PERCENT in raw:
        raw = _unquote(raw)
    return raw.decode("utf-8", errors)


def decode_path(raw: bytes) -> str:
    """Percent-decode a URL path, or raise ``MalformedPath``.

    The result must be valid UTF-8, except under ``/v1/kv/``, because keys can contain
    any bytes.
    """
    if _PERCENT in raw:
        if not _valid_escapes(raw):
            raise MalformedPath
        raw = _unquote(raw)
    try:
        return raw.decode()
    except UnicodeDecodeError:
        if raw.startswith(b"/v1/kv/"):
            return raw.decode("utf-8", "surrogateescape")
        raise MalformedPath from None


def clean_path(path: str) -> str:
    """Resolve repeated slashes and ``.`` and ``..`` segments in a URL path."""
    segments: list[str] = []
    parts = path.split("/")
    for part in parts:
        if part == "..":
            if segments:
                segments.pop()
        elif part and part != ".":
            segments.append(part)
    cleaned = "/" + "/".join(segments)
    if cleaned != "/" and path.endswith("/"):
        cleaned += "/"
    return cleaned


def redirect(path: str, raw_query: bytes, method: str) -> Response:
    """Return a 301 redirect to ``path`` that preserves the query string."""
    location = quote(path, safe="/$&+,:;=@~-._", errors="surrogateescape")
    if raw_query:
        location += "?" + raw_query.decode("latin-1")
    headers = header_line("Location", location)
    if method not in ("GET", "HEAD"):
        return Response(301, headers=headers)
    shown = html.escape(location).replace("&quot;", "&#34;").replace("&#x27;", "&#39;")
    body = f'<a href="{shown}">Moved Permanently</a>.\n\n'.encode()
    return Response(301, body, HTML, headers)


class Route:
    """The handlers of one URL path pattern, by HTTP method, and the route's options.

    - ``body_option`` is the configuration key that the error message mentions if a body
      exceeds the route's size limit.
    - ``spooled`` makes the server write the body to a temporary file,
      ``Request.upload``.
    - ``other`` handles the HTTP methods that have no handler. It replaces the default
      405 and ``OPTIONS`` responses.
    - ``find_token`` returns an ACL token from a route-specific source, such as a
      cookie, or ``""``.
    - ``permissions`` has the declared ACL permission of each HTTP method.
    """

    __slots__ = (
        "allow",
        "body_limit",
        "body_option",
        "find_token",
        "handlers",
        "other",
        "permissions",
        "spooled",
        "v1",
    )

    def __init__(
        self,
        handlers: dict[str, Handler],
        v1: bool,
        body_limit: int,
        body_option: str,
        spooled: bool = False,
        other: Handler | None = None,
    ) -> None:
        self.spooled = spooled
        self.find_token: Callable[[Request], str] = lambda request: ""
        self.permissions: dict[str, Permission] = {}
        self.handlers = handlers
        self.other = other
        self.allow = ",".join(["OPTIONS", *handlers]).encode()
        self.v1 = v1
        self.body_limit = body_limit
        self.body_option = body_option


class Routes:
    """The route table. Exact patterns are tried first, then the longest prefix."""

    def __init__(self) -> None:
        self._exact: dict[str, Route] = {}
        self._prefixes: dict[str, list[tuple[str, Route]]] = {}
        self._all_prefixes: set[str] = set()

    def add(
        self,
        pattern: str,
        *,
        body_limit: int = DEFAULT_BODY_LIMIT,
        body_option: str = "",
        spooled: bool = False,
        other: Handler | None = None,
        find_token: Callable[[Request], str] | None = None,
        acl: Permission | None = None,
        write_acl: Permission | None = None,
        **handlers: Handler,
    ) -> None:
        """Add a route, as in ``add("session/create", PUT=create, acl=SESSION_WRITE)``.

        Each upper-case keyword gives the handler for that HTTP method. ``acl`` declares
        the ACL permission that the handlers check, and ``write_acl`` overrides it for
        methods other than ``GET`` and ``HEAD``. ``body_limit`` is the maximum body size
        in bytes. The ``Route`` class describes the other options.
        """
        absolute = pattern.startswith("/")
        path = pattern if absolute else "/v1/" + pattern
        route = Route(
            handlers,
            not absolute,
            body_limit,
            body_option,
            spooled,
            other,
        )
        if find_token is not None:
            route.find_token = find_token
        for method in handlers:
            permission = acl if method in ("GET", "HEAD") else write_acl or acl
            if permission is not None:
                route.permissions[method] = permission
        if path.endswith("/") and path != "/":
            entries = self._prefixes.setdefault(_group_key(path), [])
            entries.append((path, route))
            entries.sort(key=lambda entry: -len(entry[0]))
            self._all_prefixes.add(path)
        else:
            self._exact[path] = route

    def items(self) -> list[tuple[str, Route]]:
        """Return all routes with their absolute patterns, sorted by pattern."""
        prefixed = (entry for group in self._prefixes.values() for entry in group)
        return sorted((*self._exact.items(), *prefixed), key=lambda entry: entry[0])

    def find(self, path: str) -> tuple[Route, str] | None:
        """Return the route that matches ``path``, and the rest of the path.

        The rest is what follows a prefix route's pattern. Return ``None`` if no route
        matches.
        """
        route = self._exact.get(path)
        if route is not None:
            return route, ""
        if path + "/" in self._all_prefixes:
            # The path only lacks its trailing slash, so do not match a shorter prefix.
            return None
        for prefix, prefixed in self._prefixes.get(_group_key(path), ()):
            if path.startswith(prefix):
                return prefixed, path[len(prefix) :]
        return None

    def wants_slash(self, path: str) -> bool:
        """Return whether ``path`` lacks only the trailing slash of a route's URL
        prefix.

        For example, this is true for ``/v1/kv``, because ``/v1/kv/`` is a route.
        """
        return path + "/" in self._all_prefixes


def _group_key(path: str) -> str:
    """Return the part of a URL path that is used to look up candidate prefix routes.

    For an API path, it is the first segment after ``/v1/``, such as ``kv`` for
    ``/v1/kv/a``.
    """
    if not path.startswith("/v1/"):
        return path[: path.find("/", 1) + 1]
    end = path.find("/", 4)
    return path[4:] if end < 0 else path[4:end]


class Request(msgspec.Struct, eq=False):
    """A parsed HTTP request, as passed to handlers.

    ``headers`` has lower-case names. ``body_length`` is the size of the body that the
    client sent. If that size exceeds the route's limit, ``body`` is empty. ``remote``
    is the client's address, or empty on a Unix socket. ``chunked`` means that the body
    had no declared length.
    """

    app: HttpApp
    method: str
    path: str
    query: Query
    headers: Mapping[bytes, bytes]
    remote: str = ""
    route: Route | None = None
    argument: str = ""
    body: bytes = b""
    body_length: int = 0
    chunked: bool = False
    upload: BinaryIO | None = None
    """The temporary file that holds the body, if the route is ``spooled``. A handler
    that takes ownership of the file must close it.
    """
    head_bytes: int = 0
    """The estimated memory of the target and headers, once the input budget counts this
    request.
    """
    is_body_checked: bool = False
    """Whether ``admit_body`` has started the ACL check for a large body and has set
    ``admission``.
    """
    admission: asyncio.Future[Response | None] | None = None
    remaining_wait_s: float = 0.0
    """The seconds that remain of this blocking query's ``wait`` timeout.

    It is set if the request has already spent time waiting for an identical request's
    response. 0 means that the whole timeout remains.
    """
    coalesce_s: float = 0.0
    """The seconds for which identical requests can share this blocking query's
    response.

    It is 0 if the request is not such a query, or if the query has already read the
    state store.
    """
    early_response: Response | None = None
    """The response if no handler needs to run, such as a 404 or a 301."""

    def __repr__(self) -> str:
        return f"<Request {self.method}>"  # The other fields can contain secrets.

    def header(self, name: bytes) -> str:
        """Return a header by its lower-case name, or ``""``."""
        value = self.headers.get(name)
        return value.decode("latin-1") if value else ""


def token_of(request: Request) -> str:
    """Return the request's ACL token, or else the agent's default token."""
    return own_token_of(request) or request.app.default_token


def own_token_of(request: Request) -> str:
    """Return the ACL token that the client has sent, or ``""``.

    The precedence is ``?token``, ``X-Consul-Token``, and then a bearer token.
    """
    if "token" in request.query and (token := request.query.get("token")):
        return token
    headers = request.headers
    if given := headers.get(b"x-consul-token"):
        return given.decode("latin-1")
    if b"authorization" in headers:
        words = request.header(b"authorization").split()
        if len(words) > 1 and words[0].lower() == "bearer":
            return words[1]
    return ""
