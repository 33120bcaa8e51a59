"""Service and check definitions from configuration files and the agent API.

The same record types serve both sources. Their JSON names are the API's field names
(``Name``, ``HTTP``), and their attribute names are the configuration keys. Durations
are integer nanoseconds.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import Annotated, Any, cast

import msgspec

from pyconsul.types.durations import SECOND, DurationError, parse_duration
from pyconsul.types.errors import BadRequestError, ConfigError, multi_error
from pyconsul.types.field_table import Details, Trait, ValueType, fields_of
from pyconsul.types.proxy_config import ProxyConfig, Upstream
from pyconsul.types.records import CheckId, Duration, Record, ServiceFields
from pyconsul.types.service_validation import port_problem, weights_problem
from pyconsul_support.redaction import SecretStr, hide_secrets

_DNS_LABEL = re.compile(r"[A-Za-z0-9-]+")
_META_KEY = re.compile(r"[A-Za-z0-9_-]+")
_ALLOWED_TAG = re.compile(r"[^\s,]+")
_KINDS_WITH_OUTPUT = ("script", "docker", "http", "ttl")
ALLOWED_VALUES_MAX = 128
EXPECTED_BODY_MAX = 4096
META_PAIRS = 64
META_KEY_LENGTH = 128
META_VALUE_LENGTH = 512
CHECK_STATES = ("passing", "warning", "critical")
MIN_INTERVAL = SECOND
SCOPE_KEYS = {"namespace": "namespaces", "partition": "admin partitions"}
"""The Consul Enterprise keys of services and checks, mapped to their feature's name.

