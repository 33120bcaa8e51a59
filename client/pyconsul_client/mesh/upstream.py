"""The instances that connections to a service go to, balanced and kept up to date."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Any, cast

import msgspec

from ..errors import ClientError
from ..queries import Query
from ..records import Record, ServiceEntry
from . import routes
from .routes import Chain, Target

if TYPE_CHECKING:
    from .shared_queries import SharedQueries

TRIES = 3
"""Instances that a connection tries."""


@dataclass(frozen=True, slots=True)
class Place:
    """An address, and who has to be there."""

    host: str
    port: int
    target: Target


class _Found(Record, frozen=True, kw_only=True):
    """What a prepared query has found."""

    service: str
    datacenter: str
    nodes: list[ServiceEntry] | None = None


class Upstream:
    """A service, or a prepared query, that connections go to.

    Of the healthy instances one with few open connections is taken: count them in
    ``open``.
    """

    def __init__(
        self,
        followed: SharedQueries,
        service: str,
        here: str,
        datacenter: str = "",
        *,
        is_query: bool = False,
        gateways: str = "",
    ) -> None:
        self.service = service
        self.open: Counter[tuple[str, int]] = Counter()
        self._followed = followed
        self._here = here
        # Jitter only: nothing here needs to be unguessable.
        self._random = Random()
        self._is_query = is_query
        self._gateways = gateways
        params = [("connect", "true")] if is_query else []
        params += [("dc", datacenter)] if datacenter and is_query else []
        params += [("compile-dc", datacenter)] if datacenter and not is_query else []
        path = f"/v1/query/{service}/execute" if is_query else ""
        self._asks = Query(
            path or f"/v1/discovery-chain/{service}",
            tuple(params),
            blocking=not is_query,
        )
        self._chain: Chain | None = None
        self._found: _Found | None = None
        self._asked: set[Query] = set()
        self._named: dict[Query, list[str]] = {}
        """Gateways with unusual names, by the question that has found them."""
        self._healthy: dict[Query, tuple[object, list[ServiceEntry]]] = {}

    async def start(self) -> None:
        """Learn where connections go; raises ``ClientError``."""
        await self._followed.first(self._asks)
        self._followed.follow(self._asks, self._changed)
        if self._chain is not None:
            for target in self._targets(self._chain):
                await self._first(target)

    def stop(self) -> None:
        """Follow nothing any more."""
        self._followed.leave(self._asks, self._changed)
        for query in self._asked:
            self._followed.leave(query, self._renew)

    def places(self) -> list[Place]:
        """Return where a new connection goes, and where else if nobody is there."""
        if self._found is not None:
            found = self._found
            target = Target(service=found.service, datacenter=found.datacenter)
            return self._some(target, _healthy(found.nodes or ()))
        places: list[Place] = []
        if self._chain is not None:
            for target in self._targets(self._chain):
                places += self._some(target, self._instances(target))
        return places[:TRIES]

    def left(self, where: tuple[str, int]) -> None:
        """Count a connection that has ended."""
        self.open[where] -= 1
        if not self.open[where]:
            del self.open[where]

    def _changed(self) -> None:
        answer = self._followed.data(self._asks)
        if self._is_query:
            self._found = msgspec.convert(answer, _Found)
            return
        self._chain = msgspec.convert(answer["Chain"], Chain)
        self._renew()

    def _renew(self) -> None:
        """Follow what matters now: answers may lead to further questions."""
        assert self._chain is not None, "nothing is followed before the chain"
        ends = routes.every_target(self._chain, self._here, self._gateways)
        wanted = {query for target in ends for query in self._queries(target)}
        wanted |= {
            target.search(self._here) for target in ends if self._lacks_gateways(target)
        }
        old, self._asked = self._asked, wanted
        for query in old - wanted:
            self._followed.leave(query, self._renew)
            self._healthy.pop(query, None)
        for query in wanted - old:
            if query in self._asked:  # an answer that is there already calls us again
                self._followed.follow(query, self._renew)

    async def _first(self, target: Target) -> None:
        """Wait for what is known of a target's instances."""
        await self._followed.first(target.query(self._here))
        if self._lacks_gateways(target):
            with suppress(ClientError):  # then there are none, as far as we know
                await self._followed.first(target.search(self._here))
                for query in self._queries(target):
                    await self._followed.first(query)

    def _queries(self, target: Target) -> list[Query]:
        """Return what to ask for a target's instances, or for the gateways to it."""
        usual = target.query(self._here)
        if not target.gateways:
            return [usual]
        search = target.search(self._here)
        found = cast("list[dict[str, Any]] | None", self._followed.data(search))
        if found is not None:
            self._named[search] = [
                one["Name"]
                for one in found
                if one.get("Kind") == routes.GATEWAYS != one["Name"]
            ]
        names = self._named.get(search, ())
        return [usual, *(target.query(self._here, name) for name in names)]

    def _lacks_gateways(self, target: Target) -> bool:
        """Whether to look for gateways: none that is known is well."""
        if not target.gateways or self._followed.data(target.query(self._here)) is None:
            return False
        return not self._instances(target)

    def _instances(self, target: Target) -> list[ServiceEntry]:
        if not target.gateways:
            return self._of(target.query(self._here))
        return [entry for query in self._queries(target) for entry in self._of(query)]

    def _targets(self, chain: Chain) -> list[Target]:
        return routes.targets(chain, self._here, self._random.random, self._gateways)

    def _of(self, query: Query) -> list[ServiceEntry]:
        """Return the healthy instances that a question has found."""
        entries = cast("list[ServiceEntry] | None", self._followed.data(query))
        known = self._healthy.get(query)
        if known is None or known[0] is not entries:
            known = self._healthy[query] = (entries, _healthy(entries or ()))
        return known[1]

    def _some(self, target: Target, entries: list[ServiceEntry]) -> list[Place]:
        """Return a few instances, that with the fewest connections first."""
        tried = self._random.sample(entries, min(TRIES, len(entries)))
        places = [self._place(target, entry) for entry in tried]
        return sorted(places, key=lambda one: self.open[one.host, one.port])

    def _place(self, target: Target, entry: ServiceEntry) -> Place:
        service, node = entry.service, entry.node
        host, port = service.address or node.address, service.port
        if node.datacenter != self._here:
            outside = (service.tagged_addresses or {}).get("wan")
            if outside is not None:
                host, port = outside.address or host, outside.port or port
            elif not service.address:
                host = (node.tagged_addresses or {}).get("wan") or host
        return Place(host, port, target)


def _healthy(entries: Sequence[ServiceEntry]) -> list[ServiceEntry]:
    return [one for one in entries if one.status in ("passing", "warning")]
