"""The discovery chains that Consul accepts.

Unlike pyconsul, it reads a ``service-defaults`` entry without a protocol as ``tcp``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.types.errors import CommandError
from pyconsul.types.gomsgpack import Plain

DEFAULTS, PROXIES = "service-defaults", "proxy-defaults"
ROUTER, SPLITTER, RESOLVER = "service-router", "service-splitter", "service-resolver"
HTTP_FAMILY = ("http", "http2", "grpc")
Find = Callable[[str, str], Plain]
"""Returns the fields of the entry with a kind and a name in any case, or ``{}``."""


class Target(NamedTuple):
    """A destination of traffic."""

    service: str
    subset: str
    datacenter: str
    """The name of another datacenter, or ``""``."""
    peer: str = ""

    def redirected(self, onward: Plain, local: str) -> Target:
        """Return the next target, which inherits all unset fields except the peer."""
        service = onward.get("Service") or self.service
        subset = onward.get("ServiceSubset") or (
            self.subset if service == self.service else ""
        )
        datacenter = onward.get("Datacenter") or self.datacenter
        if peer := onward.get("Peer"):
            return Target(service, subset, "", peer)
        return Target(service, subset, "" if datacenter == local else datacenter)

    @property
    def identity(self) -> Target:
        """The target without the parts that do not distinguish a peer's service."""
        return self._replace(subset="") if self.peer else self


def default_protocol(proxies: Plain) -> str:
    """Return the protocol of a ``proxy-defaults`` entry, whose key ignores case."""
    config = as_map(proxies.get("Config"))
    spellings = (value for key, value in config.items() if key.lower() == "protocol")
    return str(config.get("protocol", next(spellings, "")) or "")


def onward_services(kind: str, fields: Plain) -> set[str]:
    """Return the services that a router, splitter or resolver refers to."""
    if kind == ROUTER:
        routes = maps_in(fields.get("Routes"))
        onward = [as_map(route.get("Destination")) for route in routes]
    elif kind == SPLITTER:
        onward = maps_in(fields.get("Splits"))
    else:
        onward = [as_map(fields.get("Redirect"))]
        for plan in map(as_map, as_map(fields.get("Failover")).values()):
            targets = maps_in(plan.get("Targets"))
            onward += [plan, *(target for target in targets if not target.get("Peer"))]
    return {str(to["Service"]) for to in onward if to.get("Service")}


def _load(find: Find, service: str, is_strict: bool) -> dict[str, dict[str, Plain]]:
    """Return the entries in a service's reach, by kind and referenced spelling."""
    router = find(ROUTER, service)
    names = {router.get("Name", service)} | onward_services(ROUTER, router)
    loaded: dict[str, dict[str, Plain]] = {SPLITTER: {}, RESOLVER: {}}
    for kind, entries in loaded.items():
        todo = sorted(names)
        while todo:
            if fields := find(kind, name := todo.pop()):
                entries[name] = fields
                new = onward_services(kind, fields) - names
                if is_strict:  # Consul does not follow an entry's own name (observed).
                    new -= {fields.get("Name")}
                names |= new
                todo += sorted(new)
    names.add(service)
    return loaded | {DEFAULTS: {name: find(DEFAULTS, name) for name in names}}


