"""Validation of service, check and sidecar definitions.

This module also converts the definitions to catalog records.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Iterator
from operator import attrgetter
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from pyconsul.config.definitions import (
    CHECK_STATES,
    CheckDefinition,
    ConnectDefinition,
    ServiceDefinition,
    complete_proxy,
    validate_meta,
)
from pyconsul.mesh.proxy_keys import normalized, number, text
from pyconsul.types.durations import SECOND, format_duration
from pyconsul.types.errors import BadRequestError, ConsulError, multi_error
from pyconsul.types.records import (
    HealthCheck,
    NodeService,
    ServiceAddress,
    ServiceFields,
    Weights,
)
from pyconsul.types.service_validation import (
    BOTH_PORT_AND_PORTS,
    named_ports_problem,
    native_problems,
    port_problem,
    proxy_problems,
    weights_problem,
)
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.redaction import SecretStr, hide_secrets

SIDECAR_SUFFIX = "-sidecar-proxy"
PROXY_KINDS = frozenset(
    {
        "connect-proxy",
        "mesh-gateway",
        "terminating-gateway",
        "ingress-gateway",
        "api-gateway",
    }
)
_ANYWHERE = frozenset({"0.0.0.0", "::", "[::]"})
_SHARED_FIELDS = ServiceFields.__struct_fields__
_shared_values = attrgetter(*_SHARED_FIELDS)


@hide_secrets
class PlannedCheck(msgspec.Struct, frozen=True):
    """A check to register: its catalog record, its definition and its token."""

    check: HealthCheck
    definition: CheckDefinition
    token: SecretStr

    def with_default(self, token: str) -> PlannedCheck:
        """Return the plan with this token, unless it has its own."""
        return replace(self, token=self.token or token)


@hide_secrets
class PlannedService(msgspec.Struct, frozen=True):
    """A service to register: its catalog record, its token and its embedded checks."""

    service: NodeService
    token: SecretStr
    checks: list[PlannedCheck]
    is_sidecar: bool = False
    """Whether the service is the ``SidecarService`` of another one."""

    def with_default(self, token: str) -> PlannedService:
        """Return the plan with this token wherever it has none."""
        checks = [check.with_default(token) for check in self.checks]
        return replace(self, token=self.token or token, checks=checks)


_FAMILIES = {"lan_ipv4": 4, "wan_ipv4": 4, "lan_ipv6": 6, "wan_ipv6": 6}


def validate_service(definition: ServiceDefinition) -> None:
    """Raise ``BadRequestError`` with Consul's message if a service is invalid."""
    if not definition.name:
        raise BadRequestError("Missing service name")
    if definition.address in _ANYWHERE:
        raise BadRequestError("Invalid service address")
    problem = _ports_problem(definition)
    if problem:
        raise BadRequestError(f"Invalid service: {problem}")
    problem = definition.weights and weights_problem(definition.weights)
    if problem:
        raise BadRequestError(f"Invalid Weights: {problem}")
    try:
        validate_meta(definition.meta, kind=definition.kind)
    except BadRequestError as error:
        raise BadRequestError(f"Invalid Service Meta: {error}") from None
    problems = _problems(definition)
    if problems:
        raise BadRequestError(f"Validation failed: {multi_error(problems)}")
    _validate_checks(definition, "Invalid check")
    sidecar = definition.connect and definition.connect.sidecar_service
    if sidecar:
        _validate_checks(sidecar, "Invalid check in sidecar_service")
        _validate_sidecar(sidecar)
    for name, version in _FAMILIES.items():
        tagged = (definition.tagged_addresses or {}).get(name)
        if tagged is not None and _family(tagged.address) != version:
            raise ConsulError(
                f'Service tagged address "{name}" must be a valid ipv{version} address'
            )


def _ports_problem(definition: ServiceDefinition) -> str:
    if definition.port and definition.ports:
        return BOTH_PORT_AND_PORTS
    connect = definition.connect or ConnectDefinition()
    sidecar = connect.sidecar_service
    return (
        port_problem(definition.port, definition.tagged_addresses)
        or named_ports_problem(
            definition, in_mesh=connect.native or sidecar is not None
        )
        or (named_ports_problem(sidecar, in_mesh=True) if sidecar else "")
    )


def _family(address: str) -> int:
    """Return an address's IP version, or 0 if it is not an IP address."""
    try:
        return ipaddress.ip_address(address).version
    except ValueError:
        return 0


def validate_file_check(definition: CheckDefinition) -> None:
    """Raise ``ConsulError`` if a configured check has no ID."""
    if not definition.key and not definition.name:
        raise ConsulError("CheckID missing")