pyconsul accepts these keys only with an empty value or ``default``.
"""

_SnakeText = Annotated[str, Trait.SNAKE_CASE]
_SnakeFlag = Annotated[bool, Trait.SNAKE_CASE]


@hide_secrets
class CheckDefinition(Record, frozen=True, kw_only=True, omit_defaults=True):
    """A health check definition.

    A standalone check has its ID in ``ID``. A check within a service definition has it
    in ``CheckID``.
    """

    id: Annotated[
        str, Details(go_type="types.CheckID", config_aliases=("check_id",))
    ] = msgspec.field(name="ID", default="")
    check_id: Annotated[CheckId, Trait.NO_CONFIG] = msgspec.field(
        name="CheckID", default=""
    )
    name: str = ""
    notes: str = ""
    service_id: Annotated[_SnakeText, Details(config_aliases=("serviceid",))] = (
        msgspec.field(name="ServiceID", default="")
    )
    token: SecretStr = ""
    status: str = ""
    args: Annotated[
        list[str] | None,
        Details(
            body_aliases=("Args", "script_args"),
            config_aliases=("scriptargs", "script_args"),
        ),
    ] = msgspec.field(name="ScriptArgs", default=None)
    http: str = msgspec.field(name="HTTP", default="")
    header: dict[str, list[str]] | None = None
    method: str = ""
    body: str = ""
    disable_redirects: _SnakeFlag = False
    tcp: str = msgspec.field(name="TCP", default="")
    tcp_use_tls: _SnakeFlag = msgspec.field(name="TCPUseTLS", default=False)
    udp: str = msgspec.field(name="UDP", default="")
    interval: Duration = 0
    docker_container_id: Annotated[
        _SnakeText, Details(config_aliases=("dockercontainerid",))
    ] = msgspec.field(name="DockerContainerID", default="")
    shell: str = ""
    grpc: str = msgspec.field(name="GRPC", default="")
    grpc_use_tls: _SnakeFlag = msgspec.field(name="GRPCUseTLS", default=False)
    tls_server_name: _SnakeText = msgspec.field(name="TLSServerName", default="")
    tls_skip_verify: Annotated[
        _SnakeFlag, Details(config_aliases=("tlsskipverify",))
    ] = msgspec.field(name="TLSSkipVerify", default=False)
    alias_node: str = ""
    alias_service: str = ""
    timeout: Duration = 0
    ttl: Duration = msgspec.field(name="TTL", default=0)
    h2ping: str = msgspec.field(name="H2PING", default="")
    h2ping_use_tls: _SnakeFlag = msgspec.field(name="H2PingUseTLS", default=True)
    os_service: str = msgspec.field(name="OSService", default="")
    success_before_passing: int = 0
    failures_before_warning: int = 0
    failures_before_critical: int = 0
    deregister_critical_service_after: Annotated[
        Duration,
        Trait.SNAKE_CASE,
        Details(config_aliases=("deregistercriticalserviceafter",)),
    ] = 0
    output_max_size: int = 0
    allowed_tags: Annotated[list[str] | None, Trait.SNAKE_CASE] = None
    allowed_weights: Annotated[list[int] | None, Trait.SNAKE_CASE] = None
    expected_status: Annotated[list[int] | None, Trait.SNAKE_CASE] = None
    expected_body: _SnakeText = ""

    @property
    def changes_service(self) -> bool:
        """Whether the check's output can set its service's tags or weights."""
        return bool(self.allowed_tags or self.allowed_weights)

    @property
    def key(self) -> str:
        """The check's ID, taken from ``CheckID`` or else ``ID``."""
        return self.check_id or self.id

    @property
    def kind(self) -> str:
        """The check type, such as ``http`` or ``ttl``, inferred from the fields that
        are set.

        It is ``""`` if no field determines a type.
        """
        for name, given in (
            ("ttl", self.ttl > 0),
            ("http", self.http),
            ("tcp", self.tcp),
            ("udp", self.udp),
            ("grpc", self.grpc),
            ("docker", self.args and self.docker_container_id),
            ("script", self.args),
            ("h2ping", self.h2ping),
            ("alias", self.alias_node or self.alias_service),
            ("os_service", self.os_service),
        ):
            if given:
                return name
        return ""

    def validate(self) -> None:
        """Raise ``BadRequestError`` with Consul's message if the check is invalid."""
        kind = self.kind
        alias = bool(self.alias_node or self.alias_service)
        timed = bool(
            self.http
            or self.tcp
            or self.udp
            or self.grpc
            or self.args
            or self.h2ping
            or self.os_service
        )
        if timed and self.interval <= 0:
            raise BadRequestError(
                "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService "
                "checks"
            )
        if self.interval > 0 and self.ttl > 0:
            raise BadRequestError("Interval and TTL cannot both be specified")
        if alias and self.interval > 0:
            raise BadRequestError("Interval cannot be set for Alias checks")
        if alias and self.ttl > 0:
            raise BadRequestError("TTL must be not be set for Alias checks")
        if not timed and not alias and kind != "ttl":
            raise BadRequestError("TTL must be > 0 for TTL checks")
        if self.output_max_size < 0:
            raise BadRequestError("MaxOutputMaxSize must be positive")
        if self.failures_before_warning > self.failures_before_critical > 0:
            raise BadRequestError(
                "FailuresBeforeWarning can't be higher than FailuresBeforeCritical"
            )
        if self.changes_service:
            self._validate_allowed_values()
        if self.expected_status or self.expected_body:
            self._validate_expectations()

    def _validate_expectations(self) -> None:
        codes = self.expected_status or []
        if self.kind != "http":
            raise BadRequestError("ExpectedStatus and ExpectedBody need an HTTP check")
        if len(codes) > len({*codes}) or not all(200 <= code <= 599 for code in codes):
            raise BadRequestError(
                "ExpectedStatus must list distinct status codes from 200 to 599"
            )
        if len(self.expected_body) > EXPECTED_BODY_MAX:
            raise BadRequestError(
                f"ExpectedBody can have at most {EXPECTED_BODY_MAX} characters"
            )
        if self.expected_body and self.method.upper() == "HEAD":
            raise BadRequestError("ExpectedBody needs a Method other than HEAD")

    def _validate_allowed_values(self) -> None:
        tags, weights = self.allowed_tags or [], self.allowed_weights or []
        if self.kind not in _KINDS_WITH_OUTPUT:
            raise BadRequestError(
                "AllowedTags and AllowedWeights need a script, Docker, HTTP or TTL "
                "check"
            )
        if max(len(tags), len(weights)) > ALLOWED_VALUES_MAX:
            raise BadRequestError(
                "AllowedTags and AllowedWeights can each have at most "
                f"{ALLOWED_VALUES_MAX} items"
            )
        if not all(map(_ALLOWED_TAG.fullmatch, tags)):
            raise BadRequestError(
                "AllowedTags must not be empty, or contain commas or spaces"
            )
        if not all(0 <= weight <= 65535 for weight in weights):
            raise BadRequestError("AllowedWeights must be between 0 and 65535")


