"""The ``Status`` endpoints, which report the Raft leader, peers and statistics."""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.calls.read_index import LEADER_LAST_CONTACT
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.federation.replication import ReplicationContext
from pyconsul.endpoints.leader import autopilot
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.leader.datacenter_id import identity_of, stored_value
from pyconsul.state.identity import PRIMARY
from pyconsul.state.rules.versions import LATEST
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul.types.operator import LogRulesStatus

_PADDING = "." * (16 << 10)  # This exceeds a jumbo frame.


def leader(server: Context, args: EmptyRequest, authz: Authorizer) -> Reply:
    """``Status.Leader``: return the leader's ``ip:port``, or an empty string."""
    return Reply(server.log.leader_address)


def peers(server: Context, args: EmptyRequest, authz: Authorizer) -> Reply:
    """``Status.Peers``: return the ``ip:port`` of every server in the Raft cluster."""
    return Reply(server.log.peers())


def raft_stats(server: ClusterContext, args: EmptyRequest, authz: Authorizer) -> Reply:
    """``Status.RaftStats``: return this server's Raft statistics.

    Autopilot uses the statistics to check server health, and servers compare clocks.

    A follower also requests them from the leader before it serves a read. The reply's
    ``last_contact`` is ``0`` only if the leader holds its lease and has applied its
    whole log. In that case, the reply's ``last_index`` is the index of the leader's
    current state.
    """
    log = server.log
    stats = autopilot.raft_stats(log)
    settled = log.has_lease() and log.applied_index == stats.last_index
    if stats.last_contact == LEADER_LAST_CONTACT and not settled:
        stats = replace(stats, last_contact="never")
    wall, steady = server.clock.system.wall_ns(), server.clock.steady_ns()
    health = server.cluster.autopilot.summary() if log.is_leader else None
    return Reply(
        replace(stats, system_time=wall, clock_steady=steady, autopilot=health)
    )


def log_rules(server: Context, args: EmptyRequest, authz: Authorizer) -> Reply:
    """``Status.LogRules``: report which version of the state machine this server runs.

    The version determines the effect that each Raft command has on the state store. The
    reply has three version numbers: the version at the start of this server's log, the
    version in use, and the newest version that the server supports.
    """
    initial = server.state.initial_rules
    return Reply(
        LogRulesStatus(
            initial=0 if initial is None else initial.version,
            current=server.state.rules.version,
            supported=LATEST.version,
            is_new_log=not server.state.virtual_ips.is_old_log,
            consul_rules_since=server.state.consul_rules_since,
            consul_entries_since=server.state.consul_entries_since,
            consul_bootstrap_since=server.state.consul_bootstrap_since,
            has_unlogged_recovery=True,
            consul_log_end=server.state.session_check_rules.consul_log_end,
        )
    )


def identity(
    server: ReplicationContext, args: EmptyRequest, authz: Authorizer
) -> Reply:
    """``Status.Identity``: return the datacenter ID and the restore ID."""
    found = replace(identity_of(server.state), paused_for=server.replication.paused_for)
    primary = stored_value(server.state, PRIMARY)
    if primary.startswith(f"{server.options.primary_datacenter}/"):
        found = replace(found, primary=primary)
    return Reply(found)


def ping(server: Context, args: EmptyRequest, authz: Authorizer) -> Reply:
    """``Status.Ping``: return ``True`` to show that this server is reachable."""
    return Reply(True)


def large_reply(server: Context, args: EmptyRequest, authz: Authorizer) -> Reply:
    """``Status.LargeReply``: return padding that fills packets of the largest size."""
    return Reply(_PADDING)


HANDLERS = {
    "Status.Identity": identity,
    "Status.LargeReply": large_reply,
    "Status.Leader": leader,
    "Status.LogRules": log_rules,
    "Status.Peers": peers,
    "Status.Ping": ping,
    "Status.RaftStats": raft_stats,
}
