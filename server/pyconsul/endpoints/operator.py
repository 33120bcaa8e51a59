"""Operator: Raft peers and autopilot."""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future
from typing import Protocol

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.federation.replication import Replication
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.lib.futures import fail, succeed, then_shielded
from pyconsul.raft.messages import VOTER, Peer
from pyconsul.state import commands
from pyconsul.state.memdb.watch import Read
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.internal import RaftConfiguration, RaftServer
from pyconsul.types.messages import DCSpecificRequest, EmptyRequest, Reply
from pyconsul.types.operator import (
    AutopilotSetConfigRequest,
    RaftRemovePeerRequest,
    RaftTransferLeaderRequest,
    autopilot_state,
)

_log = logging.getLogger("server.operator")
_UNKNOWN = "(unknown)"
_TELLS = ": Missing operator:{} permissions"
_PROTOCOL = "3"
TRANSFER_S = 5.0
"""How long another server may take to lead; it needs one election."""


def raft_configuration(
    server: ClusterContext, args: EmptyRequest, who: Authorizer
) -> Read:
    """``Operator.RaftGetConfiguration``: a ``RaftConfiguration``; never blocks."""
    _may_read(who)
    log = server.log
    names = {row.record.id: row.record.node for row in server.state.nodes().value}
    members = server.cluster.autopilot.servers()
    names |= {member.id: member.name for member in members.values()}
    names[server.options.node_id] = server.options.node_name
    leader = log.leader_address
    servers = [
        RaftServer(
            id=peer.id,
            node=names.get(peer.id, _UNKNOWN),
            address=peer.address,
            leader=peer.address == leader,
            protocol_version=_PROTOCOL,
            voter=peer.suffrage == VOTER,
        )
        for peer in log.configuration.servers
    ]
    return Read(RaftConfiguration(servers=servers), 1, ())


def remove_peer_by_id(
    server: Context, args: RaftRemovePeerRequest, who: Authorizer
) -> Future[Reply]:
    """``Operator.RaftRemovePeerByID``: ``True`` once it is out."""
    _may_write(who)
    peer = server.log.configuration.get(args.id)
    if peer is None:
        raise ConsulError(f'id "{args.id}" was not found in the Raft configuration')
    return _remove(server, peer)


def remove_peer_by_address(
    server: Context, args: RaftRemovePeerRequest, who: Authorizer
) -> Future[Reply]:
    """``Operator.RaftRemovePeerByAddress``: ``True`` once it is out."""
    _may_write(who)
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
    server: Context, args: RaftTransferLeaderRequest, who: Authorizer
) -> Future[Reply]:
    """``Operator.TransferLeader``: ``True`` once this server leads no more."""
    _may_write(who)
    if args.id and server.log.configuration.get(args.id) is None:
        raise ConsulError(f'id "{args.id}" was not found in the Raft configuration')
    loop = asyncio.get_running_loop()
    done: Future[Reply] = loop.create_future()

    def changed(leads: bool) -> None:
        if not leads:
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
    server: ClusterContext, args: DCSpecificRequest, who: Authorizer
) -> Read:
    """``Operator.AutopilotGetConfiguration``: an ``AutopilotConfig``."""
    _may_read(who, _TELLS)
    read = server.state.autopilot_config()
    read.value = server.cluster.autopilot.config
    return read


def set_autopilot_config(
    server: Context, args: AutopilotSetConfigRequest, who: Authorizer
) -> Future[Reply]:
    """``Operator.AutopilotSetConfiguration``: whether it was written."""
    _may_write(who, _TELLS)
    written = server.log.propose(commands.encode_autopilot(args))
    return then_shielded(written, lambda result: Reply(result))


def server_health(
    server: ClusterContext, args: DCSpecificRequest, who: Authorizer
) -> Read:
    """``Operator.ServerHealth``: an ``AutopilotHealth``; never blocks."""
    _may_read(who, _TELLS)
    return Read(server.cluster.autopilot.health(), 1, ())


def all_servers(
    server: ClusterContext, args: DCSpecificRequest, who: Authorizer
) -> Read:
    """``Operator.AutopilotState``; never blocks."""
    _may_read(who, _TELLS)
    instances = [row.record for row in server.state.service_nodes("consul").value]
    health = server.cluster.autopilot.health()
    return Read(autopilot_state(health, instances), 1, ())


class Copying(ClusterContext, Protocol):
    """A server that may copy from the primary datacenter."""

    replication: Replication


def replication_status(server: Copying, args: EmptyRequest, who: Authorizer) -> Read:
    """``Operator.ReplicationStatus``; never blocks."""
    _may_read(who)
    return Read(server.replication.status(), 1, ())


def _may_read(who: Authorizer, more: str = "") -> None:
    if not who.operator_read():
        raise PermissionDeniedError("Permission denied" + more.format("read"))


def _may_write(who: Authorizer, more: str = "") -> None:
    if not who.operator_write():
        raise PermissionDeniedError("Permission denied" + more.format("write"))


def list_segments(server: ClusterContext, args: EmptyRequest, who: Authorizer) -> Reply:
    """``Operator.ListSegments``: the names; the default segment has none."""
    _may_read(who)
    return Reply(sorted(server.cluster.segments.pools))


READS = {
    "Operator.AutopilotGetConfiguration": autopilot_config,
    "Operator.AutopilotState": all_servers,
    "Operator.RaftGetConfiguration": raft_configuration,
    "Operator.ReplicationStatus": replication_status,
    "Operator.ServerHealth": server_health,
}
WRITES = {
    "Operator.AutopilotSetConfiguration": set_autopilot_config,
    "Operator.RaftRemovePeerByAddress": remove_peer_by_address,
    "Operator.RaftRemovePeerByID": remove_peer_by_id,
    "Operator.TransferLeader": transfer_leader,
}
LOCAL = {"Operator.ListSegments": list_segments}
