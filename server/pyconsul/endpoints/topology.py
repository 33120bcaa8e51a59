"""``Internal.ServiceTopology``: who talks to a service, to whom it talks, and why.

Services are neighbours because a proxy is registered to reach the other, because
config entries send requests on, or, for transparent proxies, because they may.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.catalog import may_see
from pyconsul.endpoints.context import Context
from pyconsul.mesh.chain import ChainError, CompileRequest
from pyconsul.mesh.entries import TCP
from pyconsul.mesh.intentions import Default, decide
from pyconsul.state.memdb.watch import Cell, Read
from pyconsul.types.discovery_chain import CompiledDiscoveryChain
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

_INGRESS = "ingress-gateway"
_TRANSPARENT = "transparent"
_EXTERNAL = "external-source"


def topology(server: Context, args: ServiceSpecificRequest, who: Authorizer) -> Read:
    """``Internal.ServiceTopology``: ``IndexedServiceTopology``."""
    if not args.service_name:
        raise ConsulError("Must provide a service name")
    if not (who.allows_all or who.service_read(args.service_name)):
        raise PermissionDeniedError
    return _Neighbours(server, who, args.service_name).read(args.service_kind)


def intention_upstreams(
    server: Context, args: ServiceSpecificRequest, who: Authorizer
) -> Read:
    """``Internal.IntentionUpstreams``: ``list[str]``, whom one may reach, by name."""
    if not (who.allows_all or who.service_read(args.service_name)):
        raise PermissionDeniedError
    return _Neighbours(server, who, args.service_name).reachable()


class _Neighbours:
    """Collects the neighbours of one service, with all that was read for it."""

    def __init__(self, server: Context, who: Authorizer, service: str) -> None:
        self._state = server.state
        self._datacenter = server.options.datacenter
        self._who = who
        self._service = service
        self._index = 1
        self._cells: dict[Cell, None] = {}
        self._hidden = False
        acl = server.options.acl
        self._default = Default(allows=acl.opens, has_acls=acl.enabled)
        self._intentions: dict[str, list[Intention]] = {}
        for one in self._take(server.state.intentions()):
            self._intentions.setdefault(one.destination_name, []).append(one)

    def read(self, kind: str) -> Read:
        """Return the topology of the service, which is a gateway or a usual one."""
        proxies = self._proxies_of(self._service)
        transparent = any(_is_transparent(proxy) for proxy in proxies)
        chain = self._chain(self._service)
        protocol = chain.protocol if chain else TCP
        if kind == _INGRESS:
            upstreams, protocol = self._exposed()
        else:
            upstreams = self._upstreams(proxies, transparent)
        downstreams = self._downstreams()
        found = ServiceTopology(
            upstreams=self._instances(upstreams),
            downstreams=self._instances(downstreams),
            upstream_decisions={
                name: self._decided(self._service, name) for name in upstreams
            },
            downstream_decisions={
                name: self._decided(name, self._service) for name in downstreams
            },
            metrics_protocol=protocol,
            transparent_proxy=transparent,
            upstream_sources=upstreams,
            downstream_sources=downstreams,
        )
        answer = IndexedServiceTopology(
            service_topology=found, filtered_by_acls=self._hidden
        )
        return Read(answer, self._index, tuple(self._cells))

    def reachable(self) -> Read:
        """Return the names of all services that intentions let the service reach."""
        found = [
            name
            for name in self._allowed()
            if self._who.allows_all or self._who.service_read(name)
        ]
        return Read(found, self._index, tuple(self._cells))

    def _allowed(self) -> dict[str, str]:
        """Return the services that the service may reach, with the reason."""
        reasons = {
            name: self._reaches(self._service, name)
            for name in self._take_names(self._state.mesh_services())
            if name != self._service
        }
        return {name: reason for name, reason in reasons.items() if reason}

    def _take(self, read: Read) -> Iterable[Intention]:
        self._index = max(self._index, read.index)
        self._cells.update(dict.fromkeys(read.cells))
        return read.value

    # -- to whom

    def _upstreams(
        self, proxies: Iterable[NodeService], transparent: bool
    ) -> dict[str, str]:
        """Return names with the source of the arrow, the surest one."""
        found = dict[str, str]()
        for proxy in proxies:
            found |= dict.fromkeys(self._registered(proxy), REGISTERED)
        for name in list(found):
            chain = self._chain(name)
            for target in (chain.targets or {}).values() if chain else ():
                if target.datacenter == self._datacenter:
                    found.setdefault(target.service, ROUTED)
        if transparent:
            found = {**self._allowed(), **found}
        found.pop(self._service, None)
        return found

    def _exposed(self) -> tuple[dict[str, str], str]:
        """Return what an ingress gateway serves, and the protocol it speaks."""
        read = self._state.gateway_services(self._service)
        linked = [one for one in read.value if one.gateway_kind == _INGRESS]
        self._take(read)
        protocols = [one.protocol for one in linked if one.protocol != TCP]
        found = dict.fromkeys((one.service for one in linked), REGISTERED)
        return found, (protocols or [TCP])[0]

    def _registered(self, proxy: NodeService) -> Iterable[str]:
        for upstream in (proxy.proxy or {}).get("Upstreams") or ():
            kind = upstream.get("DestinationType") or "service"
            near = upstream.get("Datacenter") in (None, "", self._datacenter)
            if kind == "service" and near:
                yield upstream["DestinationName"]

    # -- who

    def _downstreams(self) -> dict[str, str]:
        found = dict[str, str]()
        for gateway in self._take_names(self._state.ingress_gateways(self._service)):
            found[gateway] = REGISTERED
        for proxy in self._callers(self._service):
            if self._service in self._registered(proxy):
                found[_destination(proxy)] = REGISTERED
        for routed in self._take_names(self._state.routed_to(self._service)):
            for proxy in self._callers(routed):
                found.setdefault(_destination(proxy), ROUTED)
        for proxy in self._callers(""):
            name = _destination(proxy)
            if source := self._reaches(name, self._service):
                found.setdefault(name, source)
        found.pop(self._service, None)
        return found

    def _callers(self, service: str) -> list[NodeService]:
        """Return the proxies registered to reach a service; ``""``: transparent."""
        return self._take_services(self._state.callers(service))

    # -- what is read

    def _chain(self, name: str) -> CompiledDiscoveryChain | None:
        question = CompileRequest(service=name, datacenter=self._datacenter)
        try:
            read = self._state.discovery_chain(question)
        except ChainError:
            return None
        self._take(read)
        return read.value.compiled

    def _proxies_of(self, service: str) -> list[NodeService]:
        found = self._take_services(self._state.service_nodes(service, connect=True))
        return [one for one in found if one.kind == "connect-proxy"]

    def _take_names(self, read: Read) -> list[str]:
        self._take(read)
        return read.value

    def _take_services(self, read: Read) -> list[NodeService]:
        self._take(read)
        return [row.record.service for row in read.value]

    def _instances(self, names: Iterable[str]) -> list[CheckServiceNode]:
        """Return the instances of services and their proxies, as far as one may."""
        found: list[CheckServiceNode] = []
        for name in names:
            for connect in (False, True):
                read = self._state.check_service_nodes(name, connect=connect)
                self._take(read)
                rows = [row.record for row in read.value]
                seen = [one for one in rows if self._may_see(one)]
                self._hidden = self._hidden or len(seen) < len(rows)
                found += seen
        return found

    def _may_see(self, instance: CheckServiceNode) -> bool:
        return self._who.allows_all or may_see(self._who, instance)

    # -- what intentions say

    def _decide(self, source: str, destination: str) -> tuple[bool, Intention | None]:
        exact = self._intentions.get(destination, [])
        applying = (*exact, *self._intentions.get(ANY, ()))
        decision = decide(applying, source, self._default)
        return decision.allowed, decision.intention

    def _reaches(self, source: str, destination: str) -> str:
        """Return why a transparent proxy reaches a service; ``""``: it does not."""
        allowed, one = self._decide(source, destination)
        if not (allowed or (one and one.permissions)):
            return ""
        if one is None:
            return DEFAULT
        return SPECIFIC if _is_exact(one) else WILDCARD

    def _decided(self, source: str, destination: str) -> IntentionDecisionSummary:
        allowed, one = self._decide(source, destination)
        return IntentionDecisionSummary(
            allowed=allowed,
            has_permissions=bool(one and one.permissions),
            external_source=((one and one.meta) or {}).get(_EXTERNAL, ""),
            has_exact=one is not None and _is_exact(one),
            default_allow=self._default.allows or not self._default.has_acls,
        )


def _is_exact(one: Intention) -> bool:
    return ANY not in (one.source_name, one.destination_name)


def _is_transparent(proxy: NodeService) -> bool:
    return (proxy.proxy or {}).get("Mode") == _TRANSPARENT


def _destination(proxy: NodeService) -> str:
    return (proxy.proxy or {}).get("DestinationServiceName") or ""


READS = {
    "Internal.IntentionUpstreams": intention_upstreams,
    "Internal.ServiceTopology": topology,
}
