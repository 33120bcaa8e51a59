"""``Internal.ServiceTopology``: list a service's upstreams and downstreams.

The result also says why each pair of services is connected. There are three possible
causes:

- A proxy registration names the upstream.
- Routing config entries lead to the upstream.
- An intention or the default policy allows traffic from a transparent proxy.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.catalog import can_read_instance
from pyconsul.endpoints.context import Context
from pyconsul.mesh.chain import ChainError, CompileRequest
from pyconsul.mesh.chain_records import CompiledDiscoveryChain
from pyconsul.mesh.entries import TCP
from pyconsul.state.memdb.watch import Read
from pyconsul.types.catalog_keys import ServiceKey, service_key
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.intentions import WILDCARD as ANY
from pyconsul.types.intentions import Intention
from pyconsul.types.messages import ServiceSpecificRequest
from pyconsul.types.records import CheckServiceNode, NodeService
from pyconsul.types.topology import (
    DEFAULT,
    REGISTERED,
    ROUTED,
    SPECIFIC,
    WILDCARD,
    IndexedServiceTopology,
    IntentionDecisionSummary,
    ServiceTopology,
)
from pyconsul_client.mesh.intentions import decide

_INGRESS = "ingress-gateway"
_EXTERNAL = "external-source"


def topology(server: Context, args: ServiceSpecificRequest, authz: Authorizer) -> Read:
    """``Internal.ServiceTopology``: return a service's upstreams and downstreams."""
    if not args.service_name:
        raise ConsulError("Must provide a service name")
    if not (authz.allows_all or authz.service_read(args.service_name)):
        raise PermissionDeniedError
    builder = _TopologyBuilder(
        server, authz, args.service_name, server.state.intentions()
    )
    return builder.read(args.service_kind)


def intention_upstreams(
    server: Context, args: ServiceSpecificRequest, authz: Authorizer
) -> Read:
    """``Internal.IntentionUpstreams``: list the services that a service may call.

    Intentions and the default policy decide which calls are allowed.
    """
    if not (authz.allows_all or authz.service_read(args.service_name)):
        raise PermissionDeniedError
    return _as_source(server, authz, args.service_name).reachable()


def intention_destinations(
    server: Context, args: ServiceSpecificRequest, authz: Authorizer
) -> Read:
    """``Internal.IntentionUpstreamsDestination``: list the allowed destinations."""
    if not (authz.allows_all or authz.service_read(args.service_name)):
        raise PermissionDeniedError
    return _as_source(server, authz, args.service_name).destinations()


def _as_source(server: Context, authz: Authorizer, service: str) -> _TopologyBuilder:
    """Return a builder that can decide only about the service's own connections."""
    intentions = server.state.intentions_from({service, ANY})
    return _TopologyBuilder(server, authz, service, intentions)


