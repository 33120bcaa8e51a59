"""Request handling shared by the API classes: parameters, errors and decoding."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Literal, Protocol
from urllib.parse import quote, unquote, urlencode

import msgspec

from pyconsul_support.timeouts import IdleTimeout

from .advice import is_single_key, read_permission
from .arguments import checked_path, duration, optional_text, warn_once
from .blocking.trust import Trust, is_empty, require_readable, trust_of
from .errors import ApiError, ArgumentError, HiddenError, ProtocolError
from .http.responses import REQUEST_TIMEOUT, Response, error_of
from .options import Options

if TYPE_CHECKING:
    from .blocking.trust import Reply, Request

Params = Iterable[tuple[str, str]]


class Found[T](msgspec.Struct, frozen=True):
    """The result of a read: the decoded ``value`` and the response's ``index``.

    Pass ``index`` to ``Read`` to block until the next change. ``index`` is 0 if the
    response had no index header. ``trust`` shows whether ACLs hid a part or all of it.
    """

    value: T
    index: int
    trust: Trust = Trust.COMPLETE

    def with_value[U](self, value: U) -> Found[U]:
        """Return a result with the same index and trust, but another value."""
        return Found(value, self.index, self.trust)


class Page[T](msgspec.Struct, frozen=True):
    """One page of a listing. ``next`` is the next page's ``after``, or empty."""

    items: list[T]
    index: int
    next: str


class Read(msgspec.Struct, frozen=True):
    """Options for a read: datacenter, blocking, consistency, sorting and filter.

    If ``index`` is above 0, the read is a blocking query: the agent responds when the
    data's index exceeds ``index``, or after ``wait`` seconds. An empty ``dc`` selects
    the client's default datacenter, or the agent's datacenter if the client has no
    default. ``peer`` selects a cluster peer's imported data in a catalog or health
    read, and ``node_meta`` selects the nodes with that metadata.

    A list that ACLs deny raises HiddenError, or is empty with ``on_denied="accept"``.
    """

    dc: str = ""
    index: int = 0
    wait: float = 60.0
    stale: bool = False
    consistent: bool = False
    near: str = ""
    filter: str = ""
    peer: str = ""
    node_meta: Mapping[str, str] | None = None
    on_denied: Literal["error", "accept"] = "error"


PLAIN = Read()


class _Unset(float):
    """A default timeout, which the client's own timeout replaces."""


CLIENT_TIMEOUT: float = _Unset(REQUEST_TIMEOUT)
call_timeout = ContextVar[float]("call_timeout", default=0.0)
"""The timeout of the current ``SyncClient`` call, which overrides every other."""


class Requester(Protocol):
    """The part of a transport that API calls need."""

    async def request(
        self,
        method: str,
        target: str,
        *,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        within: float = REQUEST_TIMEOUT,
    ) -> Response:
        """Send an HTTP request to the agent and return the response.

        ``target`` is the URL path with its query string, and ``within`` is the timeout
        in seconds. Raises TransportError if the request fails.
        """
        ...


