"""Chains as clusters need them: whom each cluster leads to, and by which way."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from msgspec.structs import replace

from pyconsul.mesh.envoy.inputs import Inputs
from pyconsul.mesh.envoy.settings import Upstream
from pyconsul.types.discovery_chain import (
    CompiledDiscoveryChain,
    DiscoveryGraphNode,
    DiscoveryTarget,
)
from pyconsul.types.records import CheckServiceNode

_BY_GATEWAY = frozenset(("local", "remote"))


def question(facts: Inputs, upstream: Upstream) -> CompiledDiscoveryChain:
    """Return where requests to an upstream go."""
    chain = facts.chain(
        upstream.name,
        upstream.datacenter,
        upstream.protocol,
        upstream.timeout,
        upstream.gateway,
    )
    elsewhere = upstream.datacenter not in ("", facts.settings.datacenter)
    if elsewhere and upstream.gateway and not chain.customization_hash:
        # Seen from there the way is no other one; from here it is.
        own = hashlib.sha256(upstream.gateway.encode()).hexdigest()[:8]
        return replace(chain, customization_hash=own)
    return chain


def cluster_name(chain: CompiledDiscoveryChain, target: DiscoveryTarget) -> str:
    """Return a target's cluster; overridden chains have clusters of their own."""
    if chain.customization_hash:
        return f"{chain.customization_hash}~{target.name}"
    return target.name


def resolvers(chain: CompiledDiscoveryChain) -> Iterator[DiscoveryGraphNode]:
    """Return the nodes that requests end at."""
    for node in (chain.nodes or {}).values():
        if node.resolver is not None:
            yield node


def targets(
    chain: CompiledDiscoveryChain, node: DiscoveryGraphNode
) -> list[DiscoveryTarget]:
    """Return the target of a node, then those to try when it fails."""
    known = chain.targets or {}
    resolver = node.resolver
    if resolver is None:
        return []
    others = resolver.failover.targets if resolver.failover else None
    return [known[name] for name in (resolver.target, *(others or ()))]


def is_direct(chain: CompiledDiscoveryChain) -> bool:
    """Tell whether requests go to the instances of the service itself."""
    nodes = list((chain.nodes or {}).values())
    only = nodes[0].resolver if len(nodes) == 1 else None
    return only is not None and only.default


def gateway_mode(facts: Inputs, target: DiscoveryTarget, upstream: Upstream) -> str:
    """Return which mesh gateways lead to a target, ``""`` for none."""
    if target.external or target.datacenter == facts.settings.datacenter:
        return ""
    mode = target.mesh_gateway.mode or upstream.gateway
    return mode if mode in _BY_GATEWAY else ""


def by_gateway(
    facts: Inputs, all_targets: list[DiscoveryTarget], upstream: Upstream
) -> bool:
    """Tell whether a mesh gateway leads to any of the targets."""
    return any(gateway_mode(facts, one, upstream) for one in all_targets)


def chosen(
    facts: Inputs, all_targets: list[DiscoveryTarget], upstream: Upstream
) -> DiscoveryTarget:
    """Return the one target that a cluster has now.

    A gateway tells targets apart by the name that TLS asks for, of which a cluster has
    one: so there are no priorities, but the first target that has healthy instances.
    """
    if len(all_targets) > 1 and by_gateway(facts, all_targets, upstream):
        for one in all_targets:
            if any(_is_healthy(some, one) for some in behind(facts, one)):
                return one
    return all_targets[0]


def behind(facts: Inputs, target: DiscoveryTarget) -> list[CheckServiceNode]:
    """Return the instances of a target."""
    return facts.instances(target.service, target.datacenter, target.subset.filter)


def _is_healthy(instance: CheckServiceNode, target: DiscoveryTarget) -> bool:
    bad = ("critical", "warning") if target.subset.only_passing else ("critical",)
    return not any(check.status in bad for check in instance.checks or ())


def query_name(facts: Inputs, query: str) -> str:
    """Return the name of a prepared query's cluster."""
    where = facts.settings.datacenter
    return f"{query}.default.{where}.query.{facts.trust().domain}"
