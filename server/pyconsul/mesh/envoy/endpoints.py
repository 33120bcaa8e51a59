"""Endpoints: the instances of clusters, with their health and weight."""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul.mesh.envoy.addresses import address, pipe, reached_at
from pyconsul.mesh.envoy.chains import (
    behind,
    by_gateway,
    chosen,
    cluster_name,
    gateway_mode,
    query_name,
    question,
    resolvers,
    targets,
)
from pyconsul.mesh.envoy.inputs import Inputs, Plain
from pyconsul.mesh.envoy.settings import Upstream
from pyconsul.types.discovery_chain import DiscoveryTarget
from pyconsul.types.records import CheckServiceNode

_ENDPOINTS = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
_ALL_HEALTHY = 100_000
"""Envoy's way to say: the next priority only when nobody is left."""


def of_chain(facts: Inputs, upstream: Upstream) -> list[Plain]:
    """Return the endpoints of an upstream's clusters."""
    chain = question(facts, upstream)
    found: list[Plain] = []
    for node in resolvers(chain):
        all_targets = targets(chain, node)
        name = cluster_name(chain, all_targets[0])
        if len(all_targets) == 1:
            groups = [_instances(facts, all_targets[0], upstream)]
        elif by_gateway(facts, all_targets, upstream):
            groups = [_instances(facts, chosen(facts, all_targets, upstream), upstream)]
        else:
            groups = [_instances(facts, one, upstream) for one in all_targets]
        found.append(assignment(name, groups))
    return found


def of_query(facts: Inputs, upstream: Upstream) -> list[Plain]:
    """Return the endpoints of a prepared query."""
    found = facts.query(upstream.name)
    elsewhere = found is not None and found.datacenter != facts.settings.datacenter
    nodes = found.nodes if found is not None else ()
    name = query_name(facts, upstream.name)
    return [assignment(name, [listed(nodes, wan=elsewhere)])]


def listed(
    instances: Iterable[CheckServiceNode],
    *,
    wan: bool = False,
    only_passing: bool = False,
) -> list[Plain]:
    """Return instances with their health and weight."""
    return [_endpoint(one, wan, only_passing) for one in instances]


def assignment(name: str, groups: list[list[Plain]]) -> Plain:
    """Return the endpoints of a cluster, in groups that stand in for each other."""
    found: Plain = {
        "@type": _ENDPOINTS,
        "cluster_name": name,
        "endpoints": [
            {"lb_endpoints": group, **({"priority": at} if at else {})}
            for at, group in enumerate(groups)
        ],
    }
    if len(groups) > 1:
        found["policy"] = {"overprovisioning_factor": _ALL_HEALTHY}
    return found


def _instances(
    facts: Inputs, target: DiscoveryTarget, upstream: Upstream
) -> list[Plain]:
    elsewhere = target.datacenter != facts.settings.datacenter
    match gateway_mode(facts, target, upstream):
        case "local":
            return listed(facts.gateways(facts.settings.datacenter))
        case "remote":
            return listed(facts.gateways(target.datacenter), wan=True)
        case _:
            found = behind(facts, target)
            only_passing = target.subset.only_passing
            return listed(found, wan=elsewhere, only_passing=only_passing)


def _endpoint(instance: CheckServiceNode, wan: bool, only_passing: bool) -> Plain:
    weights = instance.service.weights
    weight = weights.passing if weights else 1
    healthy = True
    for check in instance.checks or ():
        if check.status == "critical" or (only_passing and check.status == "warning"):
            healthy = False
        elif check.status == "warning" and weights:
            weight = weights.warning
    if not healthy and weights:
        weight = weights.passing
    path = instance.service.socket_path
    place = pipe(path) if path else address(*reached_at(instance, wan=wan))
    return {
        "endpoint": {"address": place},
        "health_status": "HEALTHY" if healthy else "UNHEALTHY",
        "load_balancing_weight": max(weight, 1),
    }
