"""The ``Operator`` endpoints for Raft peers, autopilot, replication and segments."""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.calls.watch import await_call
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.federation.datacenters import (
    FederationContext,
    known_datacenters,
)
from pyconsul.endpoints.federation.replication import ReplicationContext
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.lib.futures import fail, succeed, then_shielded
from pyconsul.raft.messages import VOTER, Peer
from pyconsul.state import commands
from pyconsul.state.memdb.watch import Read
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.internal import RaftConfiguration, RaftServer
from pyconsul.types.messages import DCSpecificRequest, EmptyRequest, Reply
from pyconsul.types.operator import (
    AutopilotSetConfigRequest,
    FeatureGate,
    FeatureGateQuery,
    FeatureGates,
    RaftRemovePeerRequest,
    RaftTransferLeaderRequest,
    UsageRequest,
    autopilot_state,
)

_log = logging.getLogger("server.operator")
_UNKNOWN = "(unknown)"
_PROTOCOL = "3"
_FEATURE_GATES = (
    "api-gateway-upstream-routing",
    "localized-dns",
    "peering-multiport-upstreams",
)
TRANSFER_S = 5.0
"""Seconds to wait for a leadership transfer, which takes one Raft election."""


def raft_configuration(
    server: ClusterContext, args: EmptyRequest, authz: Authorizer
) -> Read:
    """``Operator.RaftGetConfiguration``: return the Raft peers.

    This method does not support blocking queries.
    """
    _check_read(authz)
    log = server.log
    nodes = (server.state.get_node_by_id(one.id) for one in log.configuration.servers)
    names = {node.id: node.node for node in nodes if node}
    members = server.cluster.autopilot.servers()
    names |= {member.id: member.name for member in members.values()}
    names[server.options.node_id] = server.options.node_name
    leader = log.leader_address
    indexes = {
        health.id: health.last_index
        for health in server.cluster.autopilot.health().servers
    }
    servers = [
        RaftServer(
            id=peer.id,
            node=names.get(peer.id, _UNKNOWN),
            address=peer.address,
            leader=peer.address == leader,
            protocol_version=_PROTOCOL,
            voter=peer.suffrage == VOTER,
            last_index=indexes.get(peer.id, 0),
        )
        for peer in log.configuration.servers
    ]
    return Read(RaftConfiguration(servers=servers), 1, ())


def remove_peer_by_id(
    server: Context, args: RaftRemovePeerRequest, authz: Authorizer
) -> Future[Reply]:
    """``Operator.RaftRemovePeerByID``: remove the Raft peer with an ID."""
    _check_write(authz)
    peer = server.log.configuration.get(args.id)
    if peer is None:
        raise ConsulError(f'id "{args.id}" was not found in the Raft configuration')
    return _remove(server, peer)


def remove_peer_by_address(
    server: Context, args: RaftRemovePeerRequest, authz: Authorizer
) -> Future[Reply]:
    """``Operator.RaftRemovePeerByAddress``: remove the Raft peer at an address."""
    _check_write(authz)
    for peer in server.log.configuration.servers:
        if peer.address == args.address:
            return _remove(server, peer)
    raise ConsulError(
        f'address "{args.address}" was not found in the Raft configuration'
    )


def _remove(server: Context, peer: Peer) -> Future[Reply]:
    removed = server.log.change_membership(lambda known: known.without(peer.id))

    def done(_: object) -> Reply:
        _log.warning("removed Raft peer: id=%s address=%s", peer.id, peer.address)
        return Reply(True)

    return then_shielded(removed, done)


def transfer_leader(
    server: Context, args: RaftTransferLeaderRequest, authz: Authorizer
) -> Future[Reply]:
    """``Operator.TransferLeader``: transfer Raft leadership to another server.

    The reply is sent after this server has stepped down.
    """
    _check_write(authz)
    if args.id and server.log.configuration.get(args.id) is None:
        raise ConsulError(f'id "{args.id}" was not found in the Raft configuration')
    loop = asyncio.get_running_loop()
    done: Future[Reply] = loop.create_future()

    def changed(is_leader: bool) -> None:
        if not is_leader:
            succeed(done, Reply(True))

    callbacks = server.log.on_leader_change
    callbacks.append(changed)
    timer = loop.call_later(
        TRANSFER_S, fail, done, ConsulError("leadership transfer timeout")
    )

    def ended(_: Future[Reply]) -> None:
        timer.cancel()
        callbacks.remove(changed)

    done.add_done_callback(ended)
    try:
        chosen = server.log.transfer_leadership(args.id)
    except ConsulError as error:
        done.set_exception(error)
    else:
        _log.info("transferring the leadership: to=%s", chosen)
    return done