class ConnectDefinition(Record, frozen=True, kw_only=True, omit_defaults=True):
    """The ``Connect`` block of a service."""

    native: bool = False
    sidecar_service: Annotated[ServiceDefinition | None, Trait.SNAKE_CASE] = None


@hide_secrets
class ServiceDefinition(ServiceFields, frozen=True, kw_only=True, omit_defaults=True):
    """A service instance to register at an agent, with its checks."""

    name: str = ""
    check: CheckDefinition | None = None
    checks: Annotated[
        list[CheckDefinition] | None, Details(go_type="structs.CheckTypes")
    ] = None
    token: SecretStr = ""
    connect: ConnectDefinition | None = None

    @property
    def all_checks(self) -> list[CheckDefinition]:
        """The service's checks: ``Check``, if it is not empty, and then ``Checks``."""
        definitions = list(self.checks or [])
        if self.check is not None and self.check != CheckDefinition():
            definitions.insert(0, self.check)
        return definitions

    @property
    def has_script_check(self) -> bool:
        """Whether the service or its sidecar has a script or Docker check."""
        sidecar = self.connect and self.connect.sidecar_service
        checks = [*self.all_checks, *(sidecar.all_checks if sidecar else ())]
        return any(check.args for check in checks)


def validate_meta(
    meta: Mapping[str, str] | None, *, reserved: bool = True, kind: str = ""
) -> None:
    """Raise ``BadRequestError`` if node or service metadata is invalid.

    If ``reserved`` is true, keys that start with ``consul-`` are rejected. ``kind`` is
    the service kind; a ``mesh-gateway`` may set ``consul-wan-federation``.
    """
    if not meta:
        return
    if len(meta) > META_PAIRS:
        raise BadRequestError(
            f"Node metadata cannot contain more than {META_PAIRS} key/value pairs"
        )
    for key, value in meta.items():
        # A mesh gateway sets this reserved key to announce WAN federation support.
        is_allowed = kind == "mesh-gateway" and key == "consul-wan-federation"
        reason = _meta_problem(key, value, reserved and not is_allowed)
        if reason:
            raise BadRequestError(
                f"Couldn't load metadata pair ('{key}', '{value}'): {reason}"
            )


def _meta_problem(key: str, value: str, reserved: bool) -> str:
    if not key:
        return "Key cannot be blank"
    if _META_KEY.fullmatch(key) is None:
        return "Key contains invalid characters"
    if len(key) > META_KEY_LENGTH:
        return f"Key is too long (limit: {META_KEY_LENGTH} characters)"
    if reserved and key.startswith("consul-"):
        return "Key prefix 'consul-' is reserved for internal use"
    if len(value) > META_VALUE_LENGTH:
        return f"Value is too long (limit: {META_VALUE_LENGTH} characters)"
    return ""


def check_from_config(raw: Mapping[str, Any], problems: list[str]) -> CheckDefinition:
    """Build a check from decoded configuration keys; append errors to ``problems``.

    Errors identify the check by its ID, as in ``check[web].ttl``.
    """
    path = f"check[{raw.get('id', '')}]"
    return CheckDefinition(**_from_config(CheckDefinition, raw, path, problems))


def service_from_config(
    raw: Mapping[str, Any], problems: list[str]
) -> ServiceDefinition:
    """Build a service definition from its configuration keys.

    Error messages are appended to ``problems``.
    """
    name = raw.get("name", "")
    fields = _from_config(ServiceDefinition, raw, f"service[{name}]", problems)
    # ``check`` comes last in files but first in API requests. The order matters
    # because generated check IDs are numbered. Observed in Consul 1.8.7.
    check = fields.pop("check", CheckDefinition())
    if check != CheckDefinition():
        fields["checks"] = [*fields.get("checks", ()), check]
    service = ServiceDefinition(**fields)
    try:
        validate_meta(service.meta, kind=service.kind)
    except BadRequestError as error:
        problems.append(f"invalid meta for service {name}: {error}")
    if service.weights and (reason := weights_problem(service.weights)):
        problems.append(f"Invalid weight definition for service {name}: {reason}")
    if reason := port_problem(service.port, service.tagged_addresses):
        problems.append(f"Invalid port of service {name}: {reason}")
    return service


