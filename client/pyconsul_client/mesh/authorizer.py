"""Authorize mesh connections to a service, using a local copy of its intentions.

Blocking queries keep the copy up to date. A connection therefore needs no request to
the agent, and authorization keeps working while the agent is unreachable.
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
    BY_ACLS,
    BY_DEFAULT_POLICY,
    WILDCARD,
    Decision,
    DefaultPolicy,
    NotAServiceError,
    caller,
    decide,
    peer_of,
)
from .names import ServiceName

if TYPE_CHECKING:
    from ..client import Client
    from .identity import Identity
    from .peers import PeerTrust
    from .shared_queries import SharedQueries

_RETRY_S = 1.0
_UNUSED_SERVICE = "no-service-has-this-name"
_MATCHED = "Matched "


class Intention(Record, frozen=True, kw_only=True):
    """A rule on whether ``source_name`` can connect to ``destination_name``."""

    source_ns: str = msgspec.field(name="SourceNS", default="")
    source_name: str = ""
    destination_ns: str = msgspec.field(name="DestinationNS", default="")
    destination_name: str = ""
    action: str = ""
    permissions: Sequence[object] | None = None
    precedence: int = 0
    source_peer: str = ""
    jwt: dict[str, object] | None = msgspec.field(name="JWT", default=None)
    description: str = ""


class _AuthorizeResponse(Record, frozen=True, kw_only=True):
    authorized: bool = False
    reason: str = ""


_RESPONSE = msgspec.json.Decoder(_AuthorizeResponse)


class IntentionAuthorizer:
    """Authorizes connections to one service.

    The ``on_change`` callbacks run whenever the intentions or the default policy
    change. With an ``identity``, callers from any other trust domain are denied, except
    for those of the cluster peers in ``peers``.
    """

    def __init__(
        self,
        client: Client,
        followed: SharedQueries,
        service: str,
        identity: Identity | None = None,
        peers: PeerTrust | None = None,
    ) -> None:
        self.service = service
        self.on_change: list[Callable[[], None]] = []
        self.changes = 0
        """The number of times that the intentions or the default policy have
        changed.
        """
        self._client = client
        self._identity = identity
        self._peers = peers
        self._queries = followed
        self._query = Query(
            "/v1/connect/intentions/match",
            (("by", "destination"), ("name", service)),
        )
        self._intentions: list[Intention] = []
        self._default = DefaultPolicy(allows=False, has_acls=True)
        self._default_task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Load the intentions and start watching them; raises ``ClientError``."""
        await self._queries.first(self._query)
        self._queries.follow(self._query, self._changed)
        if self._peers is not None:
            self._peers.on_change.append(self._changed)
        # An update during the wait replaces the task, so wait in a loop.
        while self._default_task is not None and not self._default_task.done():
            await asyncio.wait([self._default_task])

    def stop(self) -> None:
        """Stop watching the intentions."""
        self._queries.unfollow(self._query, self._changed)
        if self._peers is not None and self._changed in self._peers.on_change:
            self._peers.on_change.remove(self._changed)
        if self._default_task is not None:
            self._default_task.cancel()

    def decide(self, uri: str, peer: str = "") -> Decision[Intention]:
        """Authorize a client by the SPIFFE URI of its already verified certificate.

        ``peer`` is the lowercase name of the cluster peer whose roots verified the
        certificate, if any.
        """
        try:
            name = caller(uri)
        except NotAServiceError as error:
            return Decision(False, str(error))
        own = self._identity.trust_domain if self._identity else name.trust_domain
        if peer:
            if self._peers is None or peer not in self._peers.bundles:
                return Decision(False, f"The service is not exported to {peer}")
            own = self._peers.bundles[peer].trust_domain
        if name.trust_domain.lower() != own.lower():
            return Decision(False, f"Trust domain {name.trust_domain} is not {own}")
        return decide(self._intentions, name.service, self._default, peer)

    def _changed(self) -> None:
        result = msgspec.convert(
            self._queries.data(self._query) or {}, dict[str, list[Intention] | None]
        )
        self._intentions = result.get(self.service) or []
        if self._default_task is not None:
            self._default_task.cancel()
            self._default_task = None
        bundles = self._peers.bundles if self._peers else {}
        domains = {"": "any"} | {peer: b.trust_domain for peer, b in bundles.items()}
        for rule in self._intentions:
            if rule.source_name == WILDCARD:  # That cluster never gets the default.
                domains.pop(peer_of(rule), None)
        if domain := next(iter(domains.values()), ""):
            self._default_task = asyncio.create_task(self._fetch_default(domain))
        self._notify()

    def _notify(self) -> None:
        self.changes += 1
        for changed in list(self.on_change):
            changed()

    async def _fetch_default(self, domain: str) -> None:
        """Fetch the default policy, which applies when no intention matches.

        Only the agent knows that policy, so this asks the agent to authorize a
        connection from a service that does not exist, in the trust domain ``domain``.
        """
        name = ServiceName(
            trust_domain=domain, datacenter="any", service=_UNUSED_SERVICE
        )
        body = msgspec.json.encode({"Target": self.service, "ClientCertURI": name.uri})
        while True:
            try:
                response = await self._client.transport.request(
                    "POST", "/v1/agent/connect/authorize", body=body
                )
                if response.status == 200:
                    result = _RESPONSE.decode(response.body)
                    # The agent's cache might still contain a deleted intention.
                    if not result.reason.startswith(_MATCHED):
                        break
            except ClientError, msgspec.MsgspecError:
                pass  # Keep the last known default.
            await asyncio.sleep(_RETRY_S)
        by_acls = result.reason == BY_ACLS
        # An unknown reason must never turn the agent's denial into an approval.
        is_explicit = result.reason == BY_DEFAULT_POLICY or not (
            by_acls or result.authorized
        )
        default = DefaultPolicy(result.authorized, by_acls, is_explicit)
        if default != self._default:
            self._default = default
            self._notify()