def _validate_checks(definition: ServiceDefinition, prefix: str) -> None:
    for check in definition.all_checks:
        validate_check(check, prefix)
        if check.allowed_tags and definition.enable_tag_override:
            raise BadRequestError(
                f"{prefix}: AllowedTags cannot be combined with EnableTagOverride"
            )
        if check.status and check.status not in CHECK_STATES:
            raise BadRequestError(
                "Status for checks must 'passing', 'warning', 'critical'"
            )


def _validate_sidecar(sidecar: ServiceDefinition) -> None:
    try:
        validate_meta(sidecar.meta)
    except BadRequestError as error:
        raise BadRequestError(f"Invalid SidecarService: {error}") from None
    if sidecar.connect is not None and sidecar.connect.native:
        problems = ["A Proxy cannot also be Connect Native, only typical services"]
        raise BadRequestError(f"Failed Validation: {multi_error(problems)}")


def validate_completed_sidecar(sidecar: ServiceDefinition) -> None:
    """Raise ``BadRequestError`` if a sidecar is invalid after defaults are applied."""
    problems = _problems(sidecar, repeats=True)
    if problems:
        raise BadRequestError(f"Failed Validation: {multi_error(problems)}")


def validate_check(check: CheckDefinition, prefix: str = "Invalid check") -> None:
    """Raise ``BadRequestError`` if a health check definition is invalid.

    The error message starts with ``prefix``.
    """
    try:
        check.validate()
    except BadRequestError as error:
        raise BadRequestError(f"{prefix}: {error}") from None


def _problems(definition: ServiceDefinition, *, repeats: bool = False) -> list[str]:
    connect = definition.connect
    sidecar = connect and connect.sidecar_service
    native = connect is not None and connect.native
    problems = native_problems(definition, native=native) + proxy_problems(
        definition.kind,
        definition.proxy_config,
        port=definition.port,
        socket_path=definition.socket_path,
        native=native,
        has_sidecar=sidecar is not None,
        repeats=repeats,
    )
    if sidecar and sidecar.id:
        problems.append(
            "A SidecarService cannot specify an ID as this is managed by the agent"
        )
    if sidecar and sidecar.connect and sidecar.connect.sidecar_service:
        problems.append("A SidecarService cannot have a nested SidecarService")
    return problems


def service_record(definition: ServiceDefinition) -> NodeService:
    """Return the catalog record for a service definition, with defaults filled in."""
    native = definition.connect is not None and definition.connect.native
    fields: dict[str, Any] = dict(
        zip(_SHARED_FIELDS, _shared_values(definition), strict=True),
        id=definition.id or definition.name,
        service=definition.name,
        port=definition.default_port,
        tagged_addresses=_tagged(definition, definition.default_port) or None,
        weights=definition.weights or Weights(),
        proxy=complete_proxy(definition.proxy)
        if definition.kind in PROXY_KINDS
        else None,
        connect={"Native": True} if native else None,
    )
    return NodeService(**fields)


def restored_service(service: NodeService) -> NodeService:
    """Return a stored service as it was when Consul had loaded it.

    Consul's files can lack the default tagged addresses, and have an empty ``Proxy``.
    """
    proxy = service.proxy if service.kind in PROXY_KINDS else None
    tagged = _tagged(service, service.port) or None
    return replace(service, proxy=proxy, tagged_addresses=tagged)


def _tagged(
    definition: ServiceDefinition | NodeService, port: int
) -> dict[str, ServiceAddress]:
    """Return a service's tagged addresses, with defaults filled in.

    If the service's address is an IP address, it is the default for the LAN and WAN
    tags of its IP version, such as ``lan_ipv4`` and ``wan_ipv4``.
    """
    tagged = dict(definition.tagged_addresses or {})
    try:
        version = ipaddress.ip_address(definition.address).version
    except ValueError:
        return tagged
    own = ServiceAddress(address=definition.address, port=port)
    for tag in (f"lan_ipv{version}", f"wan_ipv{version}"):
        tagged.setdefault(tag, own)
    return tagged


def plan_service(
    definition: ServiceDefinition, token: str, node: str
) -> PlannedService:
    """Return the catalog records of a service and its checks, without registering them.

    Checks that lack an ID or a name get a default one.
    """
    service = service_record(definition)
    given = definition.all_checks
    planned: list[PlannedCheck] = []
    for position, check in enumerate(given, 1):
        suffix = f":{position}" if len(given) > 1 else ""
        record = HealthCheck(
            node=node,
            check_id=check.key or f"service:{service.id}{suffix}",
            name=check.name or f"Service '{service.service}' check",
            status=check.status or "critical",
            notes=check.notes,
            service_id=service.id,
            service_name=service.service,
            service_tags=service.tags,
            type=check.kind,
            interval=format_duration(check.interval) if check.interval else "",
            timeout=format_duration(check.timeout) if check.timeout else "",
        )
        planned.append(PlannedCheck(record, check, check.token or token))
    return PlannedService(service, token, planned)


