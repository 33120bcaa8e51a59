"""Who may connect to a service, from a copy of its intentions that stays fresh.

So a connection costs no question to the agent, and the answer is there while the
agent is not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from ..errors import ClientError
from ..queries import Query
from ..records import Record
from .intentions import (
    WILDCARD,
    Decision,
    Default,
    NotAServiceError,
    caller,
    decide,
)
from .names import ServiceName

if TYPE_CHECKING:
    from ..client import Client
    from .shared_queries import SharedQueries

_RETRY_S = 1.0
_NOBODY = "no-service-has-this-name"
_MATCHED = "Matched "
_BY_ACLS = "Default behavior configured by ACLs"


class Intention(Record, frozen=True, kw_only=True):
    """Whether ``source_name`` may connect to ``destination_name``."""

    source_ns: str = msgspec.field(name="SourceNS", default="")
    source_name: str = ""
    destination_ns: str = msgspec.field(name="DestinationNS", default="")
    destination_name: str = ""
    action: str = ""
    permissions: Sequence[object] | None = None
    precedence: int = 0


class _Answer(Record, frozen=True, kw_only=True):
    authorized: bool = False
    reason: str = ""


_ANSWER = msgspec.json.Decoder(_Answer)


class IntentionAuthorizer:
    """Decides about connections to a service; ``on_change`` tells of other rules."""

    def __init__(self, client: Client, followed: SharedQueries, service: str) -> None:
        self.service = service
        self.on_change: list[Callable[[], None]] = []
        self.changes = 0
        """How often the rules have changed."""
        self._client = client
        self._followed = followed
        self._query = Query(
            "/v1/connect/intentions/match",
            (("by", "destination"), ("name", service)),
        )
        self._intentions: list[Intention] = []
        self._default = Default(allows=False, has_acls=True)
        self._asking: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Get the rules; raises ``ClientError``."""
        await self._followed.first(self._query)
        self._followed.follow(self._query, self._changed)
        # Another answer meanwhile begins another question in place of this one.
        while self._asking is not None and not self._asking.done():
            await asyncio.wait([self._asking])

    def stop(self) -> None:
        """Follow nothing any more."""
        self._followed.leave(self._query, self._changed)
        if self._asking is not None:
            self._asking.cancel()

    def decide(self, uri: str) -> Decision[Intention]:
        """Decide about the owner of a certificate, whose chain has been checked."""
        try:
            name = caller(uri)
        except NotAServiceError as error:
            return Decision(False, str(error))
        return decide(self._intentions, name.service, self._default)

    def _changed(self) -> None:
        answer = msgspec.convert(
            self._followed.data(self._query) or {}, dict[str, list[Intention] | None]
        )
        self._intentions = answer.get(self.service) or []
        if self._asking is not None:
            self._asking.cancel()
            self._asking = None
        if not any(one.source_name == WILDCARD for one in self._intentions):
            self._asking = asyncio.create_task(self._ask_default())
        self._tell()

    def _tell(self) -> None:
        self.changes += 1
        for changed in list(self.on_change):
            changed()

    async def _ask_default(self) -> None:
        """Learn what holds for services that no intention names.

        Only the agent knows; it is asked about one that there is not.
        """
        name = ServiceName(trust_domain="any", datacenter="any", service=_NOBODY)
        body = msgspec.json.encode({"Target": self.service, "ClientCertURI": name.uri})
        while True:
            try:
                response = await self._client.transport.request(
                    "POST", "/v1/agent/connect/authorize", body=body
                )
                if response.status == 200:
                    answer = _ANSWER.decode(response.body)
                    # The agent's own copy may still have an intention that is gone.
                    if not answer.reason.startswith(_MATCHED):
                        break
            except (ClientError, msgspec.MsgspecError):
                pass  # what was known last holds
            await asyncio.sleep(_RETRY_S)
        default = Default(answer.authorized, has_acls=answer.reason == _BY_ACLS)
        if default != self._default:
            self._default = default
            self._tell()
