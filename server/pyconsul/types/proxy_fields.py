"""The field declarations of a service's ``Proxy`` and ``Connect`` blocks.

These structs only declare the fields, in the order of API responses. A record stores a
block as a dict, so that it keeps the fields that a newer agent added.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from pyconsul.types.field_table import Details, Trait

_Text = Annotated[str, Trait.SNAKE_CASE]
_Number = Annotated[int, Trait.SNAKE_CASE]
_Settings = Annotated[dict[str, Any], Trait.NO_FILTER]


class _Block(msgspec.Struct, rename="pascal"):
    pass


class MeshGateway(_Block, kw_only=True):
    """How a proxy uses mesh gateways."""

    mode: str


class Upstream(_Block, kw_only=True):
    """A service that a proxy makes available on a local port or socket."""

    destination_type: _Text
    destination_namespace: _Text
    destination_partition: Annotated[_Text, Trait.NEWER, Trait.NO_FILTER]
    destination_peer: Annotated[_Text, Trait.NEWER, Trait.NO_FILTER]
    destination_name: _Text
    datacenter: str
    local_bind_address: _Text
    local_bind_port: _Number
    local_bind_socket_path: _Text
    local_bind_socket_mode: _Text
    config: _Settings
    mesh_gateway: Annotated[MeshGateway, Trait.SNAKE_CASE]
    ingress_hosts: Annotated[list[str], Trait.INTERNAL]
    centrally_configured: Annotated[bool, Trait.NO_CONFIG, Trait.NO_FILTER]


class ExposePath(_Block, kw_only=True):
    """An HTTP path that a proxy serves without mTLS."""

    listener_port: _Number
    path: str
    local_path_port: _Number
    protocol: str
    parsed_from_check: Annotated[bool, Trait.NO_CONFIG]


class Expose(_Block, kw_only=True):
    """The paths and health checks that a proxy serves without mTLS."""

    checks: bool
    paths: list[ExposePath]


class TransparentProxy(_Block, kw_only=True):
    """The settings of a proxy in transparent mode."""

    outbound_listener_port: _Number
    dialed_directly: Annotated[bool, Trait.SNAKE_CASE]


class AccessLogs(_Block, kw_only=True):
    """Where and in which format Envoy logs connections and requests."""

    enabled: bool
    disable_listener_logs: Annotated[bool, Trait.SNAKE_CASE]
    type: str
    path: str
    json_format: _Text = msgspec.field(name="JSONFormat")
    text_format: _Text


class Proxy(_Block, kw_only=True):
    """The ``Proxy`` block of a sidecar proxy or gateway."""

    destination_service_name: _Text
    destination_service_id: _Text = msgspec.field(name="DestinationServiceID")
    local_service_address: _Text
    local_service_port: _Number
    local_service_socket_path: _Text
    mode: str
    config: _Settings
    upstreams: Annotated[list[Upstream], Details(go_type="structs.Upstreams")]
    mesh_gateway: Annotated[MeshGateway, Trait.SNAKE_CASE]
    expose: Annotated[Expose, Trait.NO_FILTER]
    transparent_proxy: Annotated[TransparentProxy, Trait.SNAKE_CASE]
    access_logs: Annotated[AccessLogs, Trait.SNAKE_CASE, Trait.NEWER, Trait.NO_FILTER]
    mutual_tls_mode: Annotated[_Text, Trait.NEWER] = msgspec.field(name="MutualTLSMode")
    envoy_extensions: Annotated[
        list[dict[str, Any]],
        Trait.SNAKE_CASE | Trait.NEWER | Trait.NO_FILTER,
        Details(unsupported="Envoy extensions"),
    ]


class Connect(_Block, kw_only=True):
    """The ``Connect`` block of a service in the catalog."""

    native: bool
    sidecar_service: Annotated[Any, Trait.NO_FILTER]
