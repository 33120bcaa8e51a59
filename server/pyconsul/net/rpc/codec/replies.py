"""The irregular RPC replies, and the derivation of all other reply formats.

A reply on the wire does not state its consistency mode, so the decoders copy the mode
from the request. A reply also includes unhealthy instances, which the decoders remove
if the request asked only for passing instances (``?passing``).
"""

from __future__ import annotations

from functools import partial
from types import UnionType
from typing import Any, get_args, get_origin

from msgspec import Struct
from msgspec.structs import replace

from pyconsul.calls.method_spec import Custom, Empty, Field, Method, Rows, WithMeta
from pyconsul.net.rpc.codec import mesh_replies
from pyconsul.net.rpc.codec.reply_formats import (
    EMPTY,
    QUERY_NOT_FOUND,
    Codec,
    ReplyFormat,
    bare,
    identity,
    indexed,
    meta,
    meta_record,
    optional_row,
    record,
    record_list,
    reply_from_meta,
    row_list,
    with_meta,
)
from pyconsul.net.rpc.codec.row_format import RowFormat
from pyconsul.net.rpc.codec.values import (
    as_bool,
    as_list,
    as_map,
    as_text,
    as_uint,
    check_service_node_from_plain,
    check_service_node_to_plain,
    config_entry_from_plain,
    gateway_service_from_plain,
    gateway_service_to_plain,
    instance_from_plain,
    instance_to_plain,
    items,
    node_services_from_plain,
    pack_parts,
    plain_list,
    plain_rows,
    raw_parts,
    row_decoder,
    rows,
    services_by_id,
    services_listed,
    single_floats,
    tags_by_name,
    texts,
    time_from_plain,
)
from pyconsul.state.tables.config_entries import wire_entry
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.errors import NotFoundError
from pyconsul.types.gomsgpack import MsgpackError, Plain, from_plain, to_plain
from pyconsul.types.gotime import write_time
from pyconsul.types.internal import NodeInfo, ServiceDump
from pyconsul.types.messages import Reply, Row, TxnResponse
from pyconsul.types.operator import (
    SERF_STATUSES,
    AutopilotHealth,
    AutopilotState,
    KeyringResponse,
    ServerHealth,
    ServerState,
    Usage,
)
from pyconsul.types.prepared_queries import PreparedQuery, QueryDns, QueryResult
from pyconsul.types.records import (
    CheckServiceNode,
    DirEntry,
    Node,
    ServiceInstance,
)

# -- key-value


_CONDITIONAL_OPS = frozenset(("cas", "lock", "unlock", "delete-cas"))
"""The KV operations whose reply says whether they succeeded.

All other KV operations return false on the wire, even on success.
"""


def _applied_to_plain(reply: Reply, args: Any) -> bool:
    return args.op in _CONDITIONAL_OPS and reply.value is not False


def _applied_from_plain(plain: Any, args: Any) -> Reply:
    return Reply(as_bool(plain, "reply") or args.op not in _CONDITIONAL_OPS)


# -- health


_instances = row_list(
    "Nodes", check_service_node_to_plain, check_service_node_from_plain
)
_decode_instance = row_decoder(check_service_node_from_plain, CheckServiceNode)


def _healthy_from_plain(plain: Any, args: Any) -> Reply:
    reply = _instances.read(plain, args)
    if args.passing_only:
        reply.value = [row for row in reply.value if _passes(row)]
    return reply


def _passes(row: Row) -> bool:
    return all(check.status == "passing" for check in row.record.checks)


_healthy = ReplyFormat(
    _instances.write,
    _healthy_from_plain,
    many="Nodes",
    rows=RowFormat(
        check_service_node_to_plain,
        _decode_instance,
        filter_for=lambda args: _passes if args.passing_only else None,
    ),
)


def _dump_to_plain(reply: Reply, args: Any) -> Plain:
    dump: ServiceDump = reply.value
    return with_meta(
        reply,
        Gateways=plain_list(dump.gateways, gateway_service_to_plain),
        Nodes=plain_rows(dump.rows, check_service_node_to_plain),
        **({"ServiceCount": dump.service_count} if dump.service_count else {}),
    )


