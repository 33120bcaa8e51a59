"""Accepts a member that returns with its node ID at a new address.

The announcement can also come from a copy of a running member's data directory, or be
an outdated message. The known address is therefore probed first, and keeps the name if
it responds. A replaced pod usually returns before its failure is detected. The probes
then repeat, and the member is dead if it misses all of them for the minimum suspicion
time. Waiting for confirmations would take six times as long if most members have moved.

An address that has been in such a conflict belongs to a copy. Like another node ID, it
must wait for the reclaim time, so that it cannot replace a member that only restarts.
"""

from __future__ import annotations

from functools import partial

import msgspec

from pyconsul.gossip.codec import encode_suspect
from pyconsul.gossip.messages import Address, Alive, Node, NodeState, Suspect
from pyconsul.gossip.probe import Prober
from pyconsul.gossip.rules import StateRules, node_of
from pyconsul.gossip.suspicion import shortest_timeout_s

CONFLICTS_KEPT = 16


class _Change(msgspec.Struct):
    node: Node
    known_address: Address
    alive: Alive
    missed_probes: int = 0


class AddressChanges:
    """The announcements that wait for a probe, at most one per known member."""

    def __init__(self, rules: StateRules, prober: Prober) -> None:
        self._rules = rules
        self._prober = prober
        self._pending: dict[str, _Change] = {}

    def request(self, node: Node, alive: Alive, now: float) -> None:
        """Handle an announcement of ``node`` at another address."""
        change = self._pending.get(node.name)
        if (alive.host, alive.port) in node.conflicts:
            self._rules.delegate.on_conflict(node, node_of(alive))
        elif change is None:
            self._probe(_Change(node, node.address, alive), now)
        elif alive.incarnation >= change.alive.incarnation:
            change.alive = alive

    def _probe(self, change: _Change, now: float) -> None:
        rules, node, alive = self._rules, change.node, change.alive
        self._pending[node.name] = change
        is_silent = change.missed_probes or node.state is not NodeState.ALIVE
        if is_silent and alive.incarnation <= node.incarnation:
            # A new process counts its incarnations from 1. By refuting this message,
            # it overrides the reports of its failure that are still spreading.
            suspect = Suspect(node.incarnation, node.name, rules.local.name)
            address = alive.host, alive.port
            rules.outbox.direct(address, node.name, encode_suspect(suspect))
        self._prober.probe(node, now, partial(self._on_result, change))

    def _on_result(self, change: _Change, has_responded: bool, now: float) -> None:
        rules, node, alive = self._rules, change.node, change.alive
        del self._pending[node.name]
        is_forgotten = rules.table.nodes.get(node.name) is not node
        if is_forgotten or node.address != change.known_address:
            rules.alive(alive, now)
        elif has_responded:
            earlier = node.conflicts[: CONFLICTS_KEPT - 1]
            node.conflicts = (alive.host, alive.port), *earlier
            rules.delegate.on_conflict(node, node_of(alive))
        else:
            self._on_silence(change, now)

    def _on_silence(self, change: _Change, now: float) -> None:
        rules, node = self._rules, change.node
        change.missed_probes += 1
        silent_s = change.missed_probes * rules.settings.probe_interval
        is_over = silent_s > shortest_timeout_s(rules.settings, len(rules.table.nodes))
        has_failed = is_over or node.state > NodeState.SUSPECT
        if has_failed and change.alive.incarnation > node.incarnation:
            rules.declare_dead(node, now)
            rules.change_address(node, change.alive, now)
        elif not is_over:
            self._probe(change, now)
