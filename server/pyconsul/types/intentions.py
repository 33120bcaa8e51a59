"""Intentions, which allow or deny traffic between services, and their RPC messages.

Wire names and fields follow ``rpc-schema.json``. Intentions are stored as
``service-intentions`` config entries, one per destination.
"""

from __future__ import annotations

import hashlib
from typing import Annotated

import msgspec

from pyconsul.types.field_table import Trait
from pyconsul.types.gotime import Time
from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import Record

WILDCARD = "*"
NAMESPACE = "default"


class IntentionHTTPHeaderPermission(Record, frozen=True, kw_only=True):
    """An L7 intention's match condition on one HTTP request header."""

    name: str = ""
    present: bool = False
    exact: str = ""
    prefix: str = ""
    suffix: str = ""
    regex: str = ""
    invert: bool = False


class IntentionHTTPPermission(Record, frozen=True, kw_only=True):
    """Matches HTTP requests by path, headers and method."""

    path_exact: str = ""
    path_prefix: str = ""
    path_regex: str = ""
    header: list[IntentionHTTPHeaderPermission] | None = None
    methods: list[str] | None = None


class IntentionJWTClaimVerification(Record, frozen=True, kw_only=True):
    """A claim that a JSON Web Token must have."""

    path: list[str] | None = None
    """The keys that lead to the claim, such as `["perms", "role"]`."""
    value: str = ""
    """The claim must equal this string."""


class IntentionJWTProvider(Record, frozen=True, kw_only=True):
    """An accepted issuer of JSON Web Tokens."""

    name: str = ""
    """The name of a `jwt-provider` entry."""
    verify_claims: list[IntentionJWTClaimVerification] | None = None
    """Claims that the token must have, all of which must match."""


class IntentionJWTRequirement(Record, frozen=True, kw_only=True):
    """The JSON Web Token that requests must present."""

    providers: list[IntentionJWTProvider] | None = None
    """The token can come from any of these providers."""

    @property
    def provider_names(self) -> list[str]:
        """The names of the providers."""
        return [provider.name for provider in self.providers or ()]


_JWT = Annotated[IntentionJWTRequirement | None, Trait.NEWER]


class IntentionPermission(Record, frozen=True, kw_only=True):
    """An L7 permission that allows or denies the matching HTTP requests."""

    action: str = ""
    http: IntentionHTTPPermission | None = msgspec.field(name="HTTP", default=None)
    jwt: _JWT = msgspec.field(name="JWT", default=None)


class Intention(Record, frozen=True, kw_only=True):
    """A rule that allows or denies traffic from a source service to a destination.

    An intention has either ``permissions`` or an ``action``. Only legacy (pre-1.9)
    intentions have ``id``, ``meta`` and the timestamps.
    """

    id: str = msgspec.field(name="ID", default="")
    description: str = ""
    source_ns: str = msgspec.field(name="SourceNS", default="")
    source_name: str = ""
    destination_ns: str = msgspec.field(name="DestinationNS", default="")
    destination_name: str = ""
    source_peer: Annotated[str, Trait.NEWER] = ""
    source_sameness_group: Annotated[str, Trait.NEWER] = ""
    """The group from whose source this intention for one member was derived."""
    source_type: str = ""
    action: str = ""
    permissions: list[IntentionPermission] | None = None
    jwt: _JWT = msgspec.field(name="JWT", default=None)
    meta: dict[str, str] | None = None
    precedence: int = 0
    created_at: Time = Time(0)
    updated_at: Time = Time(0)
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0

    @property
    def is_l7(self) -> bool:
        """Whether the intention can allow only single requests."""
        return bool(self.permissions or (self.jwt and self.action == "allow"))

    def jwt_providers(self) -> list[str]:
        """Return the JWT providers of the permissions and of the intention."""
        required = [
            *(permission.jwt for permission in self.permissions or ()),
            self.jwt,
        ]
        return [name for jwt in required if jwt for name in jwt.provider_names]


def precedence(source: str, destination: str) -> int:
    """Return an intention's precedence; among matching intentions, the highest applies.

    An exact destination name outranks an exact source name, because the operator of the
    destination service decides who may connect.
    """
    exact = 9 if destination != WILDCARD else 6
    return exact - 1 if source == WILDCARD else exact


def precedence_key(intention: Intention) -> tuple[int, str, str, str]:
    """Return the sort key that orders intentions by descending precedence."""
    source = intention.source_peer, intention.source_name
    return -intention.precedence, *source, intention.destination_name


def intention_hash(intention: Intention) -> bytes:
    """Return the content hash that detects changes to a legacy intention.

    The result equals the hash that Consul 1.20 reports for the same intention.
    """
    names = (
        *(intention.id, intention.description),
        *(intention.source_ns, intention.source_name),
        *(intention.destination_ns, intention.destination_name),
        *(intention.source_type, intention.action),
    )
    meta = (key + value for key, value in sorted((intention.meta or {}).items()))
    data = (
        "".join(names).encode("utf-8", "surrogateescape")
        + intention.precedence.to_bytes(8, "little", signed=True)
        + "".join(meta).encode("utf-8", "surrogateescape")
    )
    return hashlib.blake2b(data, digest_size=32).digest()