def _dump_from_plain(plain: Any, args: Any) -> Reply:
    held = as_map(plain, "reply")
    dump = ServiceDump(
        rows("Nodes", check_service_node_from_plain)(held.get("Nodes")),
        items(held.get("Gateways"), "Gateways", gateway_service_from_plain),
        as_uint(held.get("ServiceCount"), "ServiceCount"),
    )
    return reply_from_meta(dump, held, args)


_dump = ReplyFormat(
    _dump_to_plain,
    _dump_from_plain,
    many="Nodes",
    rows=RowFormat(
        check_service_node_to_plain,
        _decode_instance,
        rows_of=lambda dump: dump.rows,
        with_rows=lambda dump, rows: ServiceDump(
            rows, dump.gateways, dump.service_count
        ),
    ),
)


_nodes = record_list("Dump", NodeInfo)


def _nodes_to_plain(reply: Reply, args: Any) -> Plain:
    value: list[NodeInfo] | Usage = reply.value
    if isinstance(value, dict):
        return with_meta(reply, Usage=value)
    return _nodes.write(reply, args)


def _nodes_from_plain(plain: Any, args: Any) -> Reply:
    held = as_map(plain, "reply")
    if args.only_counts and "Usage" in held:
        return reply_from_meta(as_map(held["Usage"], "Usage"), held, args)
    return _nodes.read(held, args)


# -- sessions


def _session_to_plain(reply: Reply, args: Any) -> str:
    return reply.value if args.op == "create" else ""


def _session_from_plain(plain: Any, args: Any) -> Reply:
    text = as_text(plain, "reply")
    return Reply(text if args.op == "create" else True)


# -- prepared queries


def _result_to_plain(reply: Reply, args: Any) -> Plain:
    result: QueryResult | None = reply.value
    if result is None:
        raise NotFoundError(QUERY_NOT_FOUND)
    return with_meta(
        reply,
        Service=result.service,
        Nodes=plain_list(result.nodes, check_service_node_to_plain),
        DNS=to_plain(result.dns),
        Datacenter=result.datacenter,
        Failovers=result.failovers,
        **({"PeerName": result.peer_name} if result.peer_name else {}),
    )


def _result_from_plain(plain: Any, args: Any) -> Reply:
    held = as_map(plain, "reply")
    get = held.get
    result = QueryResult(
        service=as_text(get("Service"), "Service"),
        nodes=items(get("Nodes"), "Nodes", check_service_node_from_plain),
        dns=from_plain(as_map(get("DNS"), "DNS"), QueryDns),
        datacenter=as_text(get("Datacenter"), "Datacenter"),
        failovers=as_uint(get("Failovers"), "Failovers"),
        peer_name=as_text(get("PeerName"), "PeerName"),
    )
    return reply_from_meta(result, held, args)


def _explained_to_plain(reply: Reply, args: Any) -> Plain:
    if reply.value is None:
        raise NotFoundError(QUERY_NOT_FOUND)
    return with_meta(reply, Query=to_plain(reply.value))


def _explained_from_plain(plain: Any, args: Any) -> Reply:
    held = as_map(plain, "reply")
    query = from_plain(as_map(held.get("Query"), "Query"), PreparedQuery)
    return reply_from_meta(query, held, args)


_queries = record_list("Queries", PreparedQuery)


def _query_to_plain(reply: Reply, args: Any) -> Plain:
    if not reply.value:
        raise NotFoundError(QUERY_NOT_FOUND)
    return _queries.write(reply, args)


# -- transactions


def _txn_to_plain(value: TxnResponse) -> Plain:
    plain = to_plain(value)
    if not value.errors and not value.results:
        plain["Results"] = []  # In Consul, nil means that nothing was done (observed).
    return plain


