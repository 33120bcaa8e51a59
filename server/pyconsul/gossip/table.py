"""The table of known nodes, with constant-time random selection."""

from __future__ import annotations

import random
from collections.abc import Callable

from pyconsul.gossip.codec import encode_node
from pyconsul.gossip.messages import Node, NodeState


class RandomSet:
    """A set of nodes that supports random selection without a full scan."""

    def __init__(self) -> None:
        self._items: list[Node] = []
        self._at: dict[str, int] = {}
        self._dealt = 0
        """How many nodes ``pick_round_robin`` has returned in its current pass.

        These nodes are at the start of ``_items``.
        """

    def __len__(self) -> int:
        return len(self._items)

    def __contains__(self, node: Node) -> bool:
        return node.name in self._at

    def add(self, node: Node) -> None:
        """Add a node, unless the set already has a node with its name."""
        if node.name not in self._at:
            self._at[node.name] = len(self._items)
            self._items.append(node)

    def discard(self, node: Node) -> None:
        """Remove a node from the set in constant time, if it is present."""
        at = self._at.pop(node.name, None)
        if at is None:
            return
        last = self._items.pop()
        if last is not node:
            self._items[at] = last
            self._at[last.name] = at

    def pick(
        self, rng: random.Random, count: int, skip: Node | None = None
    ) -> list[Node]:
        """Return up to ``count`` distinct random nodes other than ``skip``."""
        skipped = skip is not None and skip in self
        wanted = min(len(self._items), count + skipped)
        if not wanted:
            return []
        picks = rng.sample(self._items, wanted)
        if skipped:
            picks = [node for node in picks if node is not skip]
        return picks[:count]

    def pick_round_robin(self, rng: random.Random, count: int) -> list[Node]:
        """Return up to ``count`` random nodes, cycling through the set across calls.

        No node is repeated until all nodes have been returned. This matters because a
        gossip message is sent only a few times, so independent random choices would
        occasionally miss a node in a small pool.
        """
        items = self._items
        picks: list[Node] = []
        while len(picks) < min(count, len(items)):
            if self._dealt >= len(items):
                self._dealt = 0
            at = rng.randrange(self._dealt, len(items))
            node, other = items[at], items[self._dealt]
            if node in picks:
                continue  # Already picked at the end of the previous round.
            items[at], items[self._dealt] = other, node
            self._at[other.name], self._at[node.name] = at, self._dealt
            self._dealt += 1
            picks.append(node)
        return picks


class NodeTable:
    """The table of all nodes that this node knows in a gossip pool, keyed by name.

    It also tracks the order in which the nodes are probed, and which nodes receive
    gossip.
    """

    def __init__(self, rng: random.Random) -> None:
        self.nodes: dict[str, Node] = {}
        self.alive = RandomSet()
        """The other nodes that are alive and not suspect."""
        self.gossip = RandomSet()
        """The other nodes that receive gossip: alive, suspect or recently dead."""
        self.on_change: Callable[[str], None] = lambda _: None
        """Receives the name of each remote node whose record changes."""
        self._rng = rng
        self._ring: list[Node] = []
        self._next = 0
        self._local_name = ""

    def add_local(self, node: Node) -> None:
        """Add the local node, which is never probed, selected or removed."""
        self._local_name = node.name
        self.nodes[node.name] = node

    def add(self, node: Node) -> None:
        """Add a remote node at a random position in the probe order."""
        self.nodes[node.name] = node
        ring = self._ring
        ring.append(node)
        other = self._rng.randrange(len(ring))
        ring[other], ring[-1] = ring[-1], ring[other]

    def set_state(self, node: Node, state: NodeState, now: float) -> None:
        """Set a node's liveness state, such as alive or dead, and update the table.

        For a remote node, this method updates two sets. ``self.alive`` holds the nodes
        that are alive, and ``self.gossip`` holds the nodes that have not left. It also
        refreshes the node's cached encoding for push/pull messages. Therefore call it
        after every change to a remote node, even if the state stays the same.
        """
        if node.state is not state:
            node.state = state
            node.changed_at = now
        if node.name == self._local_name:
            return
        node.record = encode_node(node)
        self.on_change(node.name)
        if state is NodeState.ALIVE:
            self.alive.add(node)
        else:
            self.alive.discard(node)
        if state is NodeState.LEFT:
            self.gossip.discard(node)
        else:
            self.gossip.add(node)

    def restore(self, node: Node, state: NodeState, changed_at: float) -> None:
        """Add or update a remote node as this node's last process knew it."""
        if (known := self.nodes.get(node.name)) is None:
            self.add(known := node)
        known.host, known.port = node.host, node.port
        known.meta, known.versions = node.meta, node.versions
        known.incarnation = node.incarnation
        self.set_state(known, state, changed_at)
        if state is NodeState.DEAD:
            self.gossip.discard(known)

    def remove(self, name: str) -> None:
        """Remove a remote node, if it is known, before the first probe."""
        if (node := self.nodes.pop(name, None)) is not None:
            self._ring.remove(node)
            self.alive.discard(node)
            self.gossip.discard(node)

    def next_target(self, now: float, dead_for_s: float) -> Node | None:
        """Return the next alive or suspect node to probe.

        After each full pass, nodes that have been dead or left for longer than
        ``dead_for_s`` are removed and the probe order is shuffled.
        """
        for _ in range(len(self._ring) + 1):
            if self._next >= len(self._ring):
                self._start_round(now, dead_for_s)
                if not self._ring:
                    return None
            node = self._ring[self._next]
            self._next += 1
            if node.state <= NodeState.SUSPECT:
                return node
        return None

    def _start_round(self, now: float, dead_for_s: float) -> None:
        self._next = 0
        kept: list[Node] = []
        for node in self._ring:
            if node.state > NodeState.SUSPECT and now - node.changed_at > dead_for_s:
                del self.nodes[node.name]
                self.gossip.discard(node)
            else:
                kept.append(node)
        self._rng.shuffle(kept)
        self._ring = kept
