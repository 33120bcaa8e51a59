"""The irregular wire formats of the replies to the service mesh RPC methods."""

from __future__ import annotations

from typing import Any

from pyconsul.mesh.chain_records import DiscoveryChain
from pyconsul.net.rpc.codec import auto_config
from pyconsul.net.rpc.codec.reply_formats import (
    Codec,
    ReplyFormat,
    bare,
    identity,
    indexed,
    meta,
    meta_record,
    reply_from_meta,
    with_meta,
)
from pyconsul.net.rpc.codec.values import (
    as_bool,
    as_map,
    as_text,
    as_uint,
    checks_from_plain,
    config_entry_from_plain,
    gateway_service_from_plain,
    gateway_service_to_plain,
    items,
    pack_parts,
    plain_list,
    raw_parts,
    single_floats,
)
from pyconsul.state.tables.config_entries import wire_entry
from pyconsul.types.gomsgpack import MsgpackError, Plain, from_plain, to_plain
from pyconsul.types.intentions import Intentions
from pyconsul.types.mesh import (
    ServiceConfig,
    ServiceInfo,
)
from pyconsul.types.messages import Reply, Row
from pyconsul.types.records import Node, NodeService

# -- config entries of mixed kinds, encoded in one msgpack raw value


def _entries_to_plain(reply: Reply, args: Any) -> bytes:
    rows: list[Row] = reply.value
    parts = [pack_parts(len(rows))]
    for row in rows:
        entry = row.record
        body = pack_parts(wire_entry(entry), single_floats=single_floats(entry))
        parts += (pack_parts(entry.kind), body)
    return b"".join(parts) + pack_parts(meta(reply))


def _entries_from_plain(plain: Any, args: Any) -> Reply:
    parts = raw_parts(plain, "reply")
    count = as_uint(parts[0], "reply") if parts else 0
    if len(parts) != 2 * count + 2:
        raise MsgpackError("msgpack decode error: reply: entry count does not match")
    rows = [
        Row(config_entry_from_plain(as_text(kind, "Kind"), entry))
        for kind, entry in zip(parts[1:-1:2], parts[2:-1:2], strict=True)
    ]
    return reply_from_meta(rows, as_map(parts[-1], "reply"), args)


def _deleted_to_plain(reply: Reply, args: Any) -> Plain:
    return {"Deleted": bool(reply.value)} if args.op == "delete-cas" else {}


def _deleted_from_plain(plain: Any, args: Any) -> Reply:
    # A server that omits the field has deleted the entry.
    return Reply(as_bool(as_map(plain, "reply").get("Deleted", True), "Deleted"))


def _chain_to_plain(reply: Reply, args: Any) -> Plain:
    chain: DiscoveryChain = reply.value
    members = to_plain(chain)
    if chain.entries is None:  # Consul's servers omit the field.
        del members["Entries"]
    if chain.chain is not None and chain.chain.auto_virtual_ips:
        members["Chain"].setdefault("ManualVirtualIPs", [])
    return with_meta(reply, **members)


def _config_to_plain(reply: Reply, args: Any) -> bytes:
    members = to_plain(reply.value)
    if peered := members.pop("PeeredConfigs", None):
        members["UpstreamConfigs"] = peered
    return pack_parts(with_meta(reply, **members))


def _config_from_plain(plain: Any, args: Any) -> Reply:
    parts = raw_parts(plain, "reply")
    if len(parts) != 1:
        raise MsgpackError("msgpack decode error: reply: expected one value")
    body = as_map(parts[0], "reply")
    if isinstance(body.get("UpstreamConfigs"), list):
        body["PeeredConfigs"] = body.pop("UpstreamConfigs")
    return reply_from_meta(from_plain(body, ServiceConfig), body, args)


# -- gateways


def _info_to_plain(info: ServiceInfo) -> Plain:
    linked = info.gateway_service
    return {
        "Checks": plain_list(info.checks, to_plain),
        "GatewayService": linked and gateway_service_to_plain(linked),
        "Node": info.node and to_plain(info.node),
        "Service": info.service and to_plain(info.service),
    }


def _info_from_plain(plain: Any) -> ServiceInfo:
    get = as_map(plain, "Dump").get
    node, service, linked = get("Node"), get("Service"), get("GatewayService")
    return ServiceInfo(
        node=None if node is None else from_plain(node, Node),
        service=None if service is None else from_plain(service, NodeService),
        checks=checks_from_plain(get("Checks")),
        gateway_service=None if linked is None else gateway_service_from_plain(linked),
    )


# -- intentions


_intentions = meta_record(Intentions)


def _intentions_to_plain(reply: Reply, args: Any) -> Plain:
    """A Consul agent would show a nil list as ``null``."""
    plain: Plain = _intentions.write(reply, args)
    return plain | {"Intentions": plain["Intentions"] or []}


def _allowed_from_plain(plain: Any) -> bool:
    return as_bool(as_map(plain, "reply").get("Allowed"), "Allowed")


# -- service names


def _names_to_plain(value: list[str]) -> list[Plain] | None:
    return [{"Name": name} for name in value] or None


def _names_from_plain(plain: Any) -> list[str]:
    return items(
        plain,
        "Services",
        lambda service: as_text(as_map(service, "Services").get("Name"), "Name"),
    )


# -- reply formats by method


_names = indexed("Services", _names_to_plain, _names_from_plain)

CUSTOM_FORMATS: dict[str, ReplyFormat] = {
    "AutoConfig.InitialConfiguration": ReplyFormat(
        auto_config.reply_to_plain, auto_config.reply_from_plain
    ),
    "Catalog.ServiceList": _names,
    "ConfigEntry.Delete": ReplyFormat(_deleted_to_plain, _deleted_from_plain),
    "ConfigEntry.ListAll": ReplyFormat(_entries_to_plain, _entries_from_plain),
    "ConfigEntry.ResolveServiceConfig": ReplyFormat(
        _config_to_plain, _config_from_plain
    ),
    "ConnectCA.SignIntermediate": bare(identity, identity),
    "DiscoveryChain.Get": ReplyFormat(
        _chain_to_plain, meta_record(DiscoveryChain).read
    ),
    "FederationState.Apply": bare(identity, identity),
    "Intention.Check": bare(lambda value: {"Allowed": value}, _allowed_from_plain),
    "Intention.List": ReplyFormat(_intentions_to_plain, _intentions.read),
    "Internal.CatalogOverview": bare(identity, identity),
    "Internal.IntentionUpstreams": _names,
    "Internal.IntentionUpstreamsDestination": _names,
    "Operator.Usage": indexed("Usage", identity, lambda plain: as_map(plain, "Usage")),
}
"""The formats of the service mesh methods that declare a ``Custom`` reply."""

RECORD_CODECS: dict[type, Codec] = {
    ServiceInfo: (_info_to_plain, _info_from_plain),
}