def _txn_read_to_plain(reply: Reply, args: Any) -> Plain:
    return with_meta(reply, **_txn_to_plain(reply.value))


# -- config entries, encoded in one msgpack raw value


def _entry_to_plain(reply: Reply, args: Any) -> bytes:
    row: Row | None = reply.value
    if row is None:
        return pack_parts("", meta(reply))
    entry = row.record
    held = pack_parts(wire_entry(entry), single_floats=single_floats(entry))
    return pack_parts(entry.kind) + held + pack_parts(meta(reply))


def _entry_from_plain(plain: Any, args: Any) -> Reply:
    parts = raw_parts(plain, "reply")
    if len(parts) < 2:
        raise MsgpackError("msgpack decode error: reply: too few values")
    kind = as_text(parts[0], "Kind")
    row = Row(config_entry_from_plain(kind, parts[1])) if kind else None
    return reply_from_meta(row, as_map(parts[-1], "reply"), args)


def _entries_to_plain(reply: Reply, args: Any) -> bytes:
    entries = [row.record for row in reply.value]
    body = with_meta(
        reply, Entries=plain_list(entries, wire_entry) or [], Kind=args.kind
    )
    single = any(single_floats(entry) for entry in entries)
    return pack_parts(len(entries), args.kind, body, single_floats=single)


def _entries_from_plain(plain: Any, args: Any) -> Reply:
    parts = raw_parts(plain, "reply")
    if len(parts) != 3:
        raise MsgpackError("msgpack decode error: reply: expected three values")
    kind, held = as_text(parts[1], "Kind"), as_map(parts[2], "reply")
    entries = items(
        held.get("Entries"),
        "Entries",
        lambda entry: config_entry_from_plain(kind, entry),
    )
    return reply_from_meta([Row(entry) for entry in entries], held, args)


# -- events, keyrings, autopilot


def _fired_from_plain(plain: Any, args: Any) -> Reply:
    return reply_from_meta(True, as_map(plain, "reply"), args)


def _pool_to_plain(response: KeyringResponse) -> Plain:
    plain = to_plain(response)
    if not response.skipped:
        del plain["Skipped"]  # Consul has no such field.
    return plain


def _keyring_to_plain(reply: Reply, args: Any) -> Plain:
    plain = with_meta(reply, Responses=plain_list(reply.value, _pool_to_plain))
    # This is not a query, so the index is sent unchanged, even if it is 0.
    plain["Index"] = reply.index
    return plain


_keyring = record_list("Responses", KeyringResponse)


def _health_to_plain(health: AutopilotHealth) -> Plain:
    plain = to_plain(health)
    if health.servers:
        plain["Servers"] = [
            {**to_plain(server), "StableSince": write_time(server.stable_since)}
            for server in health.servers
        ]
    return plain


def _health_from_plain(plain: Any) -> AutopilotHealth:
    held = as_map(plain, "reply")
    servers = items(held.get("Servers"), "Servers", _server_health)
    bare = from_plain({**held, "Servers": None}, AutopilotHealth)
    return replace(bare, servers=servers)


def _server_health(plain: Any) -> ServerHealth:
    held = as_map(plain, "Servers")
    since = time_from_plain(held.get("StableSince"))
    return from_plain({**held, "StableSince": since}, ServerHealth)


def _state_to_plain(state: AutopilotState) -> Plain:
    return {
        **to_plain(replace(state, servers=[])),
        "Ext": None,
        "Leader": state.leader,
        "Servers": {
            server.health.id: _server_to_plain(server) for server in state.servers
        },
        "Voters": state.voters,
    }


