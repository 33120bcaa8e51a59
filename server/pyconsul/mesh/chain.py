"""The discovery chain compiler, which derives request routing from config entries.

A chain starts at the first of these that the service has: a router, a splitter or a
resolver. A router leads to the splitters and resolvers of its destinations. Nested
splitters are flattened. Resolvers follow redirects and end at targets and failover
targets. A target is a service, or a service subset, in one datacenter.

Compilation is pure: equal entries and an equal ``CompileRequest`` give an equal
``Chain``. Structures of user-controlled depth are traversed without recursion.

The results match the observed responses of Consul 1.7.3 and 1.10.11 to ``GET
/v1/discovery-chain/NAME``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import NamedTuple, TypeGuard

from msgspec import Struct
from msgspec.structs import replace

from pyconsul.entry_kinds.base import Find
from pyconsul.entry_kinds.http import HTTP_FAMILY, HTTPHeaderModifiers
from pyconsul.entry_kinds.sameness_group import DEFAULT_GROUP, SamenessGroup
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.entry_kinds.service_resolver import (
    FailoverTarget,
    Redirect,
    ServiceResolver,
    ServiceResolverSubset,
    destination_of,
    is_supported,
)
from pyconsul.entry_kinds.service_router import (
    ServiceRoute,
    ServiceRouteDestination,
    ServiceRouteHTTPMatch,
    ServiceRouteMatch,
    ServiceRouter,
)
from pyconsul.entry_kinds.service_splitter import ServiceSplit, ServiceSplitter
from pyconsul.mesh.chain_records import (
    CompiledDiscoveryChain,
    DiscoveryFailover,
    DiscoveryGraphNode,
    DiscoveryResolver,
    DiscoveryRoute,
    DiscoverySplit,
    DiscoveryTarget,
)
from pyconsul.mesh.entries import Entries, Seen
from pyconsul.types.catalog_keys import ScopedName
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.intentions import NAMESPACE
from pyconsul.types.proxy_config import MeshGatewayConfig, TransparentProxyConfig
from pyconsul.types.wire_fields import is_zero

_CONNECT_TIMEOUT = 5 * SECOND
_PERCENT = 100
_ALL = 100 * _PERCENT
"""The sum of a splitter's weights, which are counted in hundredths of a percent."""
_SPLITS = _ALL
"""The maximum number of splits in a discovery chain, including nested splitters.

With more splits, some weights would round to zero.
"""
_NOT_LOCAL = "not_local"
"""The name of an empty subset that stands in for an unsupported redirect.

It cannot clash with a user's subset, because those names cannot contain ``_``.
"""
_NO_INSTANCES = ServiceResolverSubset(filter='Service.ID == "" and Service.ID != ""')
_DIALED_DIRECTLY = TransparentProxyConfig(dialed_directly=True)
_NO_RESOLVER = ServiceResolver()
"""The settings of a service that has no ``service-resolver`` entry."""


class ChainError(ConsulError):
    """The config entries do not form a valid discovery chain."""


class CompileRequest(Struct, frozen=True, kw_only=True):
    """The parameters for compiling a service's discovery chain.

    ``protocol``, ``connect_timeout`` and ``mesh_gateway`` override the config entries
    unless they are empty or zero. ``trust_domain`` becomes part of each target's SNI.
    """

    service: str
    """Only local services have a chain, so this name needs no scope."""
    datacenter: str
    here: str = ""
    """The caller's datacenter, if it differs from ``datacenter``.

    Mesh gateways apply only to targets outside the caller's datacenter.
    """
    trust_domain: str = ""
    protocol: str = ""
    connect_timeout: int = 0
    mesh_gateway: str = ""
    partition: str = ""
    """If set, target IDs include it, as Consul 1.11 and later require. SNIs do not."""


class Chain(Struct, frozen=True):
    """A compiled discovery chain and the config entries that it depends on."""

    compiled: CompiledDiscoveryChain
    seen: Seen
    """Every config entry that was looked up; ``None`` if it is missing.

    The chain is valid until one of these entries changes.
    """

    @property
    def entries(self) -> list[str]:
        """Return the config entries from which the discovery chain was compiled.

        Each entry is given as ``KIND/NAME``, in the order in which the compiler read
        it.
        """
        return [
            f"{kind.KIND}/{entry.name if kind is SamenessGroup else name}"
            for (kind, name), entry in self.seen.items()
            if entry
        ]


