"""The features whose data Consul and earlier pyconsul releases would lose.

One ``Feature`` in ``FEATURES`` has these effects:

- A call that uses the feature is rejected while a server lacks it.
- While the state has the feature's data, such a server is not a Raft peer.
- A snapshot with that data is not restored while such a server is a member.
- ``pyconsul migrate status`` reports what a rollback to Consul would lose.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from itertools import starmap
from operator import attrgetter
from typing import TYPE_CHECKING, Any, cast

import msgspec

from pyconsul.entry_kinds.api_gateway import APIGateway
from pyconsul.entry_kinds.base import Entry
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.entry_kinds.sameness_group import uses_groups
from pyconsul.serf.consul import ServerInfo
from pyconsul.state.tables.declared import AUTH_METHODS, SYSTEM_METADATA, TOKENS
from pyconsul.types.acl import OIDC_KEY_NAME
from pyconsul.types.catalog_keys import LOCAL
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.consul_versions import Version, entry_kind_since
from pyconsul.types.field_table import FieldFeature
from pyconsul.types.messages import TxnRequest
from pyconsul.types.wire_fields import Field, newer_fields

if TYPE_CHECKING:
    from pyconsul.state.store import StateStore


class Feature(msgspec.Struct, frozen=True, kw_only=True):
    """A feature that needs state which some servers cannot store."""

    name: str
    """The subject of an error message, such as ``A TTL on a key``."""
    level: int
    """The first ``serf.consul.FEATURE_LEVEL`` that has the feature; 0 means 0.1."""
    is_used_by: Mapping[str, Callable[[Any], object]]
    """For each RPC method, whether a call's arguments use the feature.

    A call that removes the feature's data must not count, because it is how an operator
    makes room for an older server.
    """
    is_stored_in: Callable[[StateStore], object]
    """Whether the state has data of the feature. It runs on the event loop."""
    loss: str
    """What Consul would lose, as the object of "Consul would lose"."""
    replicated: bool = False
    """Whether the servers of other datacenters also store the data."""
    consul_since: Version | None = None
    """The first Consul version that has the feature, if any."""
    predates_support: bool = False
    """Whether earlier releases kept the data of a restored snapshot without using it.

    They then stay Raft peers, because an upgrade must not remove them.
    """
    keeps_consul_peers: bool = False
    """Whether Consul servers stay Raft peers, because one of them wrote the data."""

    def keeps(self, peer: ServerInfo) -> bool:
        """Return whether a Raft peer that lacks the feature stays a peer."""
        is_pyconsul = "nf" in peer.feature_flags
        return self.predates_support if is_pyconsul else self.keeps_consul_peers

    def is_missing_on(self, server: ServerInfo) -> bool:
        """Return whether a server lacks the feature."""
        level = server.feature_flags.get("nf")
        if level is not None:
            return level < self.level
        if not (server.is_consul or self.level):
            return False
        return self.consul_since is None or server.build < self.consul_since


def _has_oidc_methods(state: StateStore) -> bool:
    # Without the key, the methods are from Consul Enterprise, whose servers keep them.
    return state.table(SYSTEM_METADATA).find(OIDC_KEY_NAME) is not None and any(
        method.type == "oidc" for method in state.table(AUTH_METHODS).all()
    )


def _config_entries(name: str, *kinds: str) -> Feature:
    """Return the feature of config entry kinds that Consul added in one version."""
    return Feature(
        name=name,
        level=3,
        is_used_by={"ConfigEntry.Apply": lambda args: args.entry.kind in kinds},
        is_stored_in=lambda state: not state.config_kinds().isdisjoint(kinds),
        loss=f"the {', '.join(kinds)} config entries",
        replicated=True,
        predates_support=True,
        consul_since=entry_kind_since(kinds[0]),
    )


def _declared_in(fields: tuple[Field, ...]) -> Iterator[FieldFeature]:
    for field in fields:
        if field.feature:
            yield field.feature
        if isinstance(field.of, tuple):
            yield from _declared_in(field.of)


def field_features(kinds: Mapping[str, type[Entry]]) -> list[Feature]:
    """Return a feature for each ``FieldFeature`` in the fields of these entry kinds."""
    users: dict[FieldFeature, dict[str, type[Entry]]] = {}
    for name, kind in kinds.items():
        for declared in _declared_in(kind.definitions()):
            users.setdefault(declared, {})[name] = kind
    return [*starmap(_field_feature, users.items())]


def _field_feature(declared: FieldFeature, kinds: Mapping[str, type[Entry]]) -> Feature:
    roots = {
        name: tuple(f for f in kind.definitions() if declared in _declared_in((f,)))
        for name, kind in kinds.items()
    }

    def is_used_in(entry: ConfigEntry) -> bool:
        fields = roots.get(entry.kind, ())
        values = {field.name: entry.fields.get(field.name) for field in fields}
        return any(field.feature == declared for field in newer_fields(fields, values))

    return Feature(
        name=declared.name,
        level=declared.level,
        is_used_by={"ConfigEntry.Apply": lambda args: is_used_in(args.entry)},
        is_stored_in=lambda state: any(
            is_used_in(row.record) for row in state.config_entries().value
        ),
        loss=f'the setting "{declared.name}" in {" and ".join(kinds)} entries',
        replicated=True,
        consul_since=declared.consul_since,
        predates_support=True,
        keeps_consul_peers=True,
    )


def _has_null_item(value: object) -> bool:
    if isinstance(value, list):
        items = cast("list[object]", value)
        return None in items or any(map(_has_null_item, items))
    return any(map(_has_null_item, as_map(value).values()))


def _stops_consul(entry: ConfigEntry) -> bool:
    """Return whether a Consul 1.20 server exits when it decodes an entry (observed)."""
    return entry.kind == ProxyDefaults.KIND and _has_null_item(entry.fields)


def _has_http2_listener(entry: ConfigEntry) -> bool:
    listeners = APIGateway.of(entry).listeners if entry.kind == APIGateway.KIND else ()
    return any(one.protocol.lower() in ("http2", "grpc") for one in listeners or ())


def _has_token_names(state: StateStore) -> bool:
    return any(row.record.name for row in state.table(TOKENS).rows.values()) or any(
        method.token_name_format for method in state.table(AUTH_METHODS).all()
    )


def _sets_ttl(args: TxnRequest) -> bool:
    return any(op.kv is not None and op.kv.dir_ent.ttl for op in args.ops)


API_GATEWAYS = _config_entries(
    "An API gateway", "api-gateway", "http-route", "tcp-route", "inline-certificate"
)


SAMENESS_GROUPS = Feature(
    name="A sameness group",
    level=3,
    is_used_by={
        "ConfigEntry.Apply": lambda args: uses_groups(args.entry),
        # An older server would return its local instances.
        "Health.ServiceNodes": lambda args: args.sameness_group,
        "PreparedQuery.Apply": lambda args: (
            args.op != "delete" and args.query.service.sameness_group
        ),
    },
    is_stored_in=lambda state: (
        any(uses_groups(row.record) for row in state.config_entries().value)
        or any(query.service.sameness_group for query in state.prepared_queries().value)
    ),
    loss="the sameness groups, and the intentions, exports and failover that use them",
    replicated=True,
    predates_support=True,
)
OVERRIDES = Feature(
    name="An override",
    level=5,
    is_used_by={"Override.Apply": lambda args: not args.delete},
    is_stored_in=lambda state: state.catalog(LOCAL).overrides.rows,
    loss="the overrides",
)
CLOCK_RECORDS = Feature(
    name="A KV history that records clock jumps",
    level=4,
    is_used_by={},  # The leader starts to use it when every server has it.
    is_stored_in=lambda state: state.kv_history.dating is not None,
    loss="the KV history",
)
ZERO_WEIGHTS_SINCE = (1, 22, 6)
ZERO_WEIGHTS = Feature(
    name="A Weight of 0 in an http-route",
    level=5,
    is_used_by={},  # Earlier releases accepted it, so the leader stores 1 instead.
    is_stored_in=lambda state: any(
        HTTPRoute.of(row.record).has_zero_weight()
        for row in state.config_entries(HTTPRoute.KIND).value
    ),
    loss="the weights of 0 in http-route entries",
    replicated=True,
    consul_since=ZERO_WEIGHTS_SINCE,
    predates_support=True,
    keeps_consul_peers=True,
)
FEATURES: list[Feature] = [
    SAMENESS_GROUPS,
    API_GATEWAYS,
    _config_entries("A file system certificate", "file-system-certificate"),
    Feature(
        name="An OIDC auth method",
        level=3,
        is_used_by={
            "ACL.AuthMethodSet": lambda args: args.auth_method.type == "oidc",
            "ACL.OIDCAuthURL": lambda args: True,
        },
        is_stored_in=_has_oidc_methods,
        loss="the OIDC auth methods",
    ),
    Feature(
        name="An aws-iam auth method",
        level=4,
        is_used_by={"ACL.AuthMethodSet": lambda a: a.auth_method.type == "aws-iam"},
        is_stored_in=lambda state: any(
            method.type == "aws-iam" for method in state.table(AUTH_METHODS).all()
        ),
        loss="the aws-iam auth methods",
        consul_since=(1, 12),
        predates_support=True,
    ),
    _config_entries("A JWT provider", "jwt-provider"),
    Feature(
        name="A TTL on a key",
        level=3,
        is_used_by={"KVS.Apply": attrgetter("dir_ent.ttl"), "Txn.Apply": _sets_ttl},
        is_stored_in=lambda state: len(state.expiring_keys),
        loss="the TTLs of keys",
    ),
    Feature(
        name="KV history",
        level=3,
        is_used_by={
            "KVS.HistoryConfigure": lambda args: not args.disable,
            **dict.fromkeys(("KVS.Diff", "KVS.History", "KVS.Rollback"), bool),
        },
        is_stored_in=lambda state: state.kv_history.prefixes,
        loss="the KV history",
    ),
    CLOCK_RECORDS,
    OVERRIDES,
    Feature(
        name="A null in a list of the proxy-defaults Config",
        level=0,
        is_used_by={"ConfigEntry.Apply": lambda args: _stops_consul(args.entry)},
        is_stored_in=lambda state: any(
            _stops_consul(row.record)
            for row in state.config_entries(ProxyDefaults.KIND).value
        ),
        loss="the null items in the Config of proxy-defaults",
        replicated=True,
    ),
    ZERO_WEIGHTS,
    Feature(
        name="An API gateway listener for http2 or grpc",
        level=5,
        is_used_by={"ConfigEntry.Apply": lambda args: _has_http2_listener(args.entry)},
        is_stored_in=lambda state: any(
            _has_http2_listener(row.record)
            for row in state.config_entries(APIGateway.KIND).value
        ),
        loss="the http2 and grpc listeners of API gateways",
        replicated=True,
        consul_since=(2, 1),
        predates_support=True,
        keeps_consul_peers=True,
    ),
    Feature(
        name="A token's Name or a TokenNameFormat",
        level=5,
        is_used_by={
            "ACL.TokenSet": attrgetter("acl_token.name"),
            "ACL.AuthMethodSet": attrgetter("auth_method.token_name_format"),
        },
        is_stored_in=_has_token_names,
        loss="the names of tokens",
        replicated=True,
        consul_since=(1, 22, 7),
        predates_support=True,
        keeps_consul_peers=True,
    ),
]


def all_features() -> list[Feature]:
    """Return ``FEATURES`` and the features that config entry fields declare."""
    return [*FEATURES, *_entry_features()]


@cache
def _entry_features() -> list[Feature]:
    # This evaluates the fields of every kind, which would add 4 % to an agent's start.
    return field_features(KINDS)


def stored_features(state: StateStore) -> list[Feature]:
    """Return the features whose data the state has."""
    features = all_features() if state.config_entries().value else FEATURES
    return [feature for feature in features if feature.is_stored_in(state)]


def features_in_snapshot(chunks: Iterable[bytes]) -> list[Feature]:
    """Return the features whose data a ``state.bin`` has; raises ``MsgpackError``."""
    with restored(chunks) as state:
        return stored_features(state)


@contextmanager
def restored(chunks: Iterable[bytes]) -> Generator[StateStore]:
    """Load a ``state.bin`` into a temporary state store; raises ``MsgpackError``."""
    # Client agents use this module too, and must not load the state store.
    from pyconsul.state.store import StateStore

    state = StateStore()
    try:
        state.restore(chunks)
        yield state
    finally:
        state.free()
