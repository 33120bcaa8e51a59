"""The ``Proxy`` and ``Connect`` blocks of service registrations.

The structs declare the fields, in the order of API responses. A record stores a block
as a dict keyed by Consul's RPC field names, so that it keeps the fields that a newer
agent added. That dict has two forms:

- In RPC messages, a block has every field, as Go writes it. ``fill_zero_values``
  produces this form.
- In the state store, a block has only the fields that are set, and its free-form maps
  are sorted, so that equivalent blocks compare equal. ``reduce_block`` produces this
  form by dropping zero values at every depth. That function also validates the types of
  untrusted input.
"""

from __future__ import annotations

import json
from typing import Annotated, Any, cast

import msgspec

from pyconsul.types.catalog_keys import LOCAL, Scope, ScopedName
from pyconsul.types.field_table import Details, Trait
from pyconsul.types.wire_fields import Field, Plain, wire_fields, wire_name

TRANSPARENT = "transparent"
PERMISSIVE = "permissive"
"""The ``MutualTLSMode`` in which a service also accepts connections without mTLS."""
MTLS_MODES = ("strict", PERMISSIVE)
MAX_DEPTH = 64
"""The maximum nesting depth of free-form values."""


class BlockError(ValueError):
    """A proxy or connect block is malformed; the message identifies the field."""


_Text = Annotated[str, Trait.SNAKE_CASE]
_Number = Annotated[int, Trait.SNAKE_CASE]
_Flag = Annotated[bool, Trait.SNAKE_CASE]
_NewerText = Annotated[_Text, Trait.NEWER]
_Settings = Annotated[Plain | None, Trait.NO_FILTER]


class _Block(msgspec.Struct, frozen=True, kw_only=True, gc=False, rename="pascal"):
    pass


class MeshGatewayConfig(_Block, frozen=True, kw_only=True):
    """How a proxy uses mesh gateways."""

    mode: str = ""
    """`none` connects directly, `local` through this datacenter's mesh gateway, and
    `remote` through the destination's mesh gateway.
    """


_MeshGateway = Annotated[MeshGatewayConfig, Trait.SNAKE_CASE]


class Upstream(_Block, frozen=True, kw_only=True):
    """A service that a proxy makes available on a local port or socket."""

    destination_type: _Text = ""
    destination_namespace: _Text = ""
    destination_partition: Annotated[_NewerText, Trait.NO_FILTER] = ""
    destination_peer: Annotated[_NewerText, Trait.NO_FILTER] = ""
    destination_name: _Text = ""
    datacenter: str = ""
    local_bind_address: _Text = ""
    local_bind_port: _Number = 0
    local_bind_socket_path: _Text = ""
    local_bind_socket_mode: _Text = ""
    config: _Settings = None
    mesh_gateway: _MeshGateway = MeshGatewayConfig()
    ingress_hosts: Annotated[list[str] | None, Trait.INTERNAL] = None
    centrally_configured: Annotated[bool, Trait.NO_CONFIG, Trait.NO_FILTER] = False

    @property
    def destination(self) -> ScopedName:
        """The destination, which is local unless ``destination_peer`` is set."""
        peer = self.destination_peer
        return ScopedName(self.destination_name, Scope(peer) if peer else LOCAL)

    @property
    def is_service(self) -> bool:
        """Whether the destination is a service and not a prepared query."""
        return self.destination_type in ("", "service")


class ExposePath(_Block, frozen=True, kw_only=True):
    """An HTTP path that a proxy serves without mTLS."""

    listener_port: _Number = 0
    """The port on which the sidecar serves the path."""
    path: str = ""
    """The exact path, such as `/metrics`."""
    local_path_port: _Number = 0
    """The application's port for the path."""
    protocol: str = ""
    """`http` (the default) or `http2`."""
    parsed_from_check: Annotated[bool, Trait.NO_CONFIG] = False
    """The agent sets this field to true on each path that it exposes for a health
    check.
    """


class ExposeConfig(_Block, frozen=True, kw_only=True):
    """The paths and health checks that a proxy serves without mTLS."""

    checks: bool = False
    """[Exposes the health checks](reference/envoy.md#expose-health-checks) of the
    service.
    """
    paths: list[ExposePath] | None = None
    """Additional paths to expose."""


class TransparentProxyConfig(_Block, frozen=True, kw_only=True):
    """The settings of a proxy in transparent mode."""

    outbound_listener_port: _Number = 0
    """The port to which outbound traffic is redirected. The default is 15001."""
    dialed_directly: _Flag = False
    """Lets transparent proxies connect to a single instance by its IP address."""


class AccessLogsConfig(_Block, frozen=True, kw_only=True):
    """Where and in which format Envoy logs connections and requests."""

    enabled: bool = False
    """Logs each HTTP request and each TCP connection."""
    disable_listener_logs: _Flag = False
    """Omits connections that match no filter chain, such as those with an unknown SNI.
    """
    type: str = ""
    """`stdout` (the default), `stderr` or `file`."""
    path: str = ""
    """The log file, for the type `file`."""
    json_format: _Text = wire_name("JSONFormat", "")
    """The format of a log line, as a JSON object with Envoy variables. The default
    format logs the addresses, status, sizes and duration.
    """
    text_format: _Text = ""
    """The format of a log line, as text with Envoy variables. Use it instead of
    `JSONFormat`.
    """

    def problem(self) -> str:
        """Return the validation error, or an empty string."""
        if self.type not in ("", "stdout", "stderr", "file"):
            return f'Type must be "stdout", "stderr" or "file", not "{self.type}"'
        if (self.type == "file") != bool(self.path):
            return 'Path must be set if Type is "file", and only then'
        if self.json_format and self.text_format:
            return "only one of JSONFormat and TextFormat can be set"
        try:
            is_object = isinstance(json.loads(self.json_format or "{}"), dict)
        except ValueError, RecursionError:
            is_object = False
        return "" if is_object else "JSONFormat must be a JSON object"


