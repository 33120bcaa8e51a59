"""Every kind of service and check that both programs accept, with every field.

The agent that gets them needs ``DOCKER_HOST`` in its environment.
"""

_ADDRESS = "127.0.0.1:1"
DOCKER_HOST = f"tcp://{_ADDRESS}"
_TIMED = {"Interval": "1h", "Timeout": "7s"}
_TLS = {"TLSServerName": "a.test", "TLSSkipVerify": True}
_THRESHOLDS = {
    "SuccessBeforePassing": 2,
    "FailuresBeforeWarning": 3,
    "FailuresBeforeCritical": 4,
    "DeregisterCriticalServiceAfter": "3h",
    "OutputMaxSize": 100,
    "Notes": "née <b>",
    "Status": "warning",
}
_REQUEST = {
    "Method": "POST",
    "Header": {"X-A": ["1", "2"]},
    "Body": "b",
    "DisableRedirects": True,
}
CHECKS = {
    "ttl": {"TTL": "1h"},
    "script": _TIMED | {"Args": ["true", "a b"]},
    "docker": _TIMED | {"Args": ["true"], "DockerContainerID": "a", "Shell": "/bin/sh"},
    "http": _TIMED | _TLS | _REQUEST | _THRESHOLDS | {"HTTP": f"https://{_ADDRESS}/"},
    "tcp": _TIMED | {"TCP": _ADDRESS},
    "tcp-tls": _TIMED | _TLS | {"TCP": _ADDRESS, "TCPUseTLS": True},
    "udp": _TIMED | {"UDP": _ADDRESS},
    "grpc": _TIMED | {"GRPC": f"{_ADDRESS}/a"},
    "grpc-tls": _TIMED | _TLS | {"GRPC": _ADDRESS, "GRPCUseTLS": True},
    "h2ping": _TIMED | _TLS | {"H2PING": _ADDRESS},
    "h2ping-plain": _TIMED | {"H2PING": _ADDRESS, "H2PingUseTLS": False},
    "alias": {"AliasService": "plain"},
    "alias-node": {"AliasNode": "other", "AliasService": "web"},
}
_UPSTREAMS = [
    {
        "DestinationName": "a",
        "LocalBindPort": 9000,
        "LocalBindAddress": "127.0.0.2",
        "Datacenter": "dc2",
        "MeshGateway": {"Mode": "remote"},
        "Config": {"limits": {"max_connections": 3}},
    },
    {
        "DestinationName": "b",
        "DestinationType": "prepared_query",
        "LocalBindPort": 9001,
    },
    {"DestinationName": "c", "DestinationPeer": "east", "LocalBindPort": 9002},
    {
        "DestinationName": "d",
        "LocalBindSocketPath": "/run/d.sock",
        "LocalBindSocketMode": "0600",
    },
]
_PROXY = {
    "DestinationServiceName": "plain",
    "DestinationServiceID": "plain",
    "LocalServiceAddress": "127.0.0.3",
    "LocalServicePort": 80,
    "Upstreams": _UPSTREAMS,
    "Config": {"protocol": "http", "a": [1, 2.5, {"b": False}]},
    "MeshGateway": {"Mode": "local"},
    "Expose": {
        "Checks": True,
        "Paths": [
            {
                "Path": "/m",
                "LocalPathPort": 80,
                "ListenerPort": 22000,
                "Protocol": "http2",
            }
        ],
    },
    "AccessLogs": {"Enabled": True, "Type": "stderr", "TextFormat": "a"},
}
_TRANSPARENT = {
    "Mode": "transparent",
    "TransparentProxy": {"OutboundListenerPort": 15002, "DialedDirectly": True},
}
_PORTS = [{"Name": "http", "Port": 8080, "Default": True}, {"Name": "b", "Port": 9090}]
_WAN = {"wan": {"Address": "127.0.0.9", "Port": 80}}
SERVICES = {
    "plain": {},
    "full": {
        "Port": 80,
        "Address": "127.0.0.2",
        "Tags": ["a", "b=c"],
        "Meta": {"version": "1"},
        "TaggedAddresses": _WAN,
        "Weights": {"Passing": 5, "Warning": 0},
        "EnableTagOverride": True,
        "Locality": {"Region": "r", "Zone": "z"},
        "Checks": [{"CheckID": f"full:{name}"} | one for name, one in CHECKS.items()],
    },
    "ipv6": {"Port": 80, "Address": "::1"},
    "socket": {"SocketPath": "/run/a.sock"},
    "ports": {"Ports": _PORTS, "Check": CHECKS["tcp"]},
    "ports-address": {"Ports": _PORTS, "Address": "127.0.0.2"},
    "native": {"Port": 80, "Connect": {"Native": True}},
    "meshed": {"Port": 80, "Connect": {"SidecarService": {}}},
    "meshed-socket": {
        "SocketPath": "/run/b.sock",
        "Connect": {
            "SidecarService": {"Proxy": {"LocalServiceSocketPath": "/run/b.sock"}}
        },
    },
    "meshed-both": {
        "Port": 80,
        "Connect": {
            "SidecarService": {"Proxy": {"LocalServiceSocketPath": "/run/e.sock"}}
        },
    },
    "transparent": {"Port": 80, "Connect": {"SidecarService": {"Proxy": _TRANSPARENT}}},
    "proxy": {"Kind": "connect-proxy", "Port": 81, "Proxy": _PROXY},
    "socket-proxy": {
        "Kind": "connect-proxy",
        "SocketPath": "/run/c.sock",
        "Proxy": {"DestinationServiceName": "socket"},
    },
    "mesh": {"Kind": "mesh-gateway", "Port": 82, "TaggedAddresses": _WAN},
    "ingress": {"Kind": "ingress-gateway"},
    "terminating": {
        "Kind": "terminating-gateway",
        "Port": 83,
        "Proxy": {"Config": {"a": 1}},
    },
    "api": {"Kind": "api-gateway"},
}


def requests():
    """Yield the path below ``/v1/agent/`` and the body of each PUT request."""
    for name, fields in SERVICES.items():
        yield "service/register", {"Name": name} | fields
    for name, fields in CHECKS.items():
        yield "check/register", {"Name": name} | fields
    yield "check/register", {"Name": "owned", "ServiceID": "plain"} | CHECKS["http"]
    yield "check/update/ttl", {"Status": "warning", "Output": "said"}
    yield "service/maintenance/plain?enable=true&reason=disk", None
    yield "maintenance?enable=true", None