class Chain:
    """The chain of one service; raises ``CommandError`` if it is invalid."""

    def __init__(
        self, find: Find, service: str, datacenter: str, *, is_strict: bool = False
    ) -> None:
        self._is_strict = is_strict
        self._find, self._root, self._local = find, service, datacenter
        self._protocol = self._first_service = ""
        self._splitters: set[str] = set()
        self._resolved: set[Target] = set()
        loaded = _load(find, service, is_strict)
        self._loaded_splitters, self._defaults = loaded[SPLITTER], loaded[DEFAULTS]
        self.resolvers = loaded[RESOLVER]
        """The resolvers that Consul loads for the chain, even if it uses only some."""
        router = find(ROUTER, service)
        self._has_router = bool(router)
        # Only a route without a destination service keeps the spelling of ``service``.
        own_name: str = router.get("Name", service)
        if router:
            self._use_protocol(own_name)
        for route in maps_in(router.get("Routes")):
            destination = as_map(route.get("Destination"))
            name = destination.get("Service") or service
            if subset := destination.get("ServiceSubset"):
                self._resolve(name, subset)
            else:
                self._split(name)
        self._split(own_name)
        if self.is_routed and self.protocol not in HTTP_FAMILY:
            raise CommandError(
                f'discovery chain "{service}" uses a protocol "{self.protocol}" that '
                "does not permit advanced routing or splitting behavior"
                + missing_protocol_hint(find, self._first_service)
            )

    @property
    def protocol(self) -> str:
        """The protocol of all local services in the chain."""
        return self._protocol or "tcp"

    @property
    def services(self) -> set[str]:
        """The services that receive the traffic until it fails over."""
        return {target.service for target in self._resolved}

    @property
    def is_routed(self) -> bool:
        """Whether the chain starts with a router or a splitter."""
        return self._has_router or bool(self._splitters)

    @property
    def hint(self) -> str:
        """Advice to append to an error about the chain's protocol, or ``""``."""
        return missing_protocol_hint(self._find, self._first_service)

    def _use_protocol(self, service: str) -> None:
        if defaults := self._defaults.get(service):
            found = str(defaults.get("Protocol") or "tcp").lower()
        else:
            found = default_protocol(self._find(PROXIES, "global")).lower() or "tcp"
        if not self._protocol:
            self._protocol, self._first_service = found, service
        elif found != self._protocol:
            raise CommandError(
                f'discovery chain "{self._root}" uses inconsistent protocols; service '
                f'"{service}" has "{found}" which is not "{self._protocol}"'
                + (missing_protocol_hint(self._find, service) or self.hint)
            )

    def _splits(self, service: str) -> list[Plain]:
        return maps_in(self._loaded_splitters.get(service, {}).get("Splits"))

    def _split(self, service: str) -> None:
        if not self._splits(service):
            self._resolve(service, "")
            return
        if service in self._splitters:
            return
        self._splitters.add(service)
        path = {service: iter(self._splits(service))}
        while path:
            current = next(reversed(path))
            if (split := next(path[current], None)) is None:
                del path[current]
                continue
            name = split.get("Service") or current
            subset = split.get("ServiceSubset") or ""
            if name == current or subset or not (nested := self._splits(name)):
                self._resolve(name, subset)
            elif name in path:
                raise CommandError(f'detected circular reference in splitter "{name}"')
            elif name not in self._splitters:
                self._splitters.add(name)
                path[name] = iter(nested)

    def _resolve(self, service: str, subset: str) -> None:
        target = self._follow(Target(service, subset, ""))
        if target.identity in self._resolved:
            return
        self._resolved.add(target.identity)
        plans = as_map(self.resolvers.get(target.service, {}).get("Failover"))
        plan = as_map(plans.get(target.subset, plans.get("*")))
        if not plan:
            return
        choices = [plan | {"Datacenter": dc} for dc in plan.get("Datacenters") or ()]
        for onward in choices or maps_in(plan.get("Targets")) or [plan]:
            other = target.redirected(onward, self._local)
            if other.identity != target.identity:
                self._follow(other)

    def _follow(self, target: Target) -> Target:
        """Follow the redirects and default subsets of resolvers."""
        passed: set[Target] = set()
        while target.identity not in self._resolved:
            if not target.peer:
                self._use_protocol(target.service)
            # 0.4 accepted a loop that reaches a peer's service with another subset.
            step = target.identity if self._is_strict else target
            if step in passed:
                raise CommandError(
                    f'detected circular resolver redirect of "{target.service}"'
                )
            passed.add(step)
            resolver = self.resolvers.get(target.service, {})
            redirect = as_map(resolver.get("Redirect"))
            onward = target.redirected(redirect, self._local)
            if redirect and onward.identity != target.identity:
                target = onward
            elif not target.subset and (subset := resolver.get("DefaultSubset")):
                target = target.redirected({"ServiceSubset": subset}, self._local)
            else:
                self._check_final(target, resolver)
                break
        return target

    def _check_final(self, target: Target, resolver: Plain) -> None:
        service, subset = target.service, target.subset
        if subset and subset not in as_map(resolver.get("Subsets")):
            raise CommandError(
                f'service "{service}" does not have a subset named "{subset}"'
            )
        if self._defaults.get(service, {}).get("ExternalSNI"):
            for field in ("Redirect", "Subsets", "Failover"):
                if resolver.get(field):
                    raise CommandError(
                        f'service "{service}" has an external SNI set; its resolver '
                        f"cannot have {field}"
                    )


def missing_protocol_hint(find: Find, service: str) -> str:
    """Return advice if a service inherits a protocol only in pyconsul, or ``""``."""
    defaults = find(DEFAULTS, service)
    inherited = default_protocol(find(PROXIES, "global"))
    if not defaults or defaults.get("Protocol") or inherited in ("", "tcp"):
        return ""
    return (
        f' (Consul reads service-defaults "{service}" as "tcp"; set its Protocol to '
        f'"{inherited}")'
    )