def _server_to_plain(state: ServerState) -> Plain:
    """Encode a server's state in the format documented by ``raft-autopilot``."""
    health = state.health
    return {
        "Health": {
            "Healthy": health.healthy,
            "StableSince": write_time(health.stable_since),
        },
        "Server": {
            "Address": health.address,
            "Ext": None,
            "ID": health.id,
            "IsLeader": health.leader,
            "Meta": state.meta,
            "Name": health.name,
            "NodeStatus": health.serf_text,
            "NodeType": state.node_type,
            "RaftVersion": 3,
            "Version": health.version,
            # Consul ignores the remaining fields.
            "IsTargetVersion": health.is_target_version,
            "Pyconsul": health.pyconsul,
            "ReadReplica": health.read_replica,
            "RedundancyZone": health.redundancy_zone,
            "UpgradeVersion": health.upgrade_version,
            "ZoneNodeType": health.zone_node_type,
        },
        "State": health.raft_text,
        "Stats": {
            "LastContact": health.last_contact,
            "LastIndex": health.last_index,
            "LastTerm": health.last_term,
        },
    }


def _state_from_plain(plain: Any) -> AutopilotState:
    held = as_map(plain, "reply")
    servers = as_map(held.get("Servers"), "Servers").values()
    bare = from_plain({**held, "Servers": None}, AutopilotState)
    return replace(bare, servers=list(map(_read_server, servers)))


def _read_server(plain: Any) -> ServerState:
    held = as_map(plain, "Servers")
    server, stats, health = (
        as_map(held.get(name), name) for name in ("Server", "Stats", "Health")
    )
    status = as_text(server.get("NodeStatus"), "NodeStatus")
    state = as_text(held.get("State"), "State")
    merged = {
        **server,
        **stats,
        "Healthy": health.get("Healthy"),
        "StableSince": time_from_plain(health.get("StableSince")),
        "SerfStatus": SERF_STATUSES.index(status) if status in SERF_STATUSES else 0,
        "Leader": state == "leader",
        "Voter": state in ("leader", "voter"),
    }
    return ServerState(
        health=from_plain(merged, ServerHealth),
        meta=from_plain(server, Node).meta,
        read_replica=server.get("NodeType") == "read-replica",
    )


# -- the table


CUSTOM_FORMATS: dict[str, ReplyFormat] = {
    **mesh_replies.CUSTOM_FORMATS,
    "Catalog.ListServices": indexed("Services", identity, tags_by_name),
    "Catalog.NodeServiceList": indexed(
        "NodeServices", services_listed, node_services_from_plain
    ),
    "Catalog.NodeServices": indexed(
        "NodeServices", services_by_id, node_services_from_plain
    ),
    "ConfigEntry.Get": ReplyFormat(_entry_to_plain, _entry_from_plain),
    "ConfigEntry.List": ReplyFormat(_entries_to_plain, _entries_from_plain),
    "Health.ServiceNodes": _healthy,
    "Internal.ServiceGateways": _healthy,
    "Internal.EventFire": ReplyFormat(
        lambda reply, args: meta(reply), _fired_from_plain
    ),
    "Internal.KeyringOperation": ReplyFormat(_keyring_to_plain, _keyring.read),
    "Internal.NodeDump": ReplyFormat(
        _nodes_to_plain, _nodes_from_plain, many="Dump", has_large_items=True
    ),
    "Internal.ServiceDump": _dump,
    "KVS.Apply": ReplyFormat(_applied_to_plain, _applied_from_plain),
    "KVS.Get": optional_row("Entries", DirEntry),
    # Consul's servers return false if the request was not a CAS (observed).
    "Operator.AutopilotSetConfiguration": ReplyFormat(
        lambda reply, args: bool(reply.value),
        lambda plain, args: Reply(as_bool(plain, "reply") or not args.cas),
    ),
    "Operator.TransferLeader": bare(
        lambda value: {"Success": value},
        lambda plain: as_map(plain, "reply").get("Success") is True,
    ),
    "PreparedQuery.Execute": ReplyFormat(
        _result_to_plain, _result_from_plain, lambda: None
    ),
    "PreparedQuery.ExecuteRemote": ReplyFormat(_result_to_plain, _result_from_plain),
    "PreparedQuery.Explain": ReplyFormat(
        _explained_to_plain, _explained_from_plain, lambda: None
    ),
    "PreparedQuery.Get": ReplyFormat(
        _query_to_plain, _queries.read, list[PreparedQuery]
    ),
    "Session.Apply": ReplyFormat(_session_to_plain, _session_from_plain),
    "Txn.Apply": ReplyFormat(
        lambda reply, args: _txn_to_plain(reply.value),
        record(TxnResponse).read,
        try_decode=record(TxnResponse).try_decode,
    ),
    "Txn.Read": ReplyFormat(_txn_read_to_plain, meta_record(TxnResponse).read),
}
"""The formats of the methods that declare a ``Custom`` reply."""

