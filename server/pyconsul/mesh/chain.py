"""Discovery chains: where requests to a service go, compiled from config entries.

A chain starts at the service's router, else its splitter, else its resolver. A router
leads to the splitters and resolvers of its destinations; splitters of splitters become
one; resolvers follow redirects and end at targets: instances of a service, or of a
subset of it, in one datacenter, and those to try when they fail.

Pure: equal entries and an equal ``CompileRequest`` give an equal ``Chain``. Everything
that users can make long is followed by lists of work, never by recursion.
Observed: Consul 1.7.3 and 1.10.11 ``GET /v1/discovery-chain/NAME``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from pyconsul.mesh.entries import HTTP_FAMILY, NAMESPACE, Entries, Fields, Find
from pyconsul.types.discovery_chain import (
    CompiledDiscoveryChain,
    DiscoveryFailover,
    DiscoveryGraphNode,
    DiscoveryResolver,
    DiscoveryRoute,
    DiscoverySplit,
    DiscoveryTarget,
    LoadBalancer,
    ServiceResolverSubset,
    ServiceRoute,
    ServiceRouteDestination,
    ServiceRouteHTTPMatch,
    ServiceRouteMatch,
)
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.gomsgpack import from_plain
from pyconsul.types.mesh import MeshGatewayConfig

_CONNECT_TIMEOUT = 5 * SECOND
_PERCENT = 100
_ALL = 100 * _PERCENT
"""Shares are counted in hundredths of a percent."""
_SPLITS = _ALL
"""More shares cannot all be more than nothing; splitters of splitters multiply."""
_WILDCARD = "*"


class ChainError(ConsulError):
    """The entries do not fit together."""


class StrictChainError(ChainError):
    """They do not, in a way that earlier versions have accepted: logs have such."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CompileRequest:
    """Which chain, seen from where; overrides that are zero override nothing.

    ``trust_domain`` is part of the names that TLS connections ask for.
    """

    service: str
    datacenter: str
    here: str = ""
    """Where the connections begin, if elsewhere: gateways stand between."""
    trust_domain: str = ""
    protocol: str = ""
    connect_timeout: int = 0
    mesh_gateway: str = ""


@dataclass(frozen=True, slots=True)
class Chain:
    """A compiled chain, with what decided it."""

    compiled: CompiledDiscoveryChain
    seen: dict[tuple[str, str], Fields | None]
    """The entries looked for: while they stay as they are, so does the chain."""

    @property
    def entries(self) -> list[str]:
        """Return the entries that decided it as ``KIND/NAME``, in order of use."""
        return [f"{kind}/{name}" for (kind, name), found in self.seen.items() if found]


def compile_chain(find: Find, question: CompileRequest) -> Chain:
    """Return a service's chain; raises ``ChainError``."""
    entries = Entries(find)
    return Chain(_Compiler(entries, question).chain(), entries.seen)


class _Target(NamedTuple):
    service: str
    subset: str
    datacenter: str

    @property
    def id(self) -> str:
        name = f"{self.service}.{NAMESPACE}.{self.datacenter}"
        return f"{self.subset}.{name}" if self.subset else name