def compile_chain(find: Find, request: CompileRequest) -> Chain:
    """Compile a service's discovery chain from its config entries.

    ``find(kind, name)`` looks up a config entry. Raises ``ChainError`` if the entries
    do not form a valid chain.
    """
    entries = Entries(find)
    try:
        compiled = _Compiler(entries, request).chain()
    except ChainError:
        # A chain that was stored as TCP must not stop carrying traffic.
        if not entries.ignore_unvalidated_protocol():
            raise
        compiled = _Compiler(entries, request).chain()
    return Chain(compiled, entries.seen)


class _Target(NamedTuple):
    service: ScopedName
    subset: str
    datacenter: str
    partition: str

    @property
    def id(self) -> str:
        partition = f"{self.partition}." if self.partition else ""
        peer = self.service.scope.peer
        where = f"external.{peer}" if peer else self.datacenter
        name = f"{self.service.name}.{NAMESPACE}.{partition}{where}"
        return f"{self.subset}.{name}" if self.subset else name


class _Compiler:
    def __init__(self, entries: Entries, request: CompileRequest) -> None:
        self._entries = entries
        self._request = request
        self._protocol = ""
        self._nodes: dict[str, DiscoveryGraphNode] = {}
        self._targets: dict[str, DiscoveryTarget] = {}
        self._final_targets: dict[_Target, tuple[_Target, ServiceResolver]] = {}
        self._split_count = 0
        """The number of splits visited so far."""
        self._overridden: dict[str, str | int] = {}
        """The request's overrides that changed the chain."""

    def chain(self) -> CompiledDiscoveryChain:
        request = self._request
        name, wanted = request.service, request.protocol
        routes = not wanted or wanted in HTTP_FAMILY
        start = self._start(name) if routes else self._resolver(self._target(name))
        own = self._protocol
        if start.split(":", 1)[0] != "resolver" and own not in HTTP_FAMILY:
            raise ChainError(
                f'discovery chain "{name}" uses a protocol "{own}" that does not'
                " permit advanced routing or splitting behavior"
            )
        if wanted and (
            wanted != own or (not routes and self._has_router_or_splitter(name))
        ):
            self._overridden["protocol"] = wanted
        is_routed = self._entries.find(ServiceResolver, name) is not None
        defaults = self._entries.find(ServiceDefaults, name)
        return CompiledDiscoveryChain(
            service_name=name,
            default=not (is_routed or self._has_router_or_splitter(name)),
            service_meta=defaults.meta if defaults else None,
            envoy_extensions=self._entries.envoy_extensions(name) or None,
            namespace=NAMESPACE,
            partition=request.partition,
            datacenter=request.datacenter,
            customization_hash=_customization(self._overridden),
            protocol=wanted or own,
            start_node=start,
            nodes=dict(sorted(self._nodes.items())),
            targets=dict(sorted(self._targets.items())),
        )

    def _has_router_or_splitter(self, name: str) -> bool:
        router = self._entries.find(ServiceRouter, name)
        return router is not None or bool(self._splits(name))

    def _target(self, service: str, subset: str = "") -> _Target:
        request = self._request
        return _Target(
            ScopedName(service), subset, request.datacenter, request.partition
        )

    def _check_protocol(self, service: ScopedName) -> None:
        """Raise ``ChainError`` if a service's protocol differs from the chain's."""
        if service.scope.peer:
            return  # The peer decides on the protocol.
        protocol = self._entries.protocol(service)
        self._protocol = self._protocol or protocol
        if protocol != self._protocol:
            raise ChainError(
                f'discovery chain "{self._request.service}" uses inconsistent'
                f' protocols; service "{service.name}" has "{protocol}" which is not'
                f' "{self._protocol}"'
            )

    # -- routers

    def _start(self, name: str) -> str:
        router = self._entries.find(ServiceRouter, name)
        if router is None:
            return self._splitter(name)
        self._check_protocol(ScopedName(name))
        routes = [self._route(name, route) for route in router.routes or ()]
        rest = ServiceRoute(
            match=ServiceRouteMatch(http=ServiceRouteHTTPMatch(path_prefix="/")),
            destination=ServiceRouteDestination(
                service=name, namespace=NAMESPACE, partition=self._request.partition
            ),
        )
        routes.append(DiscoveryRoute(definition=rest, next_node=self._splitter(name)))
        title = self._node_name(name)
        node = DiscoveryGraphNode(type="router", name=title, routes=routes)
        return self._add(node)

    def _route(self, name: str, route: ServiceRoute) -> DiscoveryRoute:
        to = route.destination or ServiceRouteDestination()
        if to.service_subset:
            onward = self._resolver(self._target(to.service or name, to.service_subset))
        else:
            onward = self._splitter(to.service or name)
        if to.partition and not self._request.partition:
            route = replace(route, destination=replace(to, partition=""))
        return DiscoveryRoute(definition=route, next_node=onward)

    def _node_name(self, service: str) -> str:
        """Return the name of a service's router or splitter node."""
        partition = self._request.partition
        return f"{service}.{NAMESPACE}" + (f".{partition}" if partition else "")

    def _add(self, node: DiscoveryGraphNode) -> str:
        node_id = f"{node.type}:{node.name}"
        self._nodes[node_id] = node
        return node_id

    # -- splitters

    def _splitter(self, service: str) -> str:
        """Add a service's splitter to the graph and return the graph node's ID.

        A service without a splitter gets its resolver node instead.
        """
        if not self._splits(service):
            return self._resolver(self._target(service))
        name = self._node_name(service)
        if f"splitter:{name}" in self._nodes:
            return f"splitter:{name}"
        node = DiscoveryGraphNode(
            type="splitter",
            name=name,
            splits=self._flatten_splits(service),
            # Requests are hashed before they are split.
            load_balancer=self._resolver_entry(ScopedName(service)).load_balancer,
        )
        return self._add(node)

    def _splits(self, service: str) -> list[ServiceSplit]:
        entry = self._entries.find(ServiceSplitter, service)
        return entry.splits or [] if entry else []

    def _flatten_splits(self, service: str) -> list[DiscoverySplit]:
        """Return a service's traffic splits as one list, expanding nested splitters.

        A nested split's weight is multiplied by the weight of its parent split. As in
        Consul, the product is rounded at each level, starting at the outermost
        splitter.
        """
        splits: list[DiscoverySplit] = []
        path = {service: _Splitting(_ALL, iter(self._splits(service)), ServiceSplit())}
        while path:
            current = next(reversed(path))
            split = next(path[current].left, None)
            if split is None:
                del path[current]
                continue
            self._split_count += 1
            if self._split_count > _SPLITS:
                raise ChainError(
                    f'discovery chain "{self._request.service}" splits requests more'
                    f" than {_SPLITS} times"
                )
            own = round(split.weight * _PERCENT)
            share = (path[current].share * own + _ALL // 2) // _ALL
            split = _with_outer_headers(path[current].outer, split)
            further = self._nested_splitter(current, split)
            if further in path:
                names = (
                    f"splitter:{self._node_name(name)}" for name in (*path, further)
                )
                raise ChainError(f"detected circular reference: [{' -> '.join(names)}]")
            if further:
                path[further] = _Splitting(share, iter(self._splits(further)), split)
                continue
            target = split.service or current, split.service_subset
            node = self._resolver(self._target(*target))
            headers = (split.request_headers, split.response_headers)
            is_shown = self._request.partition or any(map(_modifies, headers))
            definition = split if is_shown else None
            splits.append(
                DiscoverySplit(
                    definition=definition, weight=share / _PERCENT, next_node=node
                )
            )
        return splits

    def _nested_splitter(self, service: str, split: ServiceSplit) -> str:
        """Return a split's destination service, if that has its own splitter.

        A split is one weighted destination in a ``service-splitter`` entry. Return
        ``""`` if the split leads directly to a resolver.
        """
        onward = split.service
        if onward in ("", service) or split.service_subset:
            return ""
        return onward if self._splits(onward) else ""

    # -- resolvers

    def _resolver_entry(self, service: ScopedName) -> ServiceResolver:
        return self._entries.of(ServiceResolver, service) or _NO_RESOLVER

    def _resolver(self, target: _Target) -> str:
        """Follow a target's redirects, add its resolver node and return its ID."""
        (target, resolver), *later = self._destinations(target)
        node_id = f"resolver:{target.id}"
        if node_id in self._nodes:
            return node_id
        timeout = self._add_target(target, resolver)
        others = self._failover(target, resolver, later)
        node = DiscoveryGraphNode(
            type="resolver",
            name=target.id,
            resolver=DiscoveryResolver(
                default=not resolver.has_settings,
                connect_timeout=timeout,
                request_timeout=resolver.request_timeout,
                target=target.id,
                failover=DiscoveryFailover(targets=others) if others else None,
            ),
            load_balancer=resolver.load_balancer,
        )
        return self._add(node)

    def _destinations(self, start: _Target) -> list[tuple[_Target, ServiceResolver]]:
        """Follow a target's redirects, and return the final targets in order.

        Only a redirect to a sameness group has more than one.
        """
        destinations: list[tuple[_Target, ServiceResolver]] = []
        todo, expanded = [start], set[_Target]()
        while todo:
            target, resolver = self._follow_redirects(todo.pop())
            redirect = resolver.redirect
            if not (redirect and _is_to_group(redirect)) or target in expanded:
                destinations.append((target, resolver))
                continue
            expanded.add(target)
            members = self._members(redirect)
            if not members:
                raise ChainError(
                    f'sameness group "{redirect.sameness_group}" has no usable member'
                )
            if redirect.service not in ("", target.service.name):
                # The cluster must not share its name with that service's own cluster.
                self._overridden[f"group {target.id}"] = redirect.sameness_group
            todo += [_redirected(target, member) for member in reversed(members)]
        return destinations

    def _members(self, to: Redirect | FailoverTarget) -> list[FailoverTarget]:
        """Return a destination's service in each member of its sameness group."""
        group = self._entries.find(SamenessGroup, to.sameness_group)
        if group is None:
            raise ChainError(f'sameness group "{to.sameness_group}" does not exist')
        return [FailoverTarget(service=to.service, peer=p) for p in group.clusters()]

    def _follow_redirects(self, target: _Target) -> tuple[_Target, ServiceResolver]:
        """Follow redirects and return the final target and its resolver entry."""
        path: dict[_Target, None] = {}
        while target not in self._final_targets:
            service = target.service
            self._check_protocol(service)
            resolver = self._resolver_entry(service)
            onward = target
            if resolver.redirect and not _is_to_group(resolver.redirect):
                onward = _redirected(target, resolver.redirect)
            if onward == target and not target.subset:
                onward = target._replace(subset=resolver.default_subset)
            path[target] = None
            if onward == target:
                self._check_final_target(target, resolver)
                self._final_targets[target] = (target, resolver)
            elif onward in path:
                ids = " -> ".join(step.id for step in (*path, onward))
                raise ChainError(f"detected circular resolver redirect: [{ids}]")
            target = onward
        end = self._final_targets[target]
        self._final_targets |= dict.fromkeys(path, end)
        return end

    def _check_final_target(self, target: _Target, resolver: ServiceResolver) -> None:
        """Raise ``ChainError`` if the target at the end of the redirects is invalid.

        A target is invalid if its subset is not defined, or if it is an external
        service with redirects, subsets or failover.
        """
        if resolver is not _NO_RESOLVER:
            self._check_external(target.service, resolver)
        if target.subset and target.subset not in _subsets(resolver):
            raise ChainError(
                f'service "{target.service.name}" does not have a subset named'
                f' "{target.subset}"'
            )

    def _check_external(self, service: ScopedName, resolver: ServiceResolver) -> None:
        """Reject redirects, subsets and failover for a service with an external SNI."""
        if not self._external_name(service):
            return
        for setting, what in (
            (resolver.redirect, "redirects"),
            (resolver.subsets, "subsets"),
            (resolver.failover, "failover"),
        ):
            if setting:
                raise ChainError(
                    f'service "{service.name}" has an external SNI set; cannot define'
                    f" {what} for external services"
                )

    def _external_name(self, service: ScopedName) -> str:
        defaults = self._entries.of(ServiceDefaults, service)
        return defaults.external_sni if defaults else ""

    def _failover(
        self,
        target: _Target,
        resolver: ServiceResolver,
        redirected: list[tuple[_Target, ServiceResolver]],
    ) -> list[str]:
        """Return the IDs of a target's failover targets, in priority order.

        ``redirected`` has the other members if a redirect to a sameness group led here.
        """
        others = [other for other in redirected if other[0] != target]
        for onward in () if redirected else self._failover_targets(target, resolver):
            if (start := _redirected(target, onward)) != target:
                others += self._destinations(start)
        for other, its_resolver in others:
            self._add_target(other, its_resolver)
        return [other.id for other, _ in others]

    def _failover_targets(
        self, target: _Target, resolver: ServiceResolver
    ) -> Iterator[FailoverTarget]:
        for onward in resolver.failover_targets(target.subset):
            yield from self._members(onward) if onward.sameness_group else (onward,)
        # Peerings belong to one datacenter, and the target of a peer has none.
        is_local = target.datacenter == (self._request.here or self._request.datacenter)
        if resolver is _NO_RESOLVER and is_local:
            group = self._entries.find(SamenessGroup, DEFAULT_GROUP)
            defaults = group and self._entries.of(ServiceDefaults, target.service)
            is_external = defaults and (
                defaults.external_sni or not is_zero(defaults.destination)
            )
            if group and not is_external:
                yield from (FailoverTarget(peer=peer) for peer in group.clusters())

    def _add_target(self, target: _Target, resolver: ServiceResolver) -> int:
        """Add a target (a service or subset in one datacenter) to the discovery chain.

        Return the connect timeout for the target in nanoseconds.
        """
        request = self._request
        timeout = resolver.connect_timeout or _CONNECT_TIMEOUT
        wanted = request.connect_timeout or timeout
        if wanted != timeout:
            self._overridden["timeout"] = wanted
        if target.id in self._targets:
            return wanted
        external = self._external_name(target.service)
        prefix = target._replace(partition="").id
        peer = target.service.scope.peer  # Agents name such targets, after the peer.
        name = "" if peer else f"{prefix}.internal.{request.trust_domain}"
        mode = ""
        here = request.here or request.datacenter
        if target.datacenter != here and not external:
            own = self._entries.gateway_mode(target.service)
            mode = request.mesh_gateway or own
            if mode != own:
                self._overridden["gateway"] = mode
        is_direct = not external and self._entries.is_dialed_directly(target.service)
        self._targets[target.id] = DiscoveryTarget(
            id=target.id,
            service=target.service.name,
            service_subset=target.subset,
            namespace=NAMESPACE,
            partition=target.partition,
            peer=peer,
            datacenter=target.datacenter,
            mesh_gateway=MeshGatewayConfig(mode=mode),
            subset=_subsets(resolver).get(target.subset) or ServiceResolverSubset(),
            transparent_proxy=_DIALED_DIRECTLY if is_direct else None,
            connect_timeout=wanted,
            external=bool(external),
            sni=external or name,
            name=name,
            prioritize_by_locality=None
            if peer
            else self._entries.prioritization(resolver.prioritize_by_locality),
        )
        return wanted


def _subsets(resolver: ServiceResolver) -> dict[str, ServiceResolverSubset]:
    """Return the subsets that the ``service-resolver`` entry defines, keyed by name.

    If the resolver has an unsupported redirect, the result is a single
    placeholder subset that matches no instances.
    """
    if resolver.redirect and not is_supported(resolver.redirect):
        return {_NOT_LOCAL: _NO_INSTANCES}
    return resolver.subsets or {}


def _is_to_group(redirect: Redirect) -> bool:
    return bool(redirect.sameness_group) and is_supported(redirect)


def _redirected(target: _Target, onward: Redirect | FailoverTarget) -> _Target:
    """Return the target to which a resolver's redirect or failover sends traffic."""
    if not is_supported(onward):
        return target._replace(subset=_NOT_LOCAL)
    service, subset = destination_of(onward, target.service, target.subset)
    datacenter = "" if onward.peer else onward.datacenter or target.datacenter
    return _Target(service, subset, datacenter, target.partition)


class _Splitting(NamedTuple):
    """The state of one nested splitter while splitters are merged into one list."""

    share: int
    """The share of all traffic that reaches this splitter."""
    left: Iterator[ServiceSplit]
    """The splits that have not been processed yet."""
    outer: ServiceSplit
    """The split that leads here, with the headers of all enclosing splits."""


def _modifies(headers: HTTPHeaderModifiers | None) -> TypeGuard[HTTPHeaderModifiers]:
    return headers is not None and bool(headers.add or headers.set or headers.remove)


def _with_outer_headers(outer: ServiceSplit, split: ServiceSplit) -> ServiceSplit:
    """Return a split as a chain reports it, with the enclosing splits' headers."""
    return replace(
        split,
        request_headers=_merged(outer.request_headers, split.request_headers),
        response_headers=_merged(outer.response_headers, split.response_headers),
        partition="",
    )


def _merged(
    outer: HTTPHeaderModifiers | None, own: HTTPHeaderModifiers | None
) -> HTTPHeaderModifiers | None:
    if not _modifies(own):
        return outer if _modifies(outer) else own
    outer = outer or HTTPHeaderModifiers()
    return HTTPHeaderModifiers(
        add=(outer.add or {}) | (own.add or {}),
        set=(outer.set or {}) | (own.set or {}),
        remove=(outer.remove or []) + (own.remove or []),
    )


def _customization(overridden: dict[str, str | int]) -> str:
    """Return a chain's customization hash, or ``""`` if it has no overrides.

    The hash covers the protocol, timeout and gateway overrides. It gives different
    Envoy cluster names to chains that differ only in their overrides.
    """
    if not overridden:
        return ""
    return hashlib.sha256(repr(sorted(overridden.items())).encode()).hexdigest()[:8]