class Caller:
    """Sends API requests and converts the responses to values or exceptions."""

    def __init__(
        self, transport: Requester, options: Options, timeout: float = REQUEST_TIMEOUT
    ) -> None:
        self._timeout = timeout
        self._transport = transport
        self._options = options

    @property
    def datacenter(self) -> str:
        """The default datacenter for requests; empty means the agent's datacenter."""
        return self._options.datacenter

    async def read[T](
        self,
        path: str,
        decoder: msgspec.json.Decoder[T],
        params: Params = (),
        how: Read = PLAIN,
        *,
        missing: T | None = None,
    ) -> Found[T]:
        """Send a ``GET`` request to the agent; return the decoded body and its index.

        Any status other than 200 raises ApiError, except that a 404 gives the value
        ``missing`` if that is set. ``how`` holds the read options, such as the
        datacenter and the blocking query index. A denied list raises HiddenError.
        """
        params = tuple(params)
        response = await self._get_readable(path, params, how)
        # A key that the token cannot read is denied, not hidden.
        has_token = bool(self._options.token) or is_single_key(path, params)
        trust = trust_of(path, response.headers, response.body, has_token=has_token)
        if response.status == 404 and missing is not None:
            return Found(missing, response.index, trust)
        return Found(decode(decoder, response), response.index, trust)

    async def find[T](
        self, path: str, decoder: msgspec.json.Decoder[T], how: Read
    ) -> Found[T | None]:
        """Read one object; the result's value is ``None`` after a 404."""
        response = await self.get(path, (), how)
        value = None if response.status == 404 else decode(decoder, response)
        return Found(value, response.index)

    async def page[T](
        self,
        path: str,
        decoder: msgspec.json.Decoder[list[T]],
        params: Params,
        how: Read,
        *,
        missing_ok: bool = False,
    ) -> Page[T]:
        """Read one page of a listing; with ``missing_ok``, a 404 is an empty page."""
        response = await self._get_readable(path, tuple(params), how)
        is_missing = missing_ok and response.status == 404
        items = [] if is_missing else decode(decoder, response)
        cursor = response.headers.get("x-consul-next", "")
        return Page(items, response.index, unquote(cursor, errors="surrogateescape"))

    async def _get_readable(
        self, path: str, params: tuple[tuple[str, str], ...], how: Read
    ) -> Response:
        async def probe(request: Request) -> Reply:
            same = Read(dc=how.dc, stale=how.stale, consistent=how.consistent)
            reply = await self.get(request[0], (), same)
            return reply.status, reply.headers, reply.body

        response = await self.get(path, params, how)
        if how.on_denied == "error" and is_empty(path, response.body):
            try:
                await require_readable(
                    (path, (*params, *self._read_params(how))),
                    (response.status, response.headers, response.body),
                    probe,
                    has_token=bool(self._options.token),
                )
            except HiddenError as error:
                error.add_note(f"The ACL token needs {read_permission(path)}.")
                raise
        return response

    async def get(self, path: str, params: Params, how: Read) -> Response:
        """Send a ``GET`` request with read options; return any response."""
        if how is not PLAIN:
            _check_read(path, how)
        extra = [*params, *self._read_params(how)]
        within = self._timeout
        if how.index:
            total = how.wait + how.wait / 16 + min(within, 10.0)
            within = IdleTimeout(total) if isinstance(within, IdleTimeout) else total
        return await self.send("GET", path, extra, within=within, dc=how.dc)

    async def write[T](
        self,
        method: str,
        path: str,
        decoder: msgspec.json.Decoder[T],
        params: Params = (),
        *,
        body: bytes = b"",
        dc: str = "",
    ) -> T:
        """Send a write and decode the response; raise ApiError unless it is a 200."""
        return decode(decoder, await self.send(method, path, params, body=body, dc=dc))

    async def done(
        self,
        path: str,
        params: Params = (),
        *,
        body: bytes = b"",
        method: str = "PUT",
        dc: str = "",
    ) -> None:
        """Send a write and discard the reply; raise ApiError unless it is a 200."""
        response = await self.send(method, path, params, body=body, dc=dc)
        if response.status != 200:
            raise error_of(response)

    async def remove(
        self, path: str, missing: str, *, method: str = "PUT", dc: str = ""
    ) -> bool:
        """Send a deletion; return ``False`` if its error starts with ``missing``.

        The text decides, because a proxy can also send a 404, and older agents a 500.
        """
        try:
            await self.done(path, method=method, dc=dc)
        except ApiError as error:
            if not error.text.startswith(missing):
                raise
            return False
        return True

    async def send(
        self,
        method: str,
        path: str,
        params: Params = (),
        *,
        body: bytes = b"",
        dc: str = "",
        within: float = CLIENT_TIMEOUT,
    ) -> Response:
        """Send a request and return the response, whatever its status.

        ``path`` must not be percent-encoded yet. ``within`` is the timeout in seconds.
        """
        if within is CLIENT_TIMEOUT:
            within = self._timeout
        within = call_timeout.get() or within
        pairs = list(params)
        dc = dc or self._options.datacenter
        if dc:
            pairs.append(("dc", dc))
        target = quote(checked_path(path), safe="/-._~!$&'()*+,=:@")
        if pairs:
            target += "?" + urlencode(pairs, quote_via=quote, errors="surrogateescape")
        return await self._transport.request(method, target, body=body, within=within)

    def _read_params(self, how: Read) -> list[tuple[str, str]]:
        params = [("near", how.near), ("filter", how.filter), ("peer", how.peer)]
        params = [(name, value) for name, value in params if value]
        params += [("node-meta", f"{k}:{v}") for k, v in (how.node_meta or {}).items()]
        if how.consistent:
            params.append(("consistent", ""))
        elif how.stale or self._options.stale:
            params.append(("stale", ""))
        if how.index:
            # The agent takes a wait of 0 for five minutes.
            wait = duration(max(how.wait, 0.001))
            params += [("index", str(how.index)), ("wait", wait)]
        return params


def _check_read(path: str, how: Read) -> None:
    """Report the read options that the agent would silently ignore."""
    if not hasattr(how, "wait"):
        raise TypeError(
            f"how must be a Read, such as Read(index=5), not {type(how).__name__}"
        )
    if isinstance(how.wait, str):
        raise TypeError(f"wait must be a number of seconds, not {how.wait!r}")
    optional_text("filter", how.filter)
    if not path.startswith(("/v1/catalog/", "/v1/health/")):
        for name in ("peer", "node_meta"):
            if getattr(how, name):
                raise ArgumentError(f"{name} applies only to catalog and health reads")
    if how.filter and path.startswith("/v1/kv"):
        # A caller can share one ``Read`` between its health and KV calls.
        warn_once("filter does not apply to KV reads")


def given(**values: object) -> list[tuple[str, str]]:
    """Return query parameters for the values that are not ``None``."""
    return [(name, str(value)) for name, value in values.items() if value is not None]


def merged(fields: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Replace some fields of a JSON object. Like the agent, this ignores their case."""
    changed = {name.lower() for name in changes}
    return {**{k: v for k, v in fields.items() if k.lower() not in changed}, **changes}


def decode[T](
    decoder: msgspec.json.Decoder[T],
    response: Response,
    statuses: tuple[int, ...] = (200,),
) -> T:
    """Decode the JSON body of a response that has one of ``statuses``.

    Raises ApiError for any other status, and ProtocolError for an unexpected body.
    """
    if response.status not in statuses:
        raise error_of(response)
    try:
        return decoder.decode(response.body)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"unexpected response: {error}") from error


def encode(members: Mapping[str, Any]) -> bytes:
    """Encode a JSON request body, omitting the fields that are ``None``."""
    fields = {name: item for name, item in members.items() if item is not None}
    return msgspec.json.encode(fields)