_RECORD_CODECS: dict[type, Codec] = {
    **mesh_replies.RECORD_CODECS,
    AutopilotHealth: (_health_to_plain, _health_from_plain),
    AutopilotState: (_state_to_plain, _state_from_plain),
    CheckServiceNode: (check_service_node_to_plain, check_service_node_from_plain),
    GatewayService: (gateway_service_to_plain, gateway_service_from_plain),
    ServiceInstance: (instance_to_plain, instance_from_plain),
}
"""The codecs of the records whose fields differ from their fields on the wire."""


def reply_format(method: Method) -> ReplyFormat:
    """Return the wire format of the reply that a method declares."""
    match method.reply:
        case Custom():
            return CUSTOM_FORMATS[method.name]
        case Empty():
            return EMPTY
        case Field(name, value_type, has_large_items, summary):
            field = indexed(name, *_codec(value_type, name))
            field = field if summary is None else _or_summary(field, summary)
            return replace(field, has_large_items=has_large_items)
        case Rows(name, kind):
            is_regular = kind not in _RECORD_CODECS
            return row_list(name, *_codec(kind, name), kind if is_regular else None)
        case WithMeta(kind):
            return meta_record(kind)
        case type() as kind if issubclass(kind, Struct) and kind not in _RECORD_CODECS:
            return record(kind)
        case value_type:
            return bare(*_codec(value_type, "reply"))


def _or_summary(listing: ReplyFormat, kind: type[Struct]) -> ReplyFormat:
    """Extend a format with the field ``Summary``, which only pyconsul sends."""

    def write(reply: Reply, args: Any) -> Plain:
        if isinstance(reply.value, kind):
            return with_meta(reply, Summary=to_plain(reply.value))
        return listing.write(reply, args)

    def read(plain: Any, args: Any) -> Reply:
        held = as_map(plain, "reply")
        if "Summary" in held:
            return reply_from_meta(from_plain(held["Summary"], kind), held, args)
        return listing.read(held, args)

    return replace(listing, write=write, read=read)


def _codec(hint: Any, what: str) -> Codec:
    """Return the codec for values of a type; ``what`` names the field in errors.

    Empty lists and maps are encoded as nil, as in Go.
    """
    origin, parts = get_origin(hint), get_args(hint)
    if origin is list:
        write, read = _codec(parts[0], what)
        if parts[0] is str:
            return lambda value: value or None, partial(texts, what=what)
        if get_origin(parts[0]) is list:  # A nil item is an empty list.
            return (
                partial(plain_list, write=write),
                lambda plain: list(map(read, as_list(plain, what))),
            )
        return (partial(plain_list, write=write), partial(items, what=what, read=read))
    if origin is dict:
        write, read = _codec(parts[1], what)
        return (
            lambda value: {key: write(item) for key, item in value.items()} or None,
            lambda plain: {
                as_text(key, what): read(item)
                for key, item in as_map(plain, what).items()
            },
        )
    if origin is UnionType:
        write, read = _codec(parts[0], what)
        return (
            lambda value: None if value is None else write(value),
            lambda plain: None if plain is None else read(plain),
        )
    if hint is None:
        return identity, identity
    if hint is str:
        return identity, partial(as_text, what=what)
    if hint is bool:
        return bool, partial(as_bool, what=what)
    return _RECORD_CODECS.get(hint) or (to_plain, lambda plain: from_plain(plain, hint))
