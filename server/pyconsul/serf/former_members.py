"""Probe the members that this node knew before its restart, but has not seen since.

A restarted node learns only about live members, so the failure detector never reports a
host that has stayed off. The Serf snapshot has its address and port. A name without an
address there is not probed, because silence at a guessed port would prove nothing.

A member that responds is joined, since it might not reach this node for a long time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from pyconsul.gossip.messages import Address
from pyconsul.gossip.suspicion import shortest_timeout_s
from pyconsul.serf.outputs import FormerMemberSilent

if TYPE_CHECKING:
    from pyconsul.serf.core import Serf

ATTEMPTS = 3
CONCURRENT_PROBES = 128
"""Packets to a host that is off wait in the socket's buffer and in the ARP table."""


class FormerMembers:
    """The addresses from the Serf snapshot, and the probes of those members."""

    def __init__(self, serf: Serf, addresses: Mapping[str, Address]) -> None:
        self._serf = serf
        self._addresses = addresses
        self._wanted: set[str] = set()
        self._waiting: deque[str] = deque()
        self._running: set[str] = set()
        self._to_join: deque[str] = deque()

    def probe(self, hosts: Mapping[str, str]) -> None:
        """Probe these names at these hosts, instead of the names of an earlier call."""
        addresses = self._addresses
        self._wanted = {
            name
            for name, host in hosts.items()
            if name in addresses and addresses[name][0] == host
        }
        self._waiting = deque(sorted(self._wanted - self._running))
        self._start_probes()

    def _is_missing(self, name: str) -> bool:
        return name in self._wanted and self._serf.member(name) is None

    def _start_probes(self) -> None:
        while self._waiting and len(self._running) < CONCURRENT_PROBES:
            if self._is_missing(name := self._waiting.popleft()):
                self._running.add(name)
                self._ping(name, 1)

    def _ping(self, name: str, attempt: int) -> None:
        serf, settings = self._serf, self._serf.memberlist_settings
        # A known member has this long as well: until its probe fails, and as a suspect.
        total_s = 2 * settings.probe_interval + shortest_timeout_s(settings, 1)
        serf.memberlist.probe_address(
            name,
            self._addresses[name],
            serf.now,
            serf.now + total_s / ATTEMPTS,
            partial(self._on_result, name, attempt),
        )

    def _on_result(
        self, name: str, attempt: int, has_responded: bool, _: float
    ) -> None:
        if self._is_missing(name):
            if has_responded:
                self._to_join.append(name)
                if len(self._to_join) == 1:
                    self._join_next()
            elif attempt < ATTEMPTS:
                self._ping(name, attempt + 1)
                return
            else:
                self._serf.emit(FormerMemberSilent(name=name))
        self._running.remove(name)
        self._start_probes()

    def _join_next(self) -> None:
        """Join one member at a time, because it usually knows the others."""
        queue = self._to_join
        while queue and not self._is_missing(queue[0]):
            queue.popleft()
        if queue:
            name = queue[0]
            self._serf.join_without_intent(name, self._addresses[name], self._on_joined)

    def _on_joined(self, _: str) -> None:
        self._to_join.popleft()
        self._join_next()