class _Compiler:
    def __init__(self, entries: Entries, question: CompileRequest) -> None:
        self._entries = entries
        self._question = question
        self._protocol = ""
        self._nodes: dict[str, DiscoveryGraphNode] = {}
        self._targets: dict[str, DiscoveryTarget] = {}
        self._ends: dict[_Target, tuple[_Target, Fields | None]] = {}
        self._taken = 0
        """Splits that were followed."""
        self._overridden: dict[str, str | int] = {}
        """The overrides that have changed something."""

    def chain(self) -> CompiledDiscoveryChain:
        question = self._question
        name, wanted = question.service, question.protocol
        routes = not wanted or wanted in HTTP_FAMILY
        start = self._start(name) if routes else self._resolver(self._target(name))
        own = self._protocol
        if start.split(":", 1)[0] != "resolver" and own not in HTTP_FAMILY:
            raise ChainError(
                f'discovery chain "{name}" uses a protocol "{own}" that does not'
                " permit advanced routing or splitting behavior"
            )
        if wanted and (wanted != own or (not routes and self._divides(name))):
            self._overridden["protocol"] = wanted
        return CompiledDiscoveryChain(
            service_name=name,
            namespace=NAMESPACE,
            datacenter=question.datacenter,
            customization_hash=_customization(self._overridden),
            protocol=wanted or own,
            start_node=start,
            nodes=dict(sorted(self._nodes.items())),
            targets=dict(sorted(self._targets.items())),
        )

    def _divides(self, name: str) -> bool:
        router = self._entries.find("service-router", name)
        return router is not None or bool(self._splits(name))

    def _target(self, service: str, subset: str = "") -> _Target:
        return _Target(service, subset, self._question.datacenter)

    def _speaks(self, service: str) -> None:
        """Note that requests get to a service: all have to speak one protocol."""
        found = self._entries.protocol(service)
        self._protocol = self._protocol or found
        if found != self._protocol:
            raise ChainError(
                f'discovery chain "{self._question.service}" uses inconsistent'
                f' protocols; service "{service}" has "{found}" which is not'
                f' "{self._protocol}"'
            )

    # -- routers

    def _start(self, name: str) -> str:
        router = self._entries.find("service-router", name)
        if router is None:
            return self._splitter(name)
        self._speaks(name)
        routes = [self._route(name, route) for route in router["Routes"] or ()]
        rest = ServiceRoute(
            match=ServiceRouteMatch(http=ServiceRouteHTTPMatch(path_prefix="/")),
            destination=ServiceRouteDestination(service=name, namespace=NAMESPACE),
        )
        routes.append(DiscoveryRoute(definition=rest, next_node=self._splitter(name)))
        title = f"{name}.{NAMESPACE}"
        node = DiscoveryGraphNode(type="router", name=title, routes=routes)
        return self._add(node)

    def _route(self, name: str, route: Fields) -> DiscoveryRoute:
        destination: Fields = route["Destination"] or {}
        service = destination.get("Service") or name
        subset = destination.get("ServiceSubset")
        if subset:
            onward = self._resolver(self._target(service, subset))
        else:
            onward = self._splitter(service)
        return DiscoveryRoute(
            definition=from_plain(route, ServiceRoute), next_node=onward
        )

    def _add(self, node: DiscoveryGraphNode) -> str:
        found = f"{node.type}:{node.name}"
        self._nodes[found] = node
        return found

    # -- splitters

    def _splitter(self, service: str) -> str:
        """Return the node of a service's splitter; without one, of its resolver."""
        if not self._splits(service):
            return self._resolver(self._target(service))
        name = f"{service}.{NAMESPACE}"
        if f"splitter:{name}" in self._nodes:
            return f"splitter:{name}"
        node = DiscoveryGraphNode(
            type="splitter",
            name=name,
            splits=self._shares(service),
            load_balancer=_balancer(self._entries.find("service-resolver", service)),
        )
        return self._add(node)

    def _splits(self, service: str) -> list[Fields]:
        entry = self._entries.find("service-splitter", service)
        return entry["Splits"] or [] if entry else []

    def _shares(self, service: str) -> list[DiscoverySplit]:
        """Return the shares of resolvers, those of further splitters included.

        Shares of shares are rounded from the outside in, as Consul does.
        """
        found: list[DiscoverySplit] = []
        path = {service: _Splitting(_ALL, iter(self._splits(service)))}
        while path:
            current = next(reversed(path))
            split = next(path[current].left, None)
            if split is None:
                del path[current]
                continue
            self._taken += 1
            if self._taken > _SPLITS:
                raise StrictChainError(
                    f'discovery chain "{self._question.service}" splits requests more'
                    f" than {_SPLITS} times"
                )
            own = round(split["Weight"] * _PERCENT)
            share = (path[current].share * own + _ALL // 2) // _ALL
            further = self._further(current, split)
            if further in path:
                names = (f"splitter:{name}.{NAMESPACE}" for name in (*path, further))
                raise StrictChainError(
                    f"detected circular reference: [{' -> '.join(names)}]"
                )
            if further:
                path[further] = _Splitting(share, iter(self._splits(further)))
                continue
            target = split["Service"] or current, split["ServiceSubset"]
            node = self._resolver(self._target(*target))
            found.append(DiscoverySplit(weight=share / _PERCENT, next_node=node))
        return found

    def _further(self, service: str, split: Fields) -> str:
        """Return the service whose splitter divides a share further, or ``""``."""
        onward = split["Service"]
        if onward in ("", service) or split["ServiceSubset"]:
            return ""
        return onward if self._splits(onward) else ""

    # -- resolvers

    def _resolver(self, target: _Target) -> str:
        """Return the node of the resolver that a target ends at."""
        target, resolver = self._followed(target)
        found = f"resolver:{target.id}"
        if found in self._nodes:
            return found
        timeout = self._reach(target, resolver)
        others = self._failover(target, resolver) if resolver else []
        node = DiscoveryGraphNode(
            type="resolver",
            name=target.id,
            resolver=DiscoveryResolver(
                default=not (resolver and _says_something(resolver)),
                connect_timeout=timeout,
                target=target.id,
                failover=DiscoveryFailover(targets=others) if others else None,
            ),
            load_balancer=_balancer(resolver),
        )
        return self._add(node)

    def _followed(self, target: _Target) -> tuple[_Target, Fields | None]:
        """Follow redirects to the end; return it with its resolver's entry."""
        path: dict[_Target, None] = {}
        is_carried = False
        while target not in self._ends:
            service = target.service
            self._speaks(service)
            resolver = self._entries.find("service-resolver", service)
            onward = target
            if resolver:
                if redirect := resolver["Redirect"]:
                    onward = _elsewhere(target, redirect)
                    is_carried = not redirect["ServiceSubset"]
                if onward == target and not target.subset:
                    onward = target._replace(subset=resolver["DefaultSubset"])
            path[target] = None
            if onward == target:
                self._check_end(target, resolver, is_carried=is_carried)
                self._ends[target] = (target, resolver)
            elif onward in path:
                ids = " -> ".join(one.id for one in (*path, onward))
                raise StrictChainError(f"detected circular resolver redirect: [{ids}]")
            target = onward
        end = self._ends[target]
        self._ends |= dict.fromkeys(path, end)
        return end

    def _check_end(
        self, target: _Target, resolver: Fields | None, *, is_carried: bool
    ) -> None:
        """Refuse a subset that there is not; a redirect may have carried it along."""
        if resolver:
            self._refuse_external(target.service, resolver)
        subsets: Fields = (resolver or {}).get("Subsets") or {}
        if target.subset and target.subset not in subsets:
            kind = StrictChainError if is_carried else ChainError
            raise kind(
                f'service "{target.service}" does not have a subset named'
                f' "{target.subset}"'
            )

    def _refuse_external(self, service: str, resolver: Fields) -> None:
        """What is outside of the mesh has one name, and so one set of instances."""
        if not self._external_name(service):
            return
        for field, what in (
            ("Redirect", "redirects"),
            ("Subsets", "subsets"),
            ("Failover", "failover"),
        ):
            if resolver[field]:
                raise StrictChainError(
                    f'service "{service}" has an external SNI set; cannot define'
                    f" {what} for external services"
                )

    def _external_name(self, service: str) -> str:
        defaults = self._entries.find("service-defaults", service)
        return defaults["ExternalSNI"] if defaults else ""

    def _failover(self, target: _Target, resolver: Fields) -> list[str]:
        """Return the targets to try in turn when the first one fails."""
        plans: Fields = resolver["Failover"] or {}
        plan: Fields = plans.get(target.subset) or plans.get(_WILDCARD) or {}
        if not plan:
            return []
        found: list[str] = []
        for datacenter in plan["Datacenters"] or (target.datacenter,):
            other = _elsewhere(target, {**plan, "Datacenter": datacenter})
            if other != target:
                other, its_resolver = self._followed(other)
                self._reach(other, its_resolver)
                found.append(other.id)
        return found

    def _reach(self, target: _Target, resolver: Fields | None) -> int:
        """Note a target; return how long a connection to it may take."""
        question = self._question
        timeout: int = (resolver or {}).get("ConnectTimeout") or _CONNECT_TIMEOUT
        wanted = question.connect_timeout or timeout
        if wanted != timeout:
            self._overridden["timeout"] = wanted
        if target.id in self._targets:
            return wanted
        external = self._external_name(target.service)
        name = f"{target.id}.internal.{question.trust_domain}"
        subsets: Fields = (resolver and resolver["Subsets"]) or {}
        mode = ""
        here = question.here or question.datacenter
        if target.datacenter != here and not external:
            own = self._entries.gateway_mode(target.service)
            mode = question.mesh_gateway or own
            if mode != own:
                self._overridden["gateway"] = mode
        self._targets[target.id] = DiscoveryTarget(
            id=target.id,
            service=target.service,
            service_subset=target.subset,
            namespace=NAMESPACE,
            datacenter=target.datacenter,
            mesh_gateway=MeshGatewayConfig(mode=mode),
            subset=from_plain(subsets.get(target.subset) or {}, ServiceResolverSubset),
            connect_timeout=wanted,
            external=bool(external),
            sni=external or name,
            name=name,
        )
        return wanted


def _elsewhere(target: _Target, onward: Fields) -> _Target:
    """Return where a redirect or a failover leads; a subset is its service's own."""
    service = onward["Service"] or target.service
    subset = target.subset if service == target.service else ""
    return _Target(
        service,
        onward["ServiceSubset"] or subset,
        onward["Datacenter"] or target.datacenter,
    )


class _Splitting(NamedTuple):
    """A splitter on the way: its share of all requests, and the splits left to do."""

    share: int
    left: Iterator[Fields]


def _says_something(resolver: Fields) -> bool:
    return any(
        value
        for name, value in resolver.items()
        if name not in ("Kind", "Name", "Meta")
    )


def _balancer(resolver: Fields | None) -> LoadBalancer | None:
    """A splitter has that of its service, too: hashes are made before the choice."""
    balancer = resolver and resolver["LoadBalancer"]
    return from_plain(balancer, LoadBalancer) if balancer else None


def _customization(overridden: dict[str, str | int]) -> str:
    """Tell chains of different overrides apart, in the names of Envoy's clusters."""
    if not overridden:
        return ""
    return hashlib.sha256(repr(sorted(overridden.items())).encode()).hexdigest()[:8]
