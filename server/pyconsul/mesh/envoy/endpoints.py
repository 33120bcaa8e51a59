"""Envoy endpoint resources (EDS): cluster members with their health and weight."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

from pyconsul.mesh.chain_records import DiscoveryTarget
from pyconsul.mesh.envoy.addresses import (
    address,
    instance_address,
    is_host_name,
    is_ip,
    pipe,
)
from pyconsul.mesh.envoy.chains import (
    FAILED,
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
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.imports import imported_service
from pyconsul.mesh.envoy.inputs import (
    COMPLETENESS,
    Completeness,
    Inputs,
    InputUnavailableError,
    Plain,
    Proxy,
    none_if_denied,
    unless_unavailable,
)
from pyconsul.mesh.envoy.settings import Upstream
from pyconsul.mesh.proxy_keys import PORT_MAX
from pyconsul.types.records import CheckServiceNode, Locality

ENDPOINTS = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
_ALL_HEALTHY = 100_000
"""An overprovisioning factor so high that Envoy fails over only if all are down."""
_PATH_MAX = 107
"""The longest path of a Unix socket, in bytes."""
_WEIGHT_MAX = 65535
"""The maximum load balancing weight of one endpoint.

Envoy rejects a cluster if the sum of its weights does not fit in 32 bits.
"""

Group = list[Plain] | None
"""The Envoy endpoints of one failover target, or ``None`` if they are unavailable."""


def with_locality(proxy: Proxy, parts: list[Fragment]) -> list[Fragment]:
    """Return a proxy's ``parts``, with its locality given to those for endpoints."""
    if not (here := proxy.service.locality):
        return parts
    return [
        Fragment(of_chain, (*part.args, here)) if part.make is of_chain else part
        for part in parts
    ]


@none_if_denied
def of_chain(
    inputs: Inputs, upstream: Upstream, here: Locality | None = None
) -> list[Plain]:
    """Return the EDS load assignments for an upstream's discovery chain clusters."""
    chain = upstream_chain(inputs, upstream)
    assignments: list[Plain] = []
    for node in resolvers(chain):
        all_targets = targets(chain, node)
        used: Sequence[DiscoveryTarget | None] = all_targets
        if uses_gateway(inputs, all_targets, upstream):
            used = [active_target(inputs, all_targets, upstream)]
        groups: list[Group] = []
        for target in used:
            read = target and partial(_of_target, inputs, target, upstream, here)
            groups += (read and unless_unavailable(read)) or [None]
        assignments.append(assignment(cluster_name(chain, all_targets[0]), groups))
    return assignments


def of_query(inputs: Inputs, upstream: Upstream) -> list[Plain]:
    """Return the EDS load assignment for a prepared query upstream, in a list."""
    name = query_name(inputs, upstream)
    try:
        result = inputs.query(upstream.name, upstream.datacenter)
    except InputUnavailableError:
        return [assignment(name, [None])]
    is_remote = result is not None and result.datacenter != inputs.settings.datacenter
    nodes = result.nodes if result is not None else ()
    return [assignment(name, [lb_endpoints(inputs, nodes, wan=is_remote)])]


def lb_endpoints(
    inputs: Inputs,
    instances: Iterable[CheckServiceNode],
    *,
    wan: bool = False,
    only_passing: bool = False,
    host_names: bool = False,
) -> list[Plain]:
    """Return an Envoy endpoint, with health and weight, for each usable instance.

    One invalid address makes Envoy reject all endpoints, so an instance with an invalid
    address is omitted and reported. Host names are valid only if ``host_names`` is
    true, because DNS clusters accept them and EDS does not. ``wan`` prefers each
    instance's WAN address.
    """
    endpoints: list[Plain] = []
    for instance in instances:
        try:
            place = _address(instance, wan=wan, host_names=host_names)
        except ValueError as error:
            inputs.report(
                f"instance {instance.service.id} on node {instance.node.node}: {error}"
            )
        else:
            endpoints.append(_endpoint(instance, place, only_passing))
    return endpoints


