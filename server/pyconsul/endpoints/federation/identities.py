"""``Operator.ServerIdentities``: the restore ID that each known live server reports.

Two clusters that gossip under one datacenter name cannot be told apart by their tags,
so each server is asked. It forwards the call to its own leader, if it has one, and a
follower that lags behind a restore therefore reports the new ID.
"""

from __future__ import annotations

import asyncio
from asyncio import Future
from collections.abc import Iterator
from itertools import starmap

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.leader.gossip_pools import Remote, ServerMember, server_of
from pyconsul.serf.member import Status
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul.types.operator import DatacenterIdentity, ServerIdentity

_TIMEOUT_S = 3.0


def server_identities(
    server: ClusterContext, args: EmptyRequest, authz: Authorizer
) -> Future[Reply]:
    """Return the restore IDs of the servers that have data and respond in time."""
    if not authz.operator_read():
        raise PermissionDeniedError

    async def gather() -> Reply:
        found = await asyncio.gather(*starmap(_ask, _live_servers(server)))
        return Reply(sorted(filter(None, found), key=lambda s: (s.datacenter, s.node)))

    return asyncio.ensure_future(gather())


def _live_servers(server: ClusterContext) -> Iterator[tuple[Remote, str, ServerMember]]:
    """Yield each server once, with an RPC client that reaches it and its datacenter."""
    cluster, seen = server.cluster, set[str]()
    pools = [(cluster.lan, cluster.autopilot.remote)]
    pools += [(pool, cluster.wan_remote) for pool in cluster.wan_pools().values()]
    for pool, remote in pools:
        for member in pool.members():
            datacenter = member.tags.get("dc", "")
            found = server_of(member, datacenter)
            is_live = found and found.pyconsul and found.status is Status.ALIVE
            if remote and found and is_live and found.id not in seen:
                seen.add(found.id)
                yield remote, datacenter, found


async def _ask(
    remote: Remote, datacenter: str, member: ServerMember
) -> ServerIdentity | None:
    args = EmptyRequest(datacenter=datacenter, allow_stale=True)
    try:
        reply = await remote.call(
            member.address, "Status.Identity", args, timeout_s=_TIMEOUT_S
        )
    except ConsulError:
        return None
    found: DatacenterIdentity = reply.value
    if not (found.datacenter_id or found.restore_id):  # It has no data yet.
        return None
    return ServerIdentity(
        datacenter=datacenter,
        node=member.name.removesuffix(f".{datacenter}"),
        restore_id=found.restore_id,
    )


HANDLERS = {"Operator.ServerIdentities": server_identities}
