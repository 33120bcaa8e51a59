"""Poll the other servers' clocks, so that any server is ready to lead.

The leader's reply also carries autopilot's health summary for the followers' metrics.
"""

from __future__ import annotations

import asyncio
from asyncio import Future
from contextlib import suppress
from functools import partial

from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.lib.tasks import wait_for_event
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul.types.operator import RaftStats

POLL_S = 5.0
_TICK_S = 1.0


async def watch_clocks(server: ClusterContext) -> None:
    """Give ``server.clock`` its samples, until cancelled.

    An unreachable server is not an error here, because autopilot reports it.
    """
    elected = asyncio.Event()
    server.log.on_leader_known.append(lambda _: elected.set())
    due: dict[str, float] = {}
    while True:
        if elected.is_set():
            elected.clear()
            due.clear()
        peers = {peer.id: peer.address for peer in server.log.configuration.servers}
        peers.pop(server.options.node_id, None)
        due = {server_id: due.get(server_id, 0.0) for server_id in peers}
        server.clock.keep_samples(peers)
        server.clock.now_ns()  # An idle server must also notice a step.
        for server_id, address in peers.items():
            if server.now() >= due[server_id]:
                due[server_id] = server.now() + POLL_S
                _poll(server, server_id, address)
        await wait_for_event(elected, _TICK_S)


def _poll(server: ClusterContext, server_id: str, address: str) -> None:
    if (remote := server.cluster.autopilot.remote) is None:
        return
    sent_at = server.clock.system.monotonic_ns()
    with suppress(ConsulError):
        reply = remote.call(
            address, "Status.RaftStats", EmptyRequest(), timeout_s=POLL_S
        )
        reply.add_done_callback(partial(_on_reply, server, server_id, sent_at))


def _on_reply(
    server: ClusterContext, server_id: str, sent_at: int, done: Future[Reply]
) -> None:
    if not done.cancelled() and done.exception() is None:
        stats: RaftStats = done.result().value
        if stats.autopilot is not None:
            server.cluster.autopilot.on_leader_summary(stats.autopilot)
        if stats.system_time:  # Consul and earlier releases do not send it.
            server.clock.add_sample(
                server_id, stats.system_time, stats.clock_steady, sent_at
            )
