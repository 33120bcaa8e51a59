"""The types that UI pages use: ``Page``, ``PageRequest`` and the response types.

See ``docs/design/ui.md``.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from pyconsul.acl.permissions import Permission
from pyconsul.calls.cache import Version
from pyconsul.calls.methods import LEADER_ONLY_READS, METHODS
from pyconsul.calls.token_cell import token_cells
from pyconsul.calls.watch import await_call
from pyconsul.http.app import HttpApp, LogEntry
from pyconsul.http.options import HttpOptions
from pyconsul.http.routing import Query
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.messages import Caller, QueryOptions, Reply
from pyconsul.types.records import CLOCK_TOLERANCE
from pyconsul.types.timeline.records import Timeline
from pyconsul.ui.blocked_endpoints import BlockedError, check_endpoint
from pyconsul.ui.diagnoses import TokenDiagnosis
from pyconsul.ui.forms import Form
from pyconsul.ui.missing_reads import MissingReads
from pyconsul.ui.urls import escape_path, relative_root, segment
from pyconsul.ui.urls import query as query_text
from pyconsul_support.redaction import SecretStr, hide_secrets

OPTIONAL_READ_TIMEOUT_S = 1.0
REMOTE_READ_TIMEOUT_S = 3.0
"""The same for another datacenter, which can be several slow round trips away."""


class DeniedError(PermissionDeniedError):
    """The user's token lacks a permission; ``rule`` is the ACL rule that it needs."""

    def __init__(self, rule: str, what: str = "") -> None:
        super().__init__()
        self.rule = rule
        self.what = what


@dataclass(frozen=True, slots=True)
class TemplateResponse:
    """A page response that is rendered from an HTML template.

    ``make`` returns the template's context and is called in the UI's worker thread.
    Only the response to a form can have ``cookies``, which work as in ``Redirect``.
    """

    template: str
    make: Callable[[], Mapping[str, Any]]
    status: int = 200
    cookies: Mapping[str, str] = field(default_factory=dict[str, str])


@dataclass(frozen=True, slots=True)
class Redirect:
    """A redirect to ``address``, which is relative to the current page.

    ``cookies`` are set with the redirect. An empty value deletes the cookie.
    """

    address: str
    cookies: Mapping[str, str] = field(default_factory=dict[str, str])


@dataclass(frozen=True, slots=True)
class Download:
    """A UI response that makes the browser download ``data`` as the file ``name``.

    Only a page that is declared with ``live=False`` can return it.
    """

    name: str
    data: bytes


Outcome = TemplateResponse | Redirect | Download


@dataclass(frozen=True, slots=True)
class Page:
    """The definition of a UI page under ``/ui/DATACENTER/``.

    - ``path`` is the URL pattern. A ``{}`` segment matches any one segment, and a final
      ``*`` matches the rest of the path. The matches are in ``PageRequest.names``.
    - ``show`` handles GET requests, and ``act`` handles form submissions.
    - ``menu`` is the page's label in the navigation, which is sorted by ``place``.
    - ``live=False`` disables live updates. Pages with forms must set it.
    - ``acl`` and ``write_acl`` declare the ACL permissions that ``show`` and ``act``
      need.
    """

    path: str
    show: Callable[[PageRequest], Awaitable[Outcome]]
    menu: str = ""
    place: int = 50
    act: Callable[[PageRequest, Form], Awaitable[Outcome]] | None = None
    live: bool = True
    acl: Permission | None = None
    write_acl: Permission | None = None


