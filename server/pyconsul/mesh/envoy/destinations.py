"""Envoy configuration for destinations: addresses outside the catalog.

A transparent proxy recognizes a connection to such an address, and forwards it to a
terminating gateway. The SNI tells the gateway which address to connect to.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Container, Iterable
from typing import NamedTuple

from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.mesh.envoy import clusters, endpoints, routes, tls
from pyconsul.mesh.envoy.addresses import address, is_host_name, is_ip, prefix
from pyconsul.mesh.envoy.inputs import Inputs, Plain, unless_unavailable
from pyconsul.mesh.envoy.listeners import (
    TLS_INSPECTOR,
    http,
    is_http,
    listener_filters,
    tcp,
)
from pyconsul.mesh.envoy.settings import CONNECT_TIMEOUT
from pyconsul.mesh.proxy_keys import PORT_MAX
from pyconsul.types.catalog_keys import ScopedName
from pyconsul.types.config_entries import GatewayService


class Target(NamedTuple):
    """One address of a destination."""

    cluster: str
    """The name of its Envoy cluster, which is also the SNI towards the gateway."""
    host: str
    port: int


def targets(inputs: Inputs, service: str) -> list[Target]:
    """Return the addresses of a destination that Envoy can use."""
    destination = inputs.entry(ServiceDefaults, service).destination
    if destination is None or not 0 < destination.port <= PORT_MAX:
        return []
    sni = inputs.server_name(ScopedName(service))
    by_cluster: dict[str, Target] = {}
    for host in destination.addresses or ():
        cluster = f"destination.{host.replace('.', '-').replace(':', '-')}.{sni}"
        if cluster in by_cluster or not (is_ip(host) or is_host_name(host)):
            inputs.report(f"destination {service}: the address {host!r} is not usable")
        else:
            by_cluster[cluster] = Target(cluster, host, destination.port)
    return [*by_cluster.values()]


def external_clusters(
    inputs: Inputs, link: GatewayService, timeout: int, more: Plain, *, is_strict: bool
) -> list[Plain]:
    """Return a terminating gateway's clusters for the addresses of a destination."""
    return [
        clusters.static_cluster(
            name, timeout, address(host, port), outlier_detection={}, **more
        )
        if is_ip(host)
        else clusters.dns_cluster(
            name,
            timeout,
            [{"endpoint": {"address": address(host, port)}}],
            is_strict=is_strict,
            **more,
        )
        for name, host, port in targets(inputs, link.service)
    ]


def gateway_clusters(inputs: Inputs, caller: str, service: str) -> list[Plain]:
    """Return a sidecar's clusters that lead to the gateways of a destination."""
    name = ScopedName(service)
    instances = unless_unavailable(lambda: inputs.instances(name))
    gateways = None if instances is None else endpoints.lb_endpoints(inputs, instances)
    options = clusters.protocol_options(inputs.chain(service).protocol)
    resources: list[Plain] = []
    for cluster, _, _ in targets(inputs, service):
        socket = tls.upstream_socket(inputs, caller, [inputs.uri(name)], cluster)
        resources += [
            clusters.eds_cluster(
                cluster,
                CONNECT_TIMEOUT,
                transport_socket=socket,
                common_lb_config=clusters.NO_PANIC,
                **options,
            ),
            endpoints.assignment(cluster, [gateways]),
        ]
    return resources


class OutboundChains:
    """Collects the filter chains of a transparent proxy that match destinations.

    An HTTP destination is recognized by its port and ``Host`` header, another host name
    by its port and TLS server name, and another IP address by itself and its port.
    """

    def __init__(
        self, inputs: Inputs, services: Iterable[str], mesh_ips: Container[str]
    ) -> None:
        self._inputs = inputs
        self._chains: list[Plain] = []
        self._hosts: dict[int, list[Plain]] = {}
        self._tls_ports: set[int] = set()
        self._ports: set[int] = set()
        claimed: set[tuple[str, int]] = set()
        for service in services:
            protocol = inputs.chain(service).protocol
            for target in targets(inputs, service):
                host = target.host.lower()
                host = str(ipaddress.ip_address(host)) if is_ip(host) else host
                if host in mesh_ips or (host, target.port) in claimed:
                    inputs.report(f"destination {service}: {host} is already in use")
                    continue
                claimed.add((host, target.port))
                self._add(target._replace(host=host), protocol)

    def _add(self, target: Target, protocol: str) -> None:
        cluster, host, port = target
        self._ports.add(port)
        if is_http(protocol):
            name = f"[{host}]" if ":" in host else host
            [virtual] = routes.inline("", cluster, {"cluster": cluster})[
                "virtual_hosts"
            ]
            domains = [name, f"{name}:{port}"]
            self._hosts.setdefault(port, []).append(virtual | {"domains": domains})
            return
        match: Plain = {"destination_port": port}
        if is_ip(host):
            match["prefix_ranges"] = [prefix(host)]
        else:
            match["server_names"] = [host]
            self._tls_ports.add(port)
        filters = [tcp(f"upstream.{cluster}", cluster)]
        self._chains.append({"filter_chain_match": match, "filters": filters})

    def added_to(self, others: list[Plain], passthrough: str) -> list[Plain]:
        """Return all chains, given those for any port and the passthrough cluster."""
        chains = [*others, *self._chains]
        for port in sorted(self._ports):
            # Once a port matches, Envoy ignores the chains that have no port.
            for chain in others:
                match = chain.get("filter_chain_match", {})
                if match or port not in self._hosts:
                    match = match | {"destination_port": port}
                    chains.append(chain | {"filter_chain_match": match})
        for port, hosts in sorted(self._hosts.items()):
            name = f"destination.{port}"
            table = routes.inline(name, name, {"cluster": passthrough})
            table["virtual_hosts"] = hosts + (
                table["virtual_hosts"] if passthrough else []
            )
            route = http(self._inputs, f"upstream.{name}", "http", table, outbound=True)
            match = {"destination_port": port}
            chains.append({"filter_chain_match": match, "filters": [route]})
        return chains

    def listener_filters(self) -> list[Plain]:
        """Return the TLS inspector, which runs only on the ports that need it."""
        if not self._tls_ports:
            return []
        rules = [
            {"destination_port_range": {"start": port, "end": port + 1}}
            for port in sorted(self._tls_ports)
        ]
        needed = rules[0] if len(rules) == 1 else {"or_match": {"rules": rules}}
        [inspector] = listener_filters(TLS_INSPECTOR)
        return [inspector | {"filter_disabled": {"not_match": needed}}]
