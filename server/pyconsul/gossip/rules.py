"""The node state transitions for alive, suspect and dead messages, and refutation.

Every accepted message is queued for rebroadcast. A message with no new information is
dropped, which eventually stops it from spreading.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from pyconsul.gossip.awareness import Awareness
from pyconsul.gossip.codec import encode_alive, encode_dead, encode_suspect
from pyconsul.gossip.messages import (
    Alive,
    Dead,
    Delegate,
    LeaveSent,
    MergeRefusedError,
    MessageType,
    Node,
    NodeState,
    RemoteNode,
    Settings,
    Suspect,
)
from pyconsul.gossip.outbox import Outbox
from pyconsul.gossip.suspicion import Suspicion
from pyconsul.gossip.table import NodeTable
from pyconsul.gossip.timers import Timer, Timers
from pyconsul_support.meters import Meters

INCARNATION_MAX = 0xFFFFFFFF


class _Countdown(msgspec.Struct):
    suspicion: Suspicion
    timer: Timer


class StateRules:
    """Applies alive, suspect and dead messages to the node table."""

    def __init__(
        self,
        local: Node,
        settings: Settings,
        delegate: Delegate,
        table: NodeTable,
        outbox: Outbox,
        timers: Timers,
        awareness: Awareness,
        meters: Meters,
    ) -> None:
        self.local = local
        self.settings = settings
        self.delegate = delegate
        self.table = table
        self.outbox = outbox
        self.timers = timers
        self.awareness = awareness
        self.meters = meters
        self._countdowns: dict[str, _Countdown] = {}
        self.on_new_address: Callable[[Node, Alive, float], None]
        """Handles a member's name and ID at another address; the core sets it."""
        self.leaving = False
        """Whether this node is leaving, and so no longer refutes its reported death."""

    def announce(self, now: float) -> None:
        """Broadcast the local node as alive, with a new incarnation number."""
        local = self.local
        local.incarnation += 1
        self.table.set_state(local, NodeState.ALIVE, now)
        self._broadcast_local()

    def _broadcast_local(self) -> None:
        self._broadcast(self.local.name, encode_alive(alive_of(self.local)))

    def _broadcast(self, name: str, message: bytes) -> None:
        self.outbox.queue.add(message, name)

    # Alive.

    def alive(self, alive: Alive, now: float, *, is_news: bool = True) -> None:
        """Apply an alive message: add or update the node, or report a name conflict.

        The message is rebroadcast unless ``is_news`` is false.
        """
        if alive.node == self.local.name:
            self._alive_self(alive)
            return
        if self._is_stale(alive.node, alive.incarnation, alive.host, alive.port):
            return
        versions = alive.versions
        if not 0 < versions[0] <= versions[1] or not alive.host or not alive.node:
            return
        claimed = node_of(alive)
        try:
            self.delegate.check_alive(claimed)
        except MergeRefusedError:
            return
        node = self.table.nodes.get(alive.node)
        if node is None:
            node = claimed
            node.incarnation, node.state = 0, NodeState.DEAD
            node.changed_at = now
            self.table.add(node)
        elif node.address != claimed.address and not self._is_reclaimable(node, now):
            if self.delegate.has_same_id(node, claimed):
                self.on_new_address(node, alive, now)
            else:
                self.delegate.on_conflict(node, claimed)
            return
        if is_news:
            self._broadcast(node.name, encode_alive(alive))
        self._accept(node, alive, now)

    def change_address(self, node: Node, alive: Alive, now: float) -> None:
        """Accept and rebroadcast a dead node's announcement at a new address."""
        self._broadcast(node.name, encode_alive(alive))
        self._accept(node, alive, now)

    def _is_stale(self, name: str, incarnation: int, host: str, port: int) -> bool:
        """Return whether an alive message repeats what is already known about another
        node.

        This is the case if the node's address is unchanged and the message's
        incarnation number is not higher than the known number.
        """
        node = self.table.nodes.get(name)
        return (
            node is not None
            and incarnation <= node.incarnation
            and node.port == port
            and node.host == host
            and node is not self.local
        )

    def _is_reclaimable(self, node: Node, now: float) -> bool:
        if node.state is NodeState.LEFT:
            return True
        reclaim_s = self.settings.dead_node_reclaim_time
        dead_s = now - node.changed_at
        return node.state is NodeState.DEAD and reclaim_s > 0 and dead_s > reclaim_s

    def _accept(self, node: Node, alive: Alive, now: float) -> None:
        self._cancel_suspicion(node.name)
        self.meters.counter("memberlist.msg.alive").add()
        was_gone = node.state > NodeState.SUSPECT
        changed = node.meta != alive.meta
        node.incarnation = alive.incarnation
        node.host, node.port = alive.host, alive.port
        node.meta, node.versions = alive.meta, alive.versions
        self.table.set_state(node, NodeState.ALIVE, now)
        if was_gone:
            self.delegate.on_join(node)
        elif changed:
            self.delegate.on_update(node)

    def _alive_self(self, alive: Alive) -> None:
        local = self.local
        if self.leaving:
            return
        if local.address != (alive.host, alive.port):
            self.delegate.on_conflict(local, node_of(alive))
            return
        if alive.incarnation < local.incarnation:
            return
        same = alive.meta == local.meta and alive.versions == local.versions
        if alive.incarnation > local.incarnation or not same:
            self._refute(alive.incarnation)

    def _refute(self, accused: int) -> None:
        local = self.local
        local.incarnation = min(max(local.incarnation, accused) + 1, INCARNATION_MAX)
        self.awareness.apply(1)
        self._broadcast_local()

    # Suspect.

    def suspect(self, suspect: Suspect, now: float) -> None:
        """Apply a suspect message by starting or confirming the suspicion of a node.

        If the message is about the local node, refute it instead.
        """
        node = self.table.nodes.get(suspect.node)
        if node is None or suspect.incarnation < node.incarnation:
            return
        countdown = self._countdowns.get(node.name)
        if countdown is not None:
            if countdown.suspicion.confirm(suspect.accuser):
                self._broadcast(node.name, encode_suspect(suspect))
                countdown.timer.cancel()
                countdown.timer = self._timer_for(node, countdown.suspicion)
            return
        if node.state is not NodeState.ALIVE:
            return
        if node is self.local:
            self._refute(suspect.incarnation)
            return
        self._broadcast(node.name, encode_suspect(suspect))
        self.meters.counter("memberlist.msg.suspect").add()
        node.incarnation = suspect.incarnation
        self.table.set_state(node, NodeState.SUSPECT, now)
        suspicion = Suspicion(
            suspect.accuser,
            settings=self.settings,
            node_count=len(self.table.nodes),
            now=now,
        )
        timer = self._timer_for(node, suspicion)
        self._countdowns[node.name] = _Countdown(suspicion, timer)

    def _timer_for(self, node: Node, suspicion: Suspicion) -> Timer:
        return self.timers.at(
            suspicion.deadline, lambda now: self.declare_dead(node, now)
        )

    def declare_dead(self, node: Node, now: float) -> None:
        """Mark a node as dead, and broadcast that."""
        self.dead(Dead(node.incarnation, node.name, self.local.name), now)

    def _cancel_suspicion(self, name: str) -> None:
        countdown = self._countdowns.pop(name, None)
        if countdown is not None:
            countdown.timer.cancel()

    # Dead and left.

    def dead(self, dead: Dead, now: float) -> None:
        """Apply a dead message; ``accuser == node`` means that the node left."""
        node = self.table.nodes.get(dead.node)
        if node is None or dead.incarnation < node.incarnation:
            return
        if node.state > NodeState.SUSPECT:
            return
        if node is self.local:
            if not self.leaving:
                self._refute(dead.incarnation)
            return
        self._cancel_suspicion(node.name)
        self.outbox.queue.add(encode_dead(dead), node.name, after=self._intent(node))
        self._mark_dead(node, dead, now)

    def _intent(self, node: Node) -> bytes:
        # In a backlog, a dead message would otherwise overtake the node's leave intent.
        intent = self.delegate.leave_intent(node)
        return intent and bytes((MessageType.USER,)) + intent

    def _mark_dead(self, node: Node, dead: Dead, now: float) -> None:
        self.meters.counter("memberlist.msg.dead").add()
        left = dead.accuser == dead.node
        node.incarnation = dead.incarnation
        state = NodeState.LEFT if left else NodeState.DEAD
        self.table.set_state(node, state, now)
        if not left and node is not self.local:
            self.timers.at(
                now + self.settings.gossip_to_the_dead_time,
                lambda then: self._stop_gossip_to(node, then),
            )
        self.delegate.on_leave(node)

    def _stop_gossip_to(self, node: Node, now: float) -> None:
        # Recompute the deadline the same way, because a difference could round down.
        until = node.changed_at + self.settings.gossip_to_the_dead_time
        if node.state is NodeState.DEAD and now >= until:
            self.table.gossip.discard(node)

    def leave(self, now: float) -> None:
        """Broadcast that the local node is leaving, then output ``LeaveSent``."""
        if self.leaving:
            return
        self.leaving = True
        local = self.local
        dead = Dead(local.incarnation, local.name, local.name)
        outputs = self.outbox.outputs
        if any(n.state <= NodeState.SUSPECT for n in self._others()):
            self.outbox.queue.discard(local.name)
            self.outbox.own_leave.add(
                encode_dead(dead),
                local.name,
                lambda: outputs.append(LeaveSent()),
                after=self._intent(local),
            )
        else:
            outputs.append(LeaveSent())
        self._mark_dead(local, dead, now)

    def _others(self) -> list[Node]:
        nodes = self.table.nodes.values()
        return [node for node in nodes if node is not self.local]


def alive_of(node: Node | RemoteNode) -> Alive:
    """Build an alive message that announces ``node``."""
    return Alive(
        node.incarnation, node.name, node.host, node.port, node.meta, node.versions
    )


def node_of(alive: Alive) -> Node:
    """Return the node that an alive message describes."""
    return Node(
        name=alive.node,
        host=alive.host,
        port=alive.port,
        meta=alive.meta,
        versions=alive.versions,
        incarnation=alive.incarnation,
    )