class _TopologyBuilder:
    """Builds the upstream and downstream topology of one service.

    The builder tracks all the state store data that it reads, so that a blocking query
    wakes when any of that data changes.
    """

    def __init__(
        self, server: Context, authz: Authorizer, service: str, intentions: Read
    ) -> None:
        self._state = server.state
        self._datacenter = server.options.datacenter
        self._authz = authz
        self._service = service
        self._reads: list[Read] = []
        self._hidden = False
        self._default = server.options.acl.intention_policy()
        self._intentions: dict[str, list[Intention]] = {}
        for intention in self._track(intentions):
            self._intentions.setdefault(intention.destination_name, []).append(
                intention
            )

    def read(self, kind: str) -> Read:
        """Return a ``Read`` of the service's upstreams and downstreams.

        ``kind`` is the kind of the service, such as ``ingress-gateway``.
        """
        proxies = self._proxies_of(self._service)
        transparent = any(proxy.proxy_config.is_transparent for proxy in proxies)
        chain = self._chain(self._service)
        protocol = chain.protocol if chain else TCP
        if kind == _INGRESS:
            upstreams, protocol = self._exposed()
        else:
            upstreams = self._upstreams(proxies, transparent)
        downstreams = self._downstreams()
        service_topology = ServiceTopology(
            upstreams=self._instances(upstreams),
            downstreams=self._instances(downstreams),
            upstream_decisions={
                name: self._decision_summary(self._service, name) for name in upstreams
            },
            downstream_decisions={
                name: self._decision_summary(name, self._service)
                for name in downstreams
            },
            metrics_protocol=protocol,
            transparent_proxy=transparent,
            upstream_sources=upstreams,
            downstream_sources=downstreams,
        )
        result = IndexedServiceTopology(
            service_topology=service_topology, filtered_by_acls=self._hidden
        )
        index = max(read.index for read in self._reads)
        cells = (cell for read in self._reads for cell in read.cells + read.index_cells)
        return Read(result, index, tuple(dict.fromkeys(cells)))

    def reachable(self) -> Read:
        """Return a ``Read`` of the names of the services that this service may call.

        Intentions decide which services it may call. Services that the token may not
        read are omitted.
        """
        state, among = self._state, self._candidates()
        outside = set(map(service_key, self._track_names(state.destinations(among))))
        virtual = self._track_names(state.virtual_services(among))
        inside = [name for name in virtual if service_key(name) not in outside]
        return self._readable(self._allowed(among, inside))

    def destinations(self) -> Read:
        """Return a ``Read`` of the destinations that this service may call."""
        names = self._track_names(self._state.destinations(self._candidates()))
        return self._readable(
            name for name in names if self._reaches(self._service, name)
        )

    def _readable(self, allowed: Iterable[str]) -> Read:
        names = [name for name in allowed if self._authz.service_read(name)]
        result = Read(names, 1, ())
        for read in self._reads:
            result.depend_on(read)
        return result

    def _candidates(self) -> set[ServiceKey] | None:
        """Return the only services that this one might call, or ``None`` for all."""
        # Unless a wildcard or the default allows it, a call needs its own intention.
        if self._reaches(self._service, ANY):
            return None
        named = (to for to in self._intentions if self._reaches(self._service, to))
        return set(map(service_key, named))

    def _allowed(
        self, among: set[ServiceKey] | None, virtual: Iterable[str] = ()
    ) -> dict[str, str]:
        """Return the services that intentions allow this service to connect to.

        Each name maps to the reason: an exact intention, a wildcard intention or the
        default policy. The candidates ``among`` that are in the mesh are tested.
        ``virtual`` names additional services to test, which have no proxy.
        """
        proxied = self._track_names(self._state.mesh_services(among=among))
        names = {service_key(name): name for name in (*virtual, *proxied)}
        reasons = {
            name: self._reaches(self._service, name)
            for name in sorted(names.values())
            if name != self._service
        }
        return {name: reason for name, reason in reasons.items() if reason}

    def _track(self, read: Read) -> Iterable[Intention]:
        self._reads.append(read)
        return read.value

    # -- upstreams

    def _upstreams(
        self, proxies: Iterable[NodeService], transparent: bool
    ) -> dict[str, str]:
        """Return a map from each upstream's name to the reason why it is an upstream.

        If several reasons apply, a proxy registration takes precedence over routing
        config entries, and those take precedence over intentions.
        """
        sources = dict[str, str]()
        for proxy in proxies:
            sources |= dict.fromkeys(self._registered(proxy), REGISTERED)
        for name in list(sources):
            chain = self._chain(name)
            for target in (chain.targets or {}).values() if chain else ():
                if target.datacenter == self._datacenter:
                    sources.setdefault(target.service, ROUTED)
        if transparent:
            sources = {**self._allowed(self._candidates()), **sources}
        sources.pop(self._service, None)
        return sources

    def _exposed(self) -> tuple[dict[str, str], str]:
        """Return an ingress gateway's exposed services and the gateway's protocol.

        The protocol is the first listener protocol other than ``tcp``, or ``tcp`` if
        there is no other.
        """
        read = self._state.gateway_services(self._service)
        linked = [link for link in read.value if link.gateway_kind == _INGRESS]
        self._track(read)
        protocols = [link.protocol for link in linked if link.protocol != TCP]
        sources = dict.fromkeys((link.service for link in linked), REGISTERED)
        return sources, (protocols or [TCP])[0]

    def _registered(self, proxy: NodeService) -> Iterable[str]:
        for upstream in proxy.proxy_config.upstreams or ():
            is_here = upstream.datacenter in ("", self._datacenter)
            if upstream.is_service and is_here and not upstream.destination_peer:
                yield upstream.destination_name

    # -- downstreams

    def _downstreams(self) -> dict[str, str]:
        reasons = dict[str, str]()
        gateways = self._state.ingress_gateways(service_key(self._service))
        for gateway in self._track_names(gateways):
            reasons[gateway] = REGISTERED
        for proxy in self._downstream_proxies(self._service):
            if self._service in self._registered(proxy):
                reasons[proxy.proxy_destination] = REGISTERED
        for routed in self._track_names(self._state.services_routing_to(self._service)):
            for proxy in self._downstream_proxies(routed):
                reasons.setdefault(proxy.proxy_destination, ROUTED)
        for proxy in self._downstream_proxies(""):
            name = proxy.proxy_destination
            if source := self._reaches(name, self._service):
                reasons.setdefault(name, source)
        reasons.pop(self._service, None)
        return reasons

    def _downstream_proxies(self, service: str) -> list[NodeService]:
        """Return the proxies that have ``service`` as an upstream.

        An empty ``service`` selects the transparent proxies.
        """
        return self._track_services(
            self._state.downstream_proxies(service_key(service))
        )

    # -- state reads

    def _chain(self, name: str) -> CompiledDiscoveryChain | None:
        request = CompileRequest(service=name, datacenter=self._datacenter)
        try:
            read = self._state.discovery_chain(request)
        except ChainError:
            return None
        self._track(read)
        return read.value.compiled

    def _proxies_of(self, service: str) -> list[NodeService]:
        read = self._state.service_nodes(service_key(service), connect=True)
        services = self._track_services(read)
        return [proxy for proxy in services if proxy.kind == "connect-proxy"]

    def _track_names(self, read: Read) -> list[str]:
        self._track(read)
        return read.value

    def _track_services(self, read: Read) -> list[NodeService]:
        self._track(read)
        return [row.record.service for row in read.value]

    def _instances(self, names: Iterable[str]) -> list[CheckServiceNode]:
        """Return the instances of the services in ``names`` and of their proxies.

        Instances that the request's ACL token may not read are omitted.
        """
        instances: list[CheckServiceNode] = []
        for name in names:
            for connect in (False, True):
                read = self._state.check_service_nodes(
                    service_key(name), connect=connect
                )
                self._track(read)
                rows = [row.record for row in read.value]
                seen = [instance for instance in rows if self._may_see(instance)]
                self._hidden = self._hidden or len(seen) < len(rows)
                instances += seen
        return instances

    def _may_see(self, instance: CheckServiceNode) -> bool:
        return self._authz.allows_all or can_read_instance(self._authz, instance)

    # -- intention decisions

    def _decide(self, source: str, destination: str) -> tuple[bool, Intention | None]:
        exact = self._intentions.get(destination, [])
        applying = (*exact, *self._intentions.get(ANY, ()))
        decision = decide(applying, source, self._default)
        return decision.allowed, decision.intention

    def _reaches(self, source: str, destination: str) -> str:
        """Return what allows ``source`` to connect to ``destination``.

        The result names an exact intention, a wildcard intention or the default policy
        as the cause. It is ``""`` if the connection is denied.
        """
        allowed, intention = self._decide(source, destination)
        if not (allowed or (intention and intention.is_l7)):
            return ""
        if intention is None:
            return DEFAULT
        return SPECIFIC if _is_exact(intention) else WILDCARD

    def _decision_summary(
        self, source: str, destination: str
    ) -> IntentionDecisionSummary:
        allowed, intention = self._decide(source, destination)
        return IntentionDecisionSummary(
            allowed=allowed,
            has_permissions=bool(intention and intention.is_l7),
            external_source=((intention and intention.meta) or {}).get(_EXTERNAL, ""),
            has_exact=intention is not None and _is_exact(intention),
            default_allow=self._default.allows,
        )


def _is_exact(intention: Intention) -> bool:
    return ANY not in (intention.source_name, intention.destination_name)


HANDLERS = {
    "Internal.IntentionUpstreams": intention_upstreams,
    "Internal.IntentionUpstreamsDestination": intention_destinations,
    "Internal.ServiceTopology": topology,
}