def assignment(name: str, groups: Sequence[Group]) -> Plain:
    """Return the EDS load assignment with the endpoints of the cluster ``name``.

    Each item of ``groups`` is a list of endpoints with one priority. The first group is
    preferred, and the later groups are used for failover.
    """
    resource: Plain = {
        "@type": ENDPOINTS,
        "cluster_name": name,
        "endpoints": [
            {"lb_endpoints": group or [], **({"priority": at} if at else {})}
            for at, group in enumerate(groups)
        ],
    }
    if len(groups) > 1:
        resource["policy"] = {"overprovisioning_factor": _ALL_HEALTHY}
    if None in groups:
        serves = any(
            is_healthy(endpoint) for group in groups for endpoint in group or ()
        )
        resource[COMPLETENESS] = (
            Completeness.PARTIAL if serves else Completeness.PLACEHOLDER
        )
    return resource


def is_healthy(endpoint: Plain) -> bool:
    """Return whether Envoy may send traffic to an endpoint."""
    return endpoint["health_status"] == "HEALTHY"


def host_of(endpoint: Plain) -> str:
    """Return an endpoint's IP address or host name, or ``""`` for a Unix socket."""
    return endpoint["endpoint"]["address"].get("socket_address", {}).get("address", "")


def _of_target(
    inputs: Inputs, target: DiscoveryTarget, upstream: Upstream, here: Locality | None
) -> list[list[Plain]]:
    """Return a target's endpoints as at least one group, with the nearest first."""
    is_remote = target.datacenter != inputs.settings.datacenter
    if upstream.is_exported and is_remote:
        return [[]]  # A peer must not reach a third cluster through this one.
    if target.peer and imported_service(inputs, target.destination) is None:
        return [[]]
    match gateway_mode(inputs, target, upstream):
        case "local":
            return [lb_endpoints(inputs, inputs.gateways(inputs.settings.datacenter))]
        case "remote":
            return [lb_endpoints(inputs, inputs.gateways(target.datacenter), wan=True)]
        case _:
            groups = [target_instances(inputs, target)]
            if here and target.prioritize_by_locality and groups[0]:
                groups = _by_distance(groups[0], here)
            only_passing = target.subset.only_passing
            return [
                lb_endpoints(inputs, group, wan=is_remote, only_passing=only_passing)
                for group in groups
            ]


def _by_distance(
    instances: list[CheckServiceNode], here: Locality
) -> list[list[CheckServiceNode]]:
    """Return the instances in the same zone, in the same region and elsewhere."""
    groups: list[list[CheckServiceNode]] = [[], [], []]
    for instance in instances:
        there = instance.service.locality or instance.node.locality
        is_near = there is not None and "" != there.region == here.region
        groups[0 if there == here else 1 if is_near else 2].append(instance)
    return [*filter(None, groups)]


def _address(instance: CheckServiceNode, *, wan: bool, host_names: bool) -> Plain:
    """Return the Envoy address message for a service instance.

    ``wan`` prefers the instance's WAN address, and ``host_names`` allows a host name
    instead of an IP address. Raise ``ValueError`` if Envoy would reject the address.
    """
    if path := instance.service.socket_path:
        if len(path.encode()) > _PATH_MAX or "\0" in path:
            raise ValueError(f"{path!r} is not a valid Unix socket path")
        return pipe(path)
    host, port = instance_address(instance, wan=wan)
    host = host.removeprefix("[").removesuffix("]")
    if not 0 <= port <= PORT_MAX:
        raise ValueError(f"{port} is not a valid port")
    if not (is_ip(host) or (host_names and is_host_name(host))):
        expected = "an IP address or a host name" if host_names else "an IP address"
        raise ValueError(f"the address {host!r} is not {expected}")
    return address(host, port)


def _endpoint(instance: CheckServiceNode, place: Plain, only_passing: bool) -> Plain:
    weights = instance.service.weights
    weight = weights.passing if weights else 1
    healthy = True
    for check in instance.checks or ():
        if check.status in FAILED or (only_passing and check.status == "warning"):
            healthy = False
        elif check.status == "warning" and weights:
            weight = weights.warning
    if not healthy and weights:
        weight = weights.passing
    return {
        "endpoint": {"address": place},
        "health_status": "HEALTHY" if healthy else "UNHEALTHY",
        "load_balancing_weight": min(max(weight, 1), _WEIGHT_MAX),
    }