def check_record(
    definition: CheckDefinition, service: NodeService | None, node: str
) -> HealthCheck:
    """Return the catalog record for a check defined outside a service definition."""
    return HealthCheck(
        node=node,
        check_id=definition.key or definition.name,
        name=definition.name,
        status=definition.status or "critical",
        notes=definition.notes,
        service_id=service.id if service else "",
        service_name=service.service if service else "",
        service_tags=service.tags if service else None,
        type=definition.kind,
        interval=format_duration(definition.interval),
        timeout=format_duration(definition.timeout),
    )


def sidecar_definition(
    parent: ServiceDefinition,
    in_use: Collection[int],
    ports: range,
    kept_port: int,
) -> ServiceDefinition | None:
    """Return the definition of a service's sidecar proxy, with defaults filled in.

    Return ``None`` if the service has no sidecar. A sidecar that sets no port keeps its
    previous port, ``kept_port``. If ``kept_port`` is 0, the sidecar gets the lowest
    port in ``ports`` that is not in ``in_use``.
    """
    given = parent.connect and parent.connect.sidecar_service
    if not given:
        return None
    parent_id = parent.id or parent.name
    proxy = dict(given.proxy or {})
    proxy.setdefault("DestinationServiceName", parent.name)
    proxy.setdefault("DestinationServiceID", parent_id)
    proxy.setdefault("LocalServiceAddress", "127.0.0.1")
    if parent.port:
        proxy.setdefault("LocalServicePort", parent.port)
    port = given.port or kept_port or _free_port(in_use, ports)
    checks = given.all_checks or _sidecar_checks(
        parent_id, _listens_at(proxy, given.address or parent.address, port)
    )
    return replace(
        given,
        kind="connect-proxy",
        id=parent_id + SIDECAR_SUFFIX,
        name=given.name or parent.name + SIDECAR_SUFFIX,
        tags=given.tags or parent.tags,
        meta=given.meta or parent.meta or None,
        address=given.address or parent.address,
        locality=given.locality or parent.locality,
        token=given.token or parent.token,
        port=port,
        proxy=proxy,
        check=None,
        checks=checks,
        connect=None,
    )


def _sidecar_checks(parent_id: str, address: str) -> list[CheckDefinition]:
    return [
        CheckDefinition(
            name="Connect Sidecar Listening", tcp=address, interval=10 * SECOND
        ),
        CheckDefinition(
            name=f"Connect Sidecar Aliasing {parent_id}", alias_service=parent_id
        ),
    ]


def default_sidecar_checks(
    sidecar: NodeService, token: str, node: str
) -> list[PlannedCheck]:
    """Return the checks that a registered sidecar gets if it defines none."""
    address = _listens_at(sidecar.proxy or {}, sidecar.address, sidecar.port)
    checks = _sidecar_checks(sidecar.id.removesuffix(SIDECAR_SUFFIX), address)
    definition = ServiceDefinition(
        id=sidecar.id, name=sidecar.service, tags=sidecar.tags, checks=checks
    )
    return plan_service(definition, token, node).checks


def planned_records(
    definition: ServiceDefinition, node: str
) -> Iterator[tuple[NodeService | HealthCheck, str]]:
    """Yield the services and checks that registering ``definition`` would write.

    Each service precedes its checks, and the sidecar comes last. A record is paired
    with the token of the definition that syncs it, or ``""`` if there is none. No
    port is allocated for a sidecar, so its record might have a placeholder port.
    """
    sidecar = sidecar_definition(definition, (), range(0), kept_port=1)
    for service in (definition, sidecar) if sidecar else (definition,):
        plan = plan_service(service, service.token, node)
        yield plan.service, plan.token
        yield from ((check.check, check.token) for check in plan.checks)


def _listens_at(proxy: dict[str, Any], address: str, port: int) -> str:
    """Return the ``host:port`` at which a local proxy accepts connections.

    ``address`` and ``port`` are used unless the ``Config`` map in ``proxy`` sets
    ``bind_address`` or ``bind_port``. An empty or wildcard address is replaced with the
    loopback address.
    """
    config = proxy.get("Config")
    config = normalized(
        cast("dict[str, Any]", config) if isinstance(config, dict) else {}
    )
    host = text(config, "bind_address") or address
    if not host or host in _ANYWHERE:
        host = "::1" if ":" in host else "127.0.0.1"
    return join_host_port(host, number(config, "bind_port") or port)


def _free_port(in_use: Iterable[int], ports: range) -> int:
    used = set(in_use)
    for port in ports:
        if port not in used:
            return port
    raise BadRequestError(
        "Invalid SidecarService: none left in the configured range "
        f"[{ports.start}, {ports.stop - 1}]"
    )