_Transparent = Annotated[TransparentProxyConfig, Trait.SNAKE_CASE]
_NEWER_BLOCK = Trait.SNAKE_CASE | Trait.NEWER | Trait.NO_FILTER
_EXTENSIONS = Details(block=list[Plain], unsupported="Envoy extensions")


class ProxyConfig(_Block, frozen=True, kw_only=True):
    """The ``Proxy`` block of a sidecar proxy or gateway."""

    destination_service_name: _Text = ""
    destination_service_id: _Text = wire_name("DestinationServiceID", "")
    local_service_address: _Text = ""
    local_service_port: _Number = 0
    local_service_socket_path: _Text = ""
    mode: str = ""
    config: _Settings = None
    upstreams: Annotated[
        list[Upstream] | None, Details(go_type="structs.Upstreams")
    ] = None
    mesh_gateway: _MeshGateway = MeshGatewayConfig()
    expose: Annotated[ExposeConfig, Trait.NO_FILTER] = ExposeConfig()
    transparent_proxy: _Transparent = TransparentProxyConfig()
    access_logs: Annotated[AccessLogsConfig, _NEWER_BLOCK] = AccessLogsConfig()
    mutual_tls_mode: _NewerText = wire_name("MutualTLSMode", "")
    envoy_extensions: Annotated[Any, _NEWER_BLOCK, _EXTENSIONS] = None

    @property
    def is_transparent(self) -> bool:
        """Whether outbound traffic is redirected to the proxy."""
        return self.mode == TRANSPARENT


class Connect(_Block, frozen=True, kw_only=True):
    """The ``Connect`` block of a service in the catalog."""

    native: bool = False
    sidecar_service: Annotated[Any, Trait.NO_FILTER] = None


PROXY = tuple(field for field in wire_fields(ProxyConfig) if not field.unsupported)
"""The supported fields of Consul's ``ConnectProxyConfig`` struct."""
CONNECT = wire_fields(Connect)
"""The fields of Consul's ``ServiceConnect`` struct."""

_KINDS: dict[Any, type] = {"str": str, "int": int, "bool": bool}


def reduce_block(fields: tuple[Field, ...], given: Any, where: str) -> Plain:
    """Return a ``Proxy`` or ``Connect`` block without its zero-valued fields.

    ``given`` is the block, and ``fields`` defines its fields and their types. Unknown
    fields are kept, because a newer agent might have written them. If a field has the
    wrong type, this function raises ``BlockError`` with a message that starts with
    ``where``, the block's name.
    """
    mapping = _map(given, where)
    left = dict(mapping)
    reduced: Plain = {}
    for field in fields:
        value = left.pop(field.name, None)
        if value:
            value = _reduced(field, value, f"{where}.{field.name}")
            if value:
                reduced[field.name] = value
    for name in sorted(left):
        value = validate_free_form(left[name], f"{where}.{name}")
        if value:
            reduced[name] = value
    return reduced


def same_block(
    fields: tuple[Field, ...], block: Plain | None, other: Plain | None
) -> bool:
    """Return whether two proxy or connect blocks are equal, ignoring zero values."""
    if block == other:
        return True
    try:
        return reduce_block(fields, block or {}, "") == reduce_block(
            fields, other or {}, ""
        )
    except BlockError:
        return False


def _reduced(field: Field, value: Any, where: str) -> Any:
    if isinstance(field.of, tuple):
        if field.form == "list":
            return [
                reduce_block(field.of, item, where)
                for item in _list(value, where)
                if item is not None
            ]
        return reduce_block(field.of, value, where)
    if field.of == "any":
        return validate_free_form(_map(value, where), where)
    kind = _KINDS[field.of]
    for item in _list(value, where) if field.form == "list" else (value,):
        if type(item) is not kind:
            raise BlockError(f"{where}: {type(item).__name__} for {kind.__name__}")
    return value


def _map(value: Any, where: str) -> Plain:
    if type(value) is not dict:
        raise BlockError(f"{where}: {type(value).__name__} for map")
    mapping = cast("dict[Any, Any]", value)
    for key in mapping:
        if type(key) is not str:
            raise BlockError(f"{where}: {type(key).__name__} for a key")
    return mapping


def _list(value: Any, where: str) -> list[Any]:
    if type(value) is not list:
        raise BlockError(f"{where}: {type(value).__name__} for list")
    return cast("list[Any]", value)


def validate_free_form(value: Any, where: str, depth: int = 0) -> Any:
    """Validate a value that has no schema, such as a proxy's ``Config`` map.

    Return the value with the keys of all its maps sorted. Raises ``BlockError`` unless
    the value has only JSON types: strings, numbers, booleans, lists and maps with
    string keys.

    ``where`` is the field name to show in error messages. ``depth`` is the current
    nesting level, which is limited.
    """
    kind: type = value.__class__
    if value is None or kind in (str, int, float, bool):
        return value
    if depth > MAX_DEPTH:
        raise BlockError(f"{where}: exceeded max depth")
    if kind is list:
        return [validate_free_form(item, where, depth + 1) for item in value]
    if kind is not dict:
        raise BlockError(f"{where}: {kind.__name__} for a value")
    mapping = _map(value, where)
    return {
        key: validate_free_form(mapping[key], where, depth + 1)
        for key in sorted(mapping)
    }
