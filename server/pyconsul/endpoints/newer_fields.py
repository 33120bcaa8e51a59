"""Protect the request fields that Consul 1.11 and later added from old servers.

A server silently drops the fields that its version lacks when it decodes a request.
While the cluster has such a server, ``check_call`` therefore rejects an RPC call that
sets one of those fields. The leader runs the check before each write, and every agent
runs it before it forwards a call. ``types/consul_versions.py`` has the versions.

In two cases, the field is removed and the call succeeds: if earlier releases also
accepted and dropped the field, or if a rejection would stop an agent from syncing
health checks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from pyconsul.acl.bindings import POLICY, TEMPLATED_POLICY
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.entry_kinds.exported_services import ExportedServices
from pyconsul.entry_kinds.registry import kind_named
from pyconsul.state.features import FEATURES, all_features
from pyconsul.types import wire_fields
from pyconsul.types.acl import (
    ACLBindingRuleSetRequest,
    ACLRoleSetRequest,
    ACLTokenSetRequest,
)
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.consul_versions import field_since
from pyconsul.types.field_table import newer_fields
from pyconsul.types.messages import CatalogQuery, RegisterRequest, TxnRequest
from pyconsul.types.prepared_queries import PreparedQueryRequest
from pyconsul.types.proxy_config import ProxyConfig
from pyconsul.types.records import HealthCheck, NodeService

LOCAL_WRITES = frozenset(("KVS.Apply", "Txn.Apply", "Catalog.Register"))
"""Frequent writes that no other datacenter replicates, so only local servers matter."""
_SETS = ("set", "cas")
_log = logging.getLogger("server")
_NEWER_IN_PROXY = tuple(field.name for field in newer_fields(ProxyConfig))


def newer_names(record: msgspec.Struct) -> list[str]:
    """Return the names of the fields that ``record`` sets but Consul 1.10 lacks.

    The names are spelled as in the RPC protocol.
    """
    names = [
        field.name
        for field in newer_fields(type(record))
        if getattr(record, field.attribute)
    ]
    if isinstance(record, NodeService) and record.proxy:
        for name in _NEWER_IN_PROXY:
            value = record.proxy.get(name)
            if any(value.values()) if isinstance(value, dict) else value:  # pyright: ignore[reportUnknownArgumentType, reportUnknownMemberType]
                names.append(f"Proxy.{name}")
    return names


def _reads_peer(args: object) -> bool:
    return isinstance(args, CatalogQuery) and bool(args.peer_name)


def check_call(older: OlderServers, method: str, args: Any, remote: str = "") -> None:
    """Raise ``BadRequestError`` if a server is too old to store a field of an RPC call.

    If a server is about to forward the call to another datacenter, ``remote`` is that
    datacenter's name.
    """
    if method in LOCAL_WRITES and not (older.behind or remote):
        return
    if _reads_peer(args):
        # An old server would return its local data.
        older.check("PeerName", label="The peer", remote=remote)
    for feature in all_features() if method == "ConfigEntry.Apply" else FEATURES:
        if method in feature.is_used_by and feature.is_used_by[method](args):
            older.check_feature(feature, remote)
    find_fields = _NEWER_FIELDS.get(method)
    if find_fields is not None:
        if method == "ConfigEntry.Apply" and args.entry.kind == ExportedServices.KIND:
            older.check_peering(replicated=True)
        for field in find_fields(args):
            older.check(
                field.name,
                label=field.label,
                replicated=field.replicated,
                remote=remote,
            )


def _unstorable(older: OlderServers, record: msgspec.Struct) -> list[str]:
    return [name for name in newer_names(record) if older.find(field_since(name))]


def storable[S: msgspec.Struct](older: OlderServers, record: S) -> S:
    """Return ``record`` without the fields that a local server would drop."""
    if not older.local or not (names := _unstorable(older, record)):
        return record
    zero = type(record)()
    changes = {
        field.attribute: getattr(zero, field.attribute)
        for field in newer_fields(type(record))
        if field.name in names
    }
    if isinstance(record, NodeService) and record.proxy:
        proxy = record.proxy.items()
        changes["proxy"] = {k: v for k, v in proxy if f"Proxy.{k}" not in names}
    return replace(record, **changes)


def storable_check(older: OlderServers, check: HealthCheck) -> HealthCheck:
    """Return ``check`` in a form that every server of the datacenter can store.

    If a server would drop the definition fields that were added after Consul 1.10, they
    are removed and a warning is logged.
    """
    names = _unstorable(older, check.definition) if older.local else []
    if not names or (server := older.find(max(map(field_since, names)))) is None:
        return check
    _log.warning(
        "dropped fields of a check definition that an older server cannot store: "
        "node=%s check=%s fields=%s server=%s",
        check.node,
        check.check_id,
        ",".join(names),
        server.name,
    )
    return replace(check, definition=storable(older, check.definition))


class _Field(NamedTuple):
    """A field that a request sets and that was added after Consul 1.10."""

    name: str
    replicated: bool = False
    """Whether the servers of other datacenters also store the record."""
    label: str = ""
    """How an error refers to the field, if not by ``name``."""


def _in_records(*records: msgspec.Struct | None) -> Iterator[_Field]:
    for record in records:
        if record is not None:
            yield from map(_Field, newer_names(record))


def _in_registration(args: RegisterRequest) -> Iterator[_Field]:
    return _in_records(args, args.service)


def _in_transaction(args: TxnRequest) -> Iterator[_Field]:
    for op in args.ops:
        if op.node is not None and op.node.verb in _SETS:
            yield from _in_records(op.node.node)
        if op.service is not None and op.service.verb in _SETS:
            yield from _in_records(op.service.service)


def _in_query(args: PreparedQueryRequest) -> Iterator[_Field]:
    if args.op != "delete" and args.query.service.failover.targets:
        yield _Field("Failover.Targets")
    if args.op != "delete" and args.query.service.peer:
        yield _Field("PeerName", label="Service.Peer")


def _in_token(args: ACLTokenSetRequest) -> Iterator[_Field]:
    if args.acl_token.templated_policies:
        yield _Field("TemplatedPolicies", replicated=not args.acl_token.local)


def _in_role(args: ACLRoleSetRequest) -> Iterator[_Field]:
    if args.role.templated_policies:
        yield _Field("TemplatedPolicies", replicated=True)


def _in_binding_rule(args: ACLBindingRuleSetRequest) -> Iterator[_Field]:
    bind_type = args.binding_rule.bind_type
    if bind_type in (POLICY, TEMPLATED_POLICY):
        yield _Field("BindType", label=f'BindType "{bind_type}"')


def _in_config_entry(args: ConfigEntryRequest) -> Iterator[_Field]:
    fields = kind_named(args.entry.kind).definitions()
    for field in wire_fields.newer_fields(fields, args.entry.fields):
        if field.definition is None or field.feature:
            continue
        if field.name not in wire_fields.TENANCY:
            yield _Field(field.name, replicated=True, label=field.path)


def _in_config_deletion(args: ConfigEntryRequest) -> Iterator[_Field]:
    if args.op == "delete-cas":
        yield _Field("delete-cas", label="The check-and-set index of a deletion")


def _in_list(args: Any) -> Iterator[_Field]:
    if args.filter:
        yield _Field("Filter", label="The filter")


_NEWER_FIELDS: Mapping[str, Callable[[Any], Iterator[_Field]]] = {
    "ACL.BindingRuleSet": _in_binding_rule,
    "ACL.RoleSet": _in_role,
    "ACL.TokenSet": _in_token,
    "Catalog.ListServices": _in_list,
    "Catalog.Register": _in_registration,
    "ConfigEntry.Apply": _in_config_entry,
    "ConfigEntry.Delete": _in_config_deletion,
    "ConfigEntry.List": _in_list,
    "PreparedQuery.Apply": _in_query,
    "Txn.Apply": _in_transaction,
}
