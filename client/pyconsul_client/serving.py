"""The rule that keeps a planned drain from taking a last serving instance.

``pyconsul exec``, ``pyconsul wait`` and rollouts share it. This module does no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable

from .errors import ApiError
from .records import AgentService, HealthCheck, Override, ServiceEntry

_HEALTHY = {"passing", "warning"}


class _Pool:
    """The hosts of some healthy instances."""

    def __init__(self) -> None:
        self.passing: set[str] = set()
        self.warning: set[str] = set()


class Pools:
    """The hosts of one service by lowercase tag. Every host has the tag ``""``.

    Only the whole service and the tags that overrides add are guarded. Guarding a tag
    such as ``primary`` or a version would prevent every restart.
    """

    def __init__(self, added: Iterable[str]) -> None:
        self._guarded = {"", *added}
        self._registered = defaultdict[str, set[str]](set)
        self._healthy = defaultdict[str, _Pool](_Pool)
        self._without_failing_sidecar = defaultdict[str, _Pool](_Pool)
        self._mesh_tags: set[str] = set()

    def add(
        self,
        host: str,
        tags: Iterable[str],
        statuses: Iterable[str],
        sidecars: Iterable[Iterable[str]] = (),
    ) -> None:
        """Record an instance with the statuses of its checks and of its sidecars'.

        ``host`` names whatever is drained as one unit.
        """
        own, working = set(statuses), [set(one) <= _HEALTHY for one in sidecars]
        for tag in {"", *map(str.lower, tags)}:
            self._registered[tag].add(host)
            if not own <= _HEALTHY:
                continue
            pools = [self._healthy[tag]]
            if any(working):
                self._mesh_tags.add(tag)
            if any(working) or not working:
                pools.append(self._without_failing_sidecar[tag])
            for pool in pools:
                (pool.warning if "warning" in own else pool.passing).add(host)

    def passing(self, tag: str = "") -> set[str]:
        """Return the serving hosts that have no warning."""
        return self._pool(tag).passing

    def serving(self, tag: str = "") -> set[str]:
        """Return the hosts that get the traffic."""
        pool = self._pool(tag)
        # Templates omit instances with warnings, so those count only if none passes.
        return pool.passing or pool.warning

    def emptied(self, hosts: Collection[str]) -> list[str]:
        """Return the tags that only ``hosts`` serve."""
        taken = set(hosts)
        served = ((tag, self.serving(tag)) for tag in self._registered)
        return sorted(tag for tag, serving in served if serving and serving <= taken)

    def forbidden(self, hosts: Collection[str]) -> list[str]:
        """Return the tags because of which ``hosts`` must not be drained now."""
        emptied = (tag for tag in self.emptied(hosts) if tag in self._guarded)
        return [tag for tag in emptied if len(self._registered[tag]) > 1]

    def peers(self, host: str) -> dict[str, int]:
        """Count the other serving hosts of each guarded tag that a host serves."""
        served = ((tag, self.serving(tag)) for tag in self._guarded)
        return {tag: len(serving) - 1 for tag, serving in served if host in serving}

    def _pool(self, tag: str) -> _Pool:
        # While no sidecar works, any traffic reaches the instances directly.
        uses_mesh = tag in self._mesh_tags
        return (self._without_failing_sidecar if uses_mesh else self._healthy)[tag]


def is_sidecar_of(proxy: AgentService, instance: AgentService) -> bool:
    """Return whether a proxy of the same node and service leads to an instance."""
    destination = str((proxy.proxy or {}).get("DestinationServiceID") or instance.id)
    return proxy.kind == "connect-proxy" and destination.lower() == instance.id.lower()


def added_tags(rules: Iterable[Override]) -> frozenset[str]:
    """Return the tags that a service's overrides add, in lower case."""
    return frozenset(tag.lower() for rule in rules for tag in rule.add_tags or ())


def drained_without_instance(
    rules: Iterable[Override], entries: Iterable[ServiceEntry]
) -> set[str]:
    """Return the nodes that lack their drained instance, as after a broken release."""
    registered = {entry.node.node.lower() for entry in entries}
    nodes = (rule.node for rule in rules if rule.drain and rule.service and rule.node)
    return {node for node in nodes if node.lower() not in registered}


def is_alive(checks: Iterable[HealthCheck]) -> bool:
    """Return whether a node's checks show that it has a live agent."""
    return any(c.check_id == "serfHealth" and c.status == "passing" for c in checks)


def lacks_overrides(error: ApiError) -> bool:
    """Return whether an error shows that the agent or its servers have no overrides."""
    return error.status == 404 or "can't find" in error.text
