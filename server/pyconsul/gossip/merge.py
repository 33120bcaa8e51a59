"""Push/pull: the exchange and merge of two nodes' complete membership state."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from pyconsul.gossip.codec import decode_push_pull, encode_node, encode_push_pull
from pyconsul.gossip.messages import (
    Dead,
    Delegate,
    MergeRefusedError,
    Node,
    NodeState,
    PushPull,
    RemoteNode,
    Suspect,
)
from pyconsul.gossip.queue import retransmit_limit
from pyconsul.gossip.rules import StateRules, alive_of
from pyconsul.gossip.table import NodeTable
from pyconsul.lib.timeslice import SlicedWork

NODES_UNSCALED = 32
"""The push/pull interval is scaled up only in pools with more nodes than this."""


def push_pull_interval_s(interval_s: float, node_count: int) -> float:
    """Return the push/pull interval scaled for a pool of ``node_count`` nodes."""
    if node_count <= NODES_UNSCALED:
        return interval_s
    steps = math.ceil(math.log2(node_count) - math.log2(NODES_UNSCALED))
    return interval_s * (steps + 1)


def check_versions(local: Iterable[Node], remote: Iterable[RemoteNode]) -> None:
    """Raise ``MergeRefusedError`` if the alive nodes' protocol versions conflict.

    Nodes without version information (from very old peers) are not checked.
    """
    known = {node.name: node.versions for node in local if node.state is _ALIVE}
    known |= {node.name: node.versions for node in remote if node.state is _ALIVE}
    # A pool has few distinct versions; keep the first node's name for each.
    names = dict(zip(reversed(known.values()), reversed(known), strict=True))
    ranges = {name: versions for versions, name in names.items() if any(versions)}
    if not ranges:
        return
    for kind, first in (("protocol", 0), ("delegate protocol", 3)):
        lowest = max(versions[first] for versions in ranges.values())
        highest = min(versions[first + 1] for versions in ranges.values())
        for name, versions in ranges.items():
            if not lowest <= versions[first + 2] <= highest:
                raise MergeRefusedError(
                    f"Node '{name}' {kind} version ({versions[first + 2]}) is "
                    f"incompatible: [{lowest}, {highest}]"
                )


_ALIVE = NodeState.ALIVE
_SUSPECT = NodeState.SUSPECT


class Merger:
    """Encodes the local membership state and merges remote state into it."""

    def __init__(
        self, local: Node, delegate: Delegate, table: NodeTable, rules: StateRules
    ) -> None:
        self._local = local
        self._delegate = delegate
        self._table = table
        self._rules = rules
        self._peers = 0
        """The number of known peers after the last merge.

        A restarted node also learns of a few members from gossip before it has joined.
        """

    def local_message(self, join: bool) -> bytes:
        """Encode this node's membership state as a push/pull message for a peer.

        ``join`` is true if the exchange is part of joining the pool.
        """
        self._local.record = encode_node(self._local)
        records = [node.record for node in self._table.nodes.values()]
        return encode_push_pull(join, records, self._delegate.local_state(join))

    def decode(self, body: memoryview) -> SlicedWork[PushPull]:
        """Decode the membership state that a peer sent in a push/pull message.

        Nodes are omitted from the result if the peer has no new information about them.
        """
        return decode_push_pull(body, self._differs)

    def _differs(self, remote: RemoteNode) -> bool:
        node = self._table.nodes.get(remote.name)
        return (
            node is None
            or remote.incarnation != node.incarnation
            or remote.state is not node.state
            or remote.state is _SUSPECT  # It can confirm the suspicion.
            or remote.meta != node.meta
            or remote.host != node.host
            or remote.port != node.port
            or remote.versions != node.versions
        )

    def merge(self, remote: PushPull, clock: Callable[[], float]) -> SlicedWork[None]:
        """Merge the membership state that a peer sent in a push/pull exchange.

        Raises ``MergeRefusedError``, without changing anything, if the peer's nodes are
        rejected.

        This method is a generator that merges one node per step. The caller can safely
        process other gossip messages between steps. ``clock`` returns the current time.
        """
        check_versions(self._table.nodes.values(), remote.nodes)
        yield
        if remote.join:
            yield from self._delegate.check_merge(map(_node_of, remote.nodes))
        is_news = self._is_worth_broadcasting(len(remote.nodes))
        left = [node for node in remote.nodes if node.state is NodeState.LEFT]
        for node in remote.nodes:
            if node.state is not NodeState.LEFT:
                self._merge_node(node, clock(), is_news)
            yield
        self._peers = len(self._table.nodes) - 1
        if remote.user_state:
            yield from self._delegate.merge_state(remote.user_state, remote.join)
        # These come after Serf's state, which has their leave intents.
        for node in left:
            self._rules.dead(Dead(node.incarnation, node.name, node.name), clock())
            yield

    def _is_worth_broadcasting(self, count: int) -> bool:
        """Return whether gossip can bring ``count`` merged nodes to the earlier peers.

        Gossip goes to random members, and the merged ones already know each other. If
        they far outnumber the earlier peers, a broadcast is unlikely to reach one of
        those, and only fills packets for minutes. Small pools form faster with the
        redundancy.
        """
        transmits = retransmit_limit(self._rules.settings.retransmit_mult, count)
        return count <= max(NODES_UNSCALED, transmits * self._peers)

    def _merge_node(self, node: RemoteNode, now: float, is_news: bool) -> None:
        rules = self._rules
        if node.state is NodeState.ALIVE:
            rules.alive(alive_of(node), now, is_news=is_news)
        else:
            # Only suspect a node that a peer reports as dead, so that it can refute.
            suspect = Suspect(node.incarnation, node.name, self._local.name)
            rules.suspect(suspect, now)


def _node_of(node: RemoteNode) -> Node:
    return Node(
        name=node.name,
        host=node.host,
        port=node.port,
        meta=node.meta,
        versions=node.versions,
        incarnation=node.incarnation,
        state=node.state,
    )