def _from_config(
    struct: type[msgspec.Struct], raw: Mapping[str, Any], path: str, problems: list[str]
) -> dict[str, Any]:
    """Convert the configuration keys in ``raw`` to values for the fields of ``struct``.

    The result is keyed by attribute name if ``struct`` is a ``Record``, and otherwise
    by wire name. Error messages are appended to ``problems``.
    """
    is_record = issubclass(struct, Record)
    values: dict[str, Any] = {}
    problems += [
        f'{path}.{key}: {feature} are not supported; remove the key or use "default"'
        for key, feature in SCOPE_KEYS.items()
        if raw.get(key, "") not in ("", "default")
    ]
    for field in fields_of(struct, Trait.NO_CONFIG):
        if field.attribute in raw:
            value, where = raw[field.attribute], f"{path}.{field.attribute}"
            if value and (feature := field.details.unsupported):
                problems.append(f"{where}: {feature} are not supported; remove the key")
            values[field.attribute if is_record else field.name] = (
                _duration(value, where, problems)
                if Trait.DURATION in field.traits
                else _value_from_config(field.type, value, where, problems)
            )
    return values


def _value_from_config(of: ValueType, raw: Any, path: str, problems: list[str]) -> Any:
    if of.item is not None:
        item = partial(_value_from_config, of.item, path=path, problems=problems)
        if of.kind == "list":
            return [item(element) for element in raw]
        return {key: item(element) for key, element in raw.items()}
    if of.struct is None:
        return raw
    if of.struct is CheckDefinition:
        return check_from_config(raw, problems)
    if of.struct is ServiceDefinition:
        return service_from_config(raw, problems)
    values = _from_config(of.struct, raw, path, problems)
    return of.struct(**values) if issubclass(of.struct, Record) else values


def dns_name_error(name: str) -> str:
    """Return why a service, tag or node name is not usable in DNS, or "" if it is."""
    if _DNS_LABEL.fullmatch(name) is None:
        return (
            "due to invalid characters. "
            "Valid characters include all alpha-numerics and dashes."
        )
    if len(name) > 63:
        return "due to it being too long. Valid lengths are between 1 and 63 bytes."
    return ""


def raise_config_errors(problems: list[str]) -> None:
    """Raise ``ConfigError`` with all of ``problems``, if there are any."""
    if problems:
        raise ConfigError(multi_error(problems))


def _duration(text: str, path: str, problems: list[str]) -> int:
    try:
        return parse_duration(text)
    except DurationError as error:
        problems.append(f'{path}: invalid duration: "{text}": {error}')
        return 0


_UPSTREAM_ORDER = tuple(field.name for field in fields_of(Upstream, Trait.NO_CONFIG))
_PROXY_ORDER = tuple(field.name for field in fields_of(ProxyConfig, Trait.NO_CONFIG))


def complete_proxy(raw: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a service's ``Proxy`` settings with defaults filled in.

    The fields are in the API's order. Empty fields are dropped, except for
    ``MeshGateway`` and ``Expose``.
    """
    given = dict(raw or {})
    given.setdefault("MeshGateway", {})
    given.setdefault("Expose", {})
    upstreams = cast("list[Mapping[str, Any]]", given.get("Upstreams") or [])
    given["Upstreams"] = [
        _ordered(
            {"DestinationType": "service", "MeshGateway": {}, **upstream},
            _UPSTREAM_ORDER,
        )
        for upstream in upstreams
    ]
    return _ordered(given, _PROXY_ORDER)


def _ordered(given: Mapping[str, Any], order: tuple[str, ...]) -> dict[str, Any]:
    keep = ("MeshGateway", "Expose")
    return {
        name: given[name] if given[name] is not None else {}
        for name in order
        if name in given and (given[name] or name in keep)
    }