def autopilot_config(
    server: ClusterContext, args: DCSpecificRequest, authz: Authorizer
) -> Read:
    """``Operator.AutopilotGetConfiguration``: return the autopilot settings."""
    _check_read(authz)
    read = server.state.autopilot_config()
    read.value = server.cluster.autopilot.config
    return read


def set_autopilot_config(
    server: Context, args: AutopilotSetConfigRequest, authz: Authorizer
) -> Future[Reply]:
    """``Operator.AutopilotSetConfiguration``: store the autopilot settings.

    Returns ``False`` if a check-and-set index does not match, and otherwise ``True``.
    """
    _check_write(authz)
    written = server.log.propose(commands.encode_autopilot(args))
    return then_shielded(written, lambda result: Reply(result))


def server_health(
    server: ClusterContext, args: DCSpecificRequest, authz: Authorizer
) -> Read:
    """``Operator.ServerHealth``: return autopilot's health report of the servers.

    This method does not support blocking queries.
    """
    _check_read(authz)
    return Read(server.cluster.autopilot.health(), 1, ())


def all_servers(
    server: ClusterContext, args: DCSpecificRequest, authz: Authorizer
) -> Read:
    """``Operator.AutopilotState``: return autopilot's state of all servers.

    This method does not support blocking queries.
    """
    _check_read(authz)
    instances = [
        row.record for row in server.state.service_nodes(service_key("consul")).value
    ]
    health = server.cluster.autopilot.health()
    return Read(autopilot_state(health, instances), 1, ())


def replication_status(
    server: ReplicationContext, args: EmptyRequest, authz: Authorizer
) -> Read:
    """``Operator.ReplicationStatus``: report replication from the primary.

    This method does not support blocking queries.
    """
    _check_read(authz)
    return Read(server.replication.status(), 1, ())


def _check_read(authz: Authorizer) -> None:
    if not authz.operator_read():
        raise PermissionDeniedError


def _check_write(authz: Authorizer) -> None:
    if not authz.operator_write():
        raise PermissionDeniedError


def feature_gates(server: Context, args: FeatureGateQuery, authz: Authorizer) -> Read:
    """``Operator.FeatureGateGet``: report Consul's feature gates, which are all off."""
    reason = "pyconsul does not implement this feature"
    gates = [
        FeatureGate(name=name, min_version="2.1.0", reason=reason)
        for name in _FEATURE_GATES
        if args.name in ("", name)
    ]
    if not gates:
        raise ConsulError(f'unknown feature gate "{args.name}"')
    return Read(FeatureGates(features=gates), 1, ())


def list_segments(
    server: ClusterContext, args: EmptyRequest, authz: Authorizer
) -> Reply:
    """``Operator.ListSegments``: return the sorted names of the network segments.

    The default segment has an empty name.
    """
    _check_read(authz)
    return Reply(sorted(server.cluster.segments.pools))


def usage(
    server: FederationContext, args: UsageRequest, authz: Authorizer
) -> Future[Reply]:
    """``Operator.Usage``: count the nodes, services and instances per datacenter."""
    if not authz.operator_read():
        raise PermissionDeniedError
    return asyncio.create_task(_usage(server, args))


async def _usage(server: FederationContext, args: UsageRequest) -> Reply:
    # This read blocks and supplies the index. The counts ignore its ACL filtering.
    query = DCSpecificRequest(
        token=args.token,
        allow_stale=args.allow_stale,
        min_query_index=args.min_query_index,
        max_query_time=args.max_query_time,
        only_counts=True,
    )
    reply = await await_call(server, "Internal.NodeDump", query)
    by_datacenter = {server.options.datacenter: server.state.catalog_usage().value}
    for name in known_datacenters(server)[1:] if args.is_global else ():
        remote = replace(args, datacenter=name, is_global=False, min_query_index=0)
        try:
            by_datacenter |= (await await_call(server, "Operator.Usage", remote)).value
        except PermissionDeniedError:
            # The peer of a network area can have its own ACL system.
            if name in known_datacenters(server, areas=False):
                raise
    return Reply(by_datacenter, reply.index)


HANDLERS = {
    "Operator.Usage": usage,
    "Operator.AutopilotGetConfiguration": autopilot_config,
    "Operator.AutopilotSetConfiguration": set_autopilot_config,
    "Operator.AutopilotState": all_servers,
    "Operator.FeatureGateGet": feature_gates,
    "Operator.ListSegments": list_segments,
    "Operator.RaftGetConfiguration": raft_configuration,
    "Operator.RaftRemovePeerByAddress": remove_peer_by_address,
    "Operator.RaftRemovePeerByID": remove_peer_by_id,
    "Operator.ReplicationStatus": replication_status,
    "Operator.ServerHealth": server_health,
    "Operator.TransferLeader": transfer_leader,
}
