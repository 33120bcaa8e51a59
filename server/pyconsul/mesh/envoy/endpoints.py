"""Envoy endpoint resources (EDS): cluster members with their health and weight."""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul.mesh.envoy.addresses import address, instance_address, pipe
from pyconsul.mesh.envoy.chains import (
    active_target,
    cluster_name,
    gateway_mode,
    query_name,
    resolvers,
    target_instances,
    targets,
    upstream_chain,
    uses_gateway,
)
from pyconsul.mesh.envoy.inputs import Inputs, Plain
from pyconsul.mesh.envoy.settings import Upstream
from pyconsul.types.discovery_chain import DiscoveryTarget
from pyconsul.types.records import CheckServiceNode

_ENDPOINTS = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
_ALL_HEALTHY = 100_000
"""An overprovisioning factor so high that Envoy fails over only when no endpoint is
healthy.
"""


def of_chain(inputs: Inputs, upstream: Upstream) -> list[Plain]:
    """Return the endpoints of an upstream's clusters."""
    chain = upstream_chain(inputs, upstream)
    found: list[Plain] = []
    for node in resolvers(chain):
        all_targets = targets(chain, node)
        name = cluster_name(chain, all_targets[0])
        if len(all_targets) == 1:
            groups = [_instances(inputs, all_targets[0], upstream)]
        elif uses_gateway(inputs, all_targets, upstream):
            groups = [
                _instances(
                    inputs, active_target(inputs, all_targets, upstream), upstream
                )
            ]
        else:
            groups = [_instances(inputs, one, upstream) for one in all_targets]
        found.append(assignment(name, groups))
    return found


def of_query(inputs: Inputs, upstream: Upstream) -> list[Plain]:
    """Return the endpoints of a prepared query."""
    found = inputs.query(upstream.name)
    is_remote = found is not None and found.datacenter != inputs.settings.datacenter
    nodes = found.nodes if found is not None else ()
    name = query_name(inputs, upstream.name)
    return [assignment(name, [lb_endpoints(nodes, wan=is_remote)])]


def lb_endpoints(
    instances: Iterable[CheckServiceNode],
    *,
    wan: bool = False,
    only_passing: bool = False,
) -> list[Plain]:
    """Return an Envoy endpoint, with health and weight, for each instance."""
    return [_endpoint(one, wan, only_passing) for one in instances]


def assignment(name: str, groups: list[list[Plain]]) -> Plain:
    """Return a cluster's load assignment; ``groups`` are in failover order."""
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
    inputs: Inputs, target: DiscoveryTarget, upstream: Upstream
) -> list[Plain]:
    is_remote = target.datacenter != inputs.settings.datacenter
    match gateway_mode(inputs, target, upstream):
        case "local":
            return lb_endpoints(inputs.gateways(inputs.settings.datacenter))
        case "remote":
            return lb_endpoints(inputs.gateways(target.datacenter), wan=True)
        case _:
            found = target_instances(inputs, target)
            only_passing = target.subset.only_passing
            return lb_endpoints(found, wan=is_remote, only_passing=only_passing)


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
    place = pipe(path) if path else address(*instance_address(instance, wan=wan))
    return {
        "endpoint": {"address": place},
        "health_status": "HEALTHY" if healthy else "UNHEALTHY",
        "load_balancing_weight": max(weight, 1),
    }
