"""Status: who leads, and who is in the Raft configuration."""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.calls.read_index import LEADS
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.leader import autopilot
from pyconsul.types.messages import EmptyRequest, Reply


def leader(server: Context, args: EmptyRequest, who: Authorizer) -> Reply:
    """``Status.Leader``: ``ip:port``, or empty."""
    return Reply(server.log.leader_address)


def peers(server: Context, args: EmptyRequest, who: Authorizer) -> Reply:
    """``Status.Peers``: ``ip:port`` of every server in the configuration."""
    return Reply(server.log.peers())


def raft_stats(server: Context, args: EmptyRequest, who: Authorizer) -> Reply:
    """``Status.RaftStats``: a ``RaftStats``, for autopilot and followers' reads.

    ``0`` is said by who leads with a lease and has applied all it has written:
    nobody may take anything else for the state that the leader reads from.
    """
    log = server.log
    stats = autopilot.raft_stats(log)
    settled = log.has_lease() and log.applied_index == stats.last_index
    if stats.last_contact == LEADS and not settled:
        stats = replace(stats, last_contact="never")
    return Reply(stats)


def ping(server: Context, args: EmptyRequest, who: Authorizer) -> Reply:
    """``Status.Ping``: ``True``; whoever gets it can reach us."""
    return Reply(True)


LOCAL = {
    "Status.Leader": leader,
    "Status.Peers": peers,
    "Status.Ping": ping,
    "Status.RaftStats": raft_stats,
}
