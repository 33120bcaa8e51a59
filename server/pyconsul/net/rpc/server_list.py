"""A client agent's list of servers, in order of preference (sans-IO).

All requests go to the first server, and a server that fails moves to the end. A
rebalance shuffles the list and moves the first server that responds to a ping to the
front, which spreads a cluster's agents across its servers.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

REBALANCE_MIN_S = 120.0
REBALANCE_STAGGER_S = 60.0
REBALANCE_PER_NODE_S = 0.015625
"""Seconds that each node adds to the interval at which agents reshuffle their servers.

The total is divided by the number of servers. This limits the whole cluster to 64
rebalances per second per server.
"""

MOVE_MIN_S = 5.0
"""Seconds that a new read replica gets to catch up before the first agent moves."""
MOVE_STAGGER_S = 45.0

OFFLINE_RETRY_S = 10.0
"""Seconds until the next ping attempt when no server has responded."""


class ServerList:
    """The names and addresses (``ip:port``) of one datacenter's servers."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._order: list[str] = []
        self._names: dict[str, str] = {}
        self.offline = False
        """Whether no server responded in the last rebalance.

        Adding a server clears this.
        """

    @property
    def first(self) -> str:
        """The preferred server's address.

        It is "" if no server is known, or if no server responded to the last round of
        pings.
        """
        return self._order[0] if self._order and not self.offline else ""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of all servers, in order of preference."""
        return tuple(self._order)

    def __len__(self) -> int:
        return len(self._order)

    def add(self, name: str, address: str, *, keep_first: bool = False) -> str:
        """Add a server or update its address; return the replaced address, or "".

        A new server gets a random position, so that agents spread across the servers.
        With ``keep_first``, it does not replace a preferred server that responds.
        """
        lowest = 1 if keep_first and self.first else 0
        self.offline = False
        old = self._names.get(name, "")
        if old == address:
            return ""
        is_inherited = not old and self._names.pop(address, "")
        self._names[name] = address
        if is_inherited:
            return ""
        if old:
            self._order[self._order.index(old)] = address
        else:
            self._order.insert(self._random.randint(lowest, len(self._order)), address)
        return old

    def inherit(self, addresses: Iterable[str]) -> None:
        """Add servers, each of which has its address as its name until ``add``."""
        for address in addresses:
            if address not in self._order:
                self._names[address] = address
                self._order.append(address)

    def remove(self, name: str) -> str:
        """Remove a server and return its address, or "" if it was unknown."""
        address = self._names.pop(name, "")
        if address:
            self._order.remove(address)
        return address

    def fail(self, address: str) -> None:
        """Move a server to the end of the list after a failed call.

        This does nothing unless the server is currently first in the list.
        """
        if len(self._order) > 1 and self._order[0] == address:
            self._order.append(self._order.pop(0))

    def put_last(self, name: str) -> None:
        """Move the named server to the end of the list."""
        self.move_to_end(self._names.get(name, ""))

    def move_to_end(self, address: str) -> None:
        """Move the server with this address to the end of the list."""
        if address in self._order:
            self._order.remove(address)
            self._order.append(address)

    def move_to_front(self, address: str) -> None:
        """Make the server with this address the preferred server."""
        if address in self._order:
            self._order.remove(address)
            self._order.insert(0, address)

    def shuffle(self) -> list[str]:
        """Return the addresses in the random order in which a rebalance pings them."""
        order = list(self._order)
        self._random.shuffle(order)
        return order

    def finish_rebalance(self, order: list[str], healthy: str) -> None:
        """Reorder the server list after a rebalance, with the address ``healthy``
        first.

        ``order`` is the result of ``shuffle``. ``healthy`` is the address that
        responded to a ping. If it is ``""``, no server responded, and the list is
        marked as offline. Additions and removals that happened during the pings are
        preserved.
        """
        if not healthy:
            self.offline = bool(self._order)
            return
        self.offline = False
        place = {address: at for at, address in enumerate(order)}
        self._order.sort(key=lambda server: place.get(server, len(place)))
        self.move_to_front(healthy)

    def move_after_s(self, nodes: int) -> float | None:
        """Return when to move to a server that was just added, or ``None`` to stay.

        With ``n`` servers, one agent in ``n`` moves, which is the least that evens out
        the load. The moves have the same rate limit as rebalances.
        """
        if self._random.randrange(len(self._order)):
            return None
        return MOVE_MIN_S + self._random.random() * self.move_stagger_s(nodes)

    def move_stagger_s(self, nodes: int) -> float:
        """Return the seconds over which the agents' moves to one server are spread."""
        servers = max(len(self._order), 1)
        return max(MOVE_STAGGER_S, REBALANCE_PER_NODE_S * nodes / servers)

    def rebalance_after_s(self, nodes: int) -> float:
        """Return the seconds until the next rebalance.

        ``nodes`` is the number of nodes in the cluster.
        """
        if self.offline:
            return OFFLINE_RETRY_S * (0.5 + self._random.random())
        minimum_s = REBALANCE_MIN_S + self._random.random() * REBALANCE_STAGGER_S
        return max(minimum_s, REBALANCE_PER_NODE_S * nodes / max(len(self._order), 1))
