"""What a page is, and what it is given: see ``docs/design/ui.md``."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

from pyconsul.http.options import HttpOptions
from pyconsul.http.routing import Query
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.messages import (
    Caller,
    DCSpecificRequest,
    QueryOptions,
    Reply,
    WriteOptions,
)
from pyconsul.ui.forms import Form
from pyconsul.ui.urls import query as query_text
from pyconsul.ui.urls import segment, tail, up

T = TypeVar("T")
PATIENCE_S = 1.0

W = TypeVar("W", bound=WriteOptions)


class DeniedError(PermissionDeniedError):
    """The visitor's token may not do this; ``rule`` is what it needs."""

    def __init__(self, rule: str, what: str = "") -> None:
        super().__init__()
        self.rule = rule
        self.what = what


@dataclass(frozen=True, slots=True)
class TemplateResponse:
    """A template and what it is given, which ``make`` returns beside the event loop."""

    template: str
    make: Callable[[], Mapping[str, Any]]
    status: int = 200


@dataclass(frozen=True, slots=True)
class Redirect:
    """On to another page; ``address`` is relative to this one.

    An empty cookie is taken away.
    """

    address: str
    cookies: Mapping[str, str] = field(default_factory=dict[str, str])


@dataclass(frozen=True, slots=True)
class Download:
    """Bytes for a file of the visitor; of a page that is not live."""

    name: str
    data: bytes


Outcome = TemplateResponse | Redirect | Download


@dataclass(frozen=True, slots=True)
class Page:
    """A page below ``/ui/DATACENTER/``.

    In ``path`` a part ``{}`` stands for any name, and ``*`` at the end for all that
    follows; ``PageRequest.names`` has them. With ``menu`` it is in the navigation, at
    ``place``. ``act`` takes its forms. Where ``live`` is false the page stays as it
    was loaded, which forms need.
    """

    path: str
    view: Callable[[PageRequest], Awaitable[Outcome]]
    menu: str = ""
    place: int = 50
    act: Callable[[PageRequest, Form], Awaitable[Outcome]] | None = None
    live: bool = True


@dataclass(slots=True)
class PageRequest:
    """One look at a page: whose it is, what it asks for, and what it has read."""

    caller: Caller
    options: HttpOptions
    path: str
    """Below the UI's path: ``dc1/services/web``."""
    datacenter: str
    names: tuple[str, ...]
    query: Query
    token: str = ""
    logged_in: bool = False
    """The token is the visitor's own, not the agent's."""
    theme: str = ""
    strict: bool = False
    """Read what the leader has, for who has just written."""
    replies: list[tuple[str, QueryOptions, Reply]] = field(
        default_factory=list[tuple[str, QueryOptions, Reply]]
    )
    """What a change of the page shows in."""
    has_leader: bool = True

    # -- data

    async def read(
        self,
        method: str,
        kind: type[QueryOptions] = DCSpecificRequest,
        /,
        *,
        rule: str = "",
        follow: bool = True,
        **fields: Any,
    ) -> Any:
        """Return what a call answers, with the visitor's token.

        ``rule`` is what a token needs for it, told to who may not. With ``follow``
        the page is made anew when the answer changes.
        """
        fields.setdefault("datacenter", self.datacenter)
        fields.setdefault("allow_stale", not self.strict)
        fields.setdefault("token", self.token)
        args = kind(**fields)
        reply = await self._call(method, args, rule)
        self.has_leader = self.has_leader and reply.known_leader
        if follow and (reply.cells or reply.index):
            self.replies.append((method, args, reply))
        return reply.value

    async def read_or(
        self,
        default: T,
        method: str,
        kind: type[QueryOptions] = DCSpecificRequest,
        /,
        **fields: Any,
    ) -> T:
        """Return what a call answers, or the default where the page can do without.

        It is not waited for long: without a leader some calls take seconds to fail.
        """
        try:
            async with asyncio.timeout(PATIENCE_S):
                return await self.read(method, kind, **fields)
        except (ConsulError, TimeoutError):
            return default

    def need(self, found: object, rule: str) -> None:
        """Refuse the page where an empty list can only mean a lack of rights.

        Lists leave out what a token may not see, and say nothing of it.
        """
        if not found and self.options.acl_enabled:
            raise DeniedError(rule)

    async def write(
        self, method: str, kind: type[W], /, *, rule: str = "", **fields: Any
    ) -> Any:
        """Change something with the visitor's token; return what the call answers."""
        fields.setdefault("datacenter", self.datacenter)
        reply = await self._call(method, kind(token=self.token, **fields), rule)
        return reply.value

    async def _call(self, method: str, args: Any, rule: str) -> Reply:
        try:
            reply = self.caller.call(method, args)
            return reply if isinstance(reply, Reply) else await reply
        except PermissionDeniedError as error:
            if rule and type(error) is PermissionDeniedError:
                raise DeniedError(rule) from error
            raise

    # -- addresses

    @property
    def root(self) -> str:
        """The way from here to the UI's path, where files are."""
        return up(self.path)

    def link(self, *names: str, rest: str | None = None, **values: object) -> str:
        """Return the address of a page: ``link("services", name, state="critical")``.

        ``rest`` is a name with slashes, such as a key, that ends the path.
        """
        parts = [self.datacenter, *names]
        address = self.root + "/".join(segment(part) for part in parts)
        if rest is not None:
            address += "/" + tail(rest)
        return address + query_text(values) if values else address

    def here(self, **values: object) -> str:
        """Return the address of this page with some parameters changed.

        What follows from them, the number of the table's page, is dropped.
        """
        kept = {name: self.query.get(name) for name in self.query.names()}
        for name in ("index", "page"):
            kept.pop(name, None)
        return query_text(kept | values)
