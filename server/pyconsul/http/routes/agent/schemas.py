"""Schemas of the agent's request bodies: service and check definitions."""

from __future__ import annotations

from typing import Any

from pyconsul.http.bodies.decoding import (
    ANY,
    BOOL,
    DURATION,
    INT,
    STRING,
    Kind,
    Named,
    Shape,
    list_of,
    map_of,
)
from pyconsul.http.bodies.schemas import (
    ADDRESS,
    CHECK_ID,
    PROXY,
    STRING_LISTS,
    STRINGS,
    WEIGHTS,
)

_CHECK_FIELDS: dict[str, Kind] = {
    "Name": STRING,
    "Notes": STRING,
    "ServiceID": STRING,
    "Token": STRING,
    "Status": STRING,
    "ScriptArgs": list_of(STRING),
    "HTTP": STRING,
    "Header": STRING_LISTS,
    "Method": STRING,
    "Body": STRING,
    "DisableRedirects": BOOL,
    "TCP": STRING,
    "TCPUseTLS": BOOL,
    "UDP": STRING,
    "Interval": DURATION,
    "DockerContainerID": STRING,
    "Shell": STRING,
    "GRPC": STRING,
    "GRPCUseTLS": BOOL,
    "TLSServerName": STRING,
    "TLSSkipVerify": BOOL,
    "AliasNode": STRING,
    "AliasService": STRING,
    "Timeout": DURATION,
    "TTL": DURATION,
    "H2PING": STRING,
    "H2PingUseTLS": BOOL,
    "OSService": STRING,
    "SuccessBeforePassing": INT,
    "FailuresBeforeWarning": INT,
    "FailuresBeforeCritical": INT,
    "DeregisterCriticalServiceAfter": DURATION,
    "OutputMaxSize": INT,
}
_CHECK_ALIASES = {
    "Args": "ScriptArgs",
    "script_args": "ScriptArgs",
    "deregister_critical_service_after": "DeregisterCriticalServiceAfter",
    "docker_container_id": "DockerContainerID",
    "tls_server_name": "TLSServerName",
    "tls_skip_verify": "TLSSkipVerify",
    "grpc_use_tls": "GRPCUseTLS",
    "service_id": "ServiceID",
    "disable_redirects": "DisableRedirects",
    "tcp_use_tls": "TCPUseTLS",
    "h2ping_use_tls": "H2PingUseTLS",
}

CHECK = Shape({"ID": CHECK_ID, **_CHECK_FIELDS}, aliases=_CHECK_ALIASES)
"""A standalone check definition, which has ``ID`` instead of ``CheckID``."""
SERVICE_CHECK = Shape(
    {"CheckID": CHECK_ID, **_CHECK_FIELDS}, aliases=_CHECK_ALIASES, opaque=True
)
"""A check embedded in a service definition."""


def _checks(value: Any, where: str) -> list[Any]:
    """Validate the list of checks in a service definition."""
    items = Named(list_of(ANY), "structs.CheckTypes")(value, where)
    return [SERVICE_CHECK(item, where) for item in items]


_SERVICE_FIELDS: dict[str, Kind] = {
    "Kind": Named(STRING, "structs.ServiceKind"),
    "ID": STRING,
    "Name": STRING,
    "Tags": list_of(STRING),
    "Address": STRING,
    "TaggedAddresses": map_of(ADDRESS, {}),
    "Meta": STRINGS,
    "Port": INT,
    "SocketPath": STRING,
    "Check": SERVICE_CHECK,
    "Checks": _checks,
    "Weights": WEIGHTS,
    "Token": STRING,
    "EnableTagOverride": BOOL,
    "Proxy": PROXY,
    "Locality": STRINGS,
}
_SERVICE_ALIASES = {
    "enable_tag_override": "EnableTagOverride",
    "tagged_addresses": "TaggedAddresses",
}
_INNERMOST = Shape({**_SERVICE_FIELDS}, aliases=_SERVICE_ALIASES)
_SIDECAR_ALIASES = {"sidecar_service": "SidecarService"}
# A nested sidecar is decoded so that it can be rejected with a specific error.
_NESTED = Shape(
    {"Native": BOOL, "SidecarService": _INNERMOST}, aliases=_SIDECAR_ALIASES
)
_SIDECAR = Shape(
    {**_SERVICE_FIELDS, "Connect": _NESTED}, aliases=_SERVICE_ALIASES, opaque=True
)
_CONNECT = Shape(
    {"Native": BOOL, "SidecarService": _SIDECAR},
    aliases=_SIDECAR_ALIASES,
    opaque=True,
)
SERVICE = Shape({**_SERVICE_FIELDS, "Connect": _CONNECT}, aliases=_SERVICE_ALIASES)

CHECK_UPDATE = Shape({"Status": STRING, "Output": STRING}, go_type="agent.checkUpdate")
TOKEN = Shape({"Token": STRING})