class SourceIntention(Record, frozen=True, kw_only=True):
    """One item of the ``Sources`` list in a ``service-intentions`` config entry.

    It is the intention from the source service ``name`` to the entry's service.
    """

    name: str = ""
    action: str = ""
    permissions: list[IntentionPermission] | None = None
    precedence: int = 0
    legacy_id: str = msgspec.field(name="LegacyID", default="")
    type: str = ""
    description: str = ""
    legacy_meta: dict[str, str] | None = None
    legacy_create_time: Time | None = None
    legacy_update_time: Time | None = None


class NamedService(Record, frozen=True, kw_only=True):
    """The source or destination service of an intention."""

    name: str = ""


class IntentionMutation(Record, frozen=True, kw_only=True):
    """A change to one intention in its destination's ``service-intentions`` entry.

    The intention is identified by ``id``, or by its source and destination names. It is
    deleted if ``value`` is ``None``.
    """

    id: str = msgspec.field(name="ID", default="")
    destination: NamedService = NamedService()
    source: NamedService = NamedService()
    value: SourceIntention | None = None


class IntentionRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Intention.Apply``, and also the body of its Raft command.

    To address an intention by ID, ``op`` is ``create``, ``update`` or ``delete``. To
    address it by source and destination name, ``op`` is ``upsert`` or ``delete``.

    RPC callers put the intention in the ``intention`` field. A Raft command describes
    the change in the ``mutation`` field instead, unless the command has the legacy
    (pre-1.9) format.
    """

    op: str = ""
    intention: Intention | None = None
    mutation: IntentionMutation | None = None


class Intentions(Record, frozen=True, kw_only=True):
    """Reply of ``Intention.List`` (``IndexedIntentions`` on the wire).

    ``data_origin`` is ``config``, or ``legacy`` if the intentions are still stored in
    the pre-1.9 format.
    """

    intentions: list[Intention] = msgspec.field(default_factory=list[Intention])
    data_origin: str = ""


class IntentionListRequest(QueryOptions, frozen=True, kw_only=True):
    """The request for the RPC method ``Intention.List``, which lists intentions.

    ``legacy`` selects only legacy (pre-1.9) intentions, which are those that have IDs.
    """

    legacy: bool = False
    only_destination: Annotated[str, Trait.NEWER] = ""
    """The service whose intentions, with those of ``*``, the reply must include."""


class IntentionMatchEntry(Record, frozen=True, kw_only=True):
    """The name of a service for which ``Intention.Match`` looks up intentions."""

    namespace: str = ""
    name: str = ""
    partition: Annotated[str, Trait.NEWER] = ""
    """Only a caller that can tell a peer's source from a local one sets it."""


class IntentionQueryMatch(Record, frozen=True, kw_only=True):
    """Selects intentions by service; ``type`` is ``source`` or ``destination``."""

    type: str = ""
    entries: list[IntentionMatchEntry] | None = None
    enforces_extensions: Annotated[bool, Trait.NEWER] = False
    """Set by pyconsul's xDS server, which denies where it cannot run an extension."""
    with_sameness_groups: Annotated[bool | None, Trait.NEWER] = None
    """Current Consul agents always send this field (observed), and pyconsul never."""

    @property
    def runs_extensions(self) -> bool:
        """Whether the caller's Envoy sidecars apply Envoy extensions."""
        return self.enforces_extensions or self.with_sameness_groups is not None


class IntentionQueryCheck(Record, frozen=True, kw_only=True):
    """A query for whether a source service may connect to a destination service."""

    source_ns: str = msgspec.field(name="SourceNS", default="")
    source_name: str = ""
    destination_ns: str = msgspec.field(name="DestinationNS", default="")
    destination_name: str = ""
    source_type: str = ""


class IntentionQueryExact(Record, frozen=True, kw_only=True):
    """Identifies one intention by its exact source and destination names."""

    source_ns: str = msgspec.field(name="SourceNS", default="")
    source_name: str = ""
    destination_ns: str = msgspec.field(name="DestinationNS", default="")
    destination_name: str = ""
    source_peer: Annotated[str, Trait.NEWER] = ""


class IntentionQueryRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Intention.Match``, ``Intention.Check`` and ``Intention.Get``.

    The caller sets ``match`` for ``Intention.Match``, ``check`` for
    ``Intention.Check``, and ``intention_id`` or ``exact`` for ``Intention.Get``.
    """

    intention_id: str = msgspec.field(name="IntentionID", default="")
    match: IntentionQueryMatch | None = None
    check: IntentionQueryCheck | None = None
    exact: IntentionQueryExact | None = None