@hide_secrets
@dataclass(slots=True)
class PageRequest:
    """A request for a UI page, with the user's ACL token and the URL.

    It also records the RPC reads that the page makes, so that they can be watched for
    changes.
    """

    caller: Caller
    options: HttpOptions
    path: str
    """The path relative to the UI's root, such as ``dc1/services/web``."""
    datacenter: str
    names: tuple[str, ...]
    query: Query
    token: SecretStr = ""
    logged_in: bool = False
    """Whether the token comes from the user's login cookie."""
    theme: str = ""
    diagnose: Callable[[str], Awaitable[TokenDiagnosis | None]] | None = None
    """Returns the results of ``pyconsul doctor``'s checks for a token."""
    app: HttpApp | None = None
    """The agent's HTTP application, which has its log."""
    cookies: Mapping[str, list[str]] = field(default_factory=dict[str, list[str]])
    referrer: str = ""
    """The ``Referer`` header. Like ``cookies``, only pages with ``live=False`` can use
    it, because the page cache ignores it.
    """
    strict: bool = False
    """Whether to read from the leader, so that a user sees their own writes."""
    replies: list[tuple[str, QueryOptions, Reply]] = field(
        default_factory=list[tuple[str, QueryOptions, Reply]]
    )
    """The reads to watch for changes, as ``(method, arguments, reply)``."""
    version: Version | None = None
    """Detects changes to the state store data that this request reads. It is set only
    if the page is rendered for the page cache.
    """
    missing: MissingReads = field(default_factory=MissingReads)
    """The reads without a result. The page says that it is incomplete."""
    has_leader: bool = True
    max_age_s: float | None = None
    """Seconds until the page is stale. A page sets it if its data cannot be watched."""
    waits_s: list[float] = field(default_factory=list[float])
    """The duration of each successful read that another agent has served."""
    clock_offset: int = 0
    """Nanoseconds by which the servers' clock is ahead of this agent's clock."""

    @property
    def servers_time_s(self) -> float:
        """An estimate of other agents' CPU time. The fastest read shows the RTT."""
        return sum(self.waits_s) - len(self.waits_s) * min(self.waits_s, default=0.0)

    def now_ns(self) -> int:
        """Return the present on the servers' clock, which dates all recorded times."""
        return time.time_ns() + self.clock_offset

    async def read_clock(self) -> None:
        """Set ``clock_offset``, unless the clocks agree or the servers run Consul."""
        # The period is empty, so the response has only the time.
        with self.apart():
            empty = await self.read_or(
                Timeline(), "Internal.Timeline", follow=False, until=1, wants_now=True
            )
        offset = empty.now - time.time_ns() if empty.now else 0
        self.clock_offset = offset if abs(offset) > CLOCK_TOLERANCE else 0

    def cookie(self, name: str) -> str:
        """Return the value of a cookie, or ``""`` if it is not set."""
        return next(iter(self.cookies.get(name, ())), "")

    # -- data

    async def read(
        self, method: str, /, *, rule: str = "", follow: bool = True, **fields: Any
    ) -> Any:
        """Call a read RPC with the user's token and return its result.

        ``rule`` is the ACL rule to show if the call is denied. With ``follow``, the
        page is rendered again when the result changes.
        """
        return (await self.reply(method, rule=rule, follow=follow, **fields)).value

    async def reply(
        self, method: str, /, *, rule: str = "", follow: bool = True, **fields: Any
    ) -> Reply:
        """Call a read RPC as ``read`` does, and return the result with its index."""
        fields.setdefault("datacenter", self.datacenter)
        needs_leader = self.strict or method in LEADER_ONLY_READS
        fields.setdefault("allow_stale", not needs_leader)
        fields.setdefault("token", self.token)
        args: Any = METHODS[method].args(**fields)
        began = asyncio.get_running_loop().time()
        reply = await self._call(method, args, rule)
        # Reads from several datacenters would have different RTTs.
        if args.datacenter == self.datacenter and not self._is_served_here:
            self.waits_s.append(asyncio.get_running_loop().time() - began)
        self.has_leader = self.has_leader and reply.known_leader
        if follow and (reply.cells or reply.index):
            self.replies.append((method, args, reply))
            if self.version is not None:
                self.version.watch(reply.cells)
        return reply

    @property
    def _is_served_here(self) -> bool:
        return self.options.server and self.datacenter == self.options.datacenter

    def optional_timeout_s(self, datacenter: str) -> float:
        """Return how long a page waits for optional data from a datacenter."""
        is_local = datacenter in ("", self.options.datacenter)
        return OPTIONAL_READ_TIMEOUT_S if is_local else REMOTE_READ_TIMEOUT_S

    async def read_or[T](self, default: T, method: str, /, **fields: Any) -> T:
        """Call a read RPC for optional data on a UI page, and return its result.

        If the RPC fails or times out, return the fallback value that the caller passed
        as the first argument. The timeout is short because some RPCs take seconds to
        fail when the cluster has no leader. The failure is recorded in ``missing``.
        """
        try:
            async with asyncio.timeout(self.optional_timeout_s(self.datacenter)):
                return await self.read(method, **fields)
        except (ConsulError, TimeoutError) as error:
            self.missing.add(method, error)
            return default

    @contextmanager
    def apart(self) -> Generator[None]:
        """Keep reads that are not for the page's content out of ``missing``."""
        of_page, self.missing = self.missing, MissingReads()
        try:
            yield
        finally:
            self.missing = of_page

    async def read_log(self) -> list[LogEntry]:
        """Return the agent's latest log entries, as ``agent/monitor`` would allow."""
        assert self.app is not None
        self.need_endpoint("agent/monitor")
        resolver, node = self.app.resolver, self.options.node_name
        await token_cells(resolver, self.token)
        if not resolver.resolve(self.token).agent_read(node):
            raise DeniedError(f'agent "{node}" {{ policy = "read" }}')
        return self.app.recent_log()

    def need_endpoint(self, path: str) -> None:
        """Raise ``BlockedError`` if the agent blocks this path below ``/v1/``.

        Every call is checked anyway. Use this for data that no call's endpoint covers.
        """
        check_endpoint(self.options.block_endpoints, path)

    def need(self, found: object, rule: str) -> None:
        """Raise ``DeniedError`` if ACLs are enabled and the query result ``found`` is
        empty.

        Use this for lists that always have items, such as the list of nodes. ACLs
        filter lists silently, so such a list is empty only if the token lacks
        permission. ``rule`` is the required ACL rule, which the error page shows to the
        user.
        """
        if not found and self.options.acl_enabled:
            raise DeniedError(rule)

    async def write(self, method: str, /, *, rule: str = "", **fields: Any) -> Any:
        """Call a write RPC with the user's token and return its result."""
        fields.setdefault("datacenter", self.datacenter)
        args = METHODS[method].args(token=self.token, **fields)
        return (await self._call(method, args, rule)).value

    async def _call(self, method: str, args: Any, rule: str) -> Reply:
        try:
            return await await_call(self.caller, method, args)
        except BlockedError as error:
            self.missing.add(method, error)
            raise
        except PermissionDeniedError as error:
            if rule and type(error) is PermissionDeniedError:
                raise DeniedError(rule) from error
            raise

    # -- URLs

    @property
    def root(self) -> str:
        """The relative URL of the UI's root, where the static files are served."""
        return relative_root(self.path)

    def link(self, *names: str, rest: str | None = None, **values: object) -> str:
        """Return a page's relative URL: ``link("services", name, state="critical")``.

        Positional arguments become path segments, and other keywords become query
        parameters. ``rest`` is appended to the path and can contain slashes, as a KV
        key does.
        """
        parts = [self.datacenter, *names]
        address = self.root + "/".join(segment(part) for part in parts)
        if rest is not None:
            address += "/" + escape_path(rest)
        return address + query_text(values) if values else address

    def here(self, **values: object) -> str:
        """Return the current page's URL, with the keyword arguments as query
        parameters.

        The request's other query parameters are kept, except for ``page`` (the page
        number) and ``index`` (the long-poll hash).
        """
        params = {name: self.query.get(name) for name in self.query.names()}
        for name in ("index", "page"):
            params.pop(name, None)
        return query_text(params | values)
