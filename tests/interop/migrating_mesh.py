"""The services ``web`` and ``db``, with real sidecars, for the migration tests."""

import contextlib
import socket
from functools import partial

from mesh_proxies.real_envoy import Application, envoys
from migrating_cluster import until
from running_agent import free_port

DB_PERMISSIONS = [
    {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
    {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
]
MESH_RESPONSES = {"/rows": "db /rows", "/admin": "403"}
ENTRIES = [
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    {"Kind": "mesh", "TLS": {"Incoming": {"TLSMinVersion": "TLSv1_2"}}},
    {"Kind": "service-defaults", "Name": "db", "Protocol": "http"},
    # The entry keeps the virtual IP while the agent of the only instance restarts.
    {"Kind": "service-defaults", "Name": "web"},
    {"Kind": "service-resolver", "Name": "db", "RequestTimeout": "20s"},
    {"Kind": "terminating-gateway", "Name": "out", "Services": [{"Name": "legacy"}]},
    {
        "Kind": "service-intentions",
        "Name": "db",
        "Sources": [{"Name": "web", "Permissions": DB_PERMISSIONS}],
    },
]


def is_listening(*address):
    with socket.socket() as connection:
        return connection.connect_ex(address) == 0


def start_client(datacenter, name, services):
    """Start a Consul client agent, and an Envoy for each name and proxy setting."""
    stack, client = datacenter.network.stack, datacenter.new_client(name)
    tokens, ports = {}, {}
    for service, proxy in services.items():
        application = stack.enter_context(contextlib.closing(Application(service)))
        token = datacenter.token(ServiceIdentities=[{"ServiceName": service}])
        tokens[service], port = token, ports.setdefault(service, free_port())
        # As the guide says, Consul can reset a sidecar's check to its initial status.
        check = {
            "tcp": f"{client.address}:{port}",
            "interval": "1s",
            "status": "passing",
        }
        proxy["config"] = {"bind_address": client.address}
        sidecar = {"port": port, "proxy": proxy, "checks": [check]}
        client.settings["services"].append(
            {
                "name": service,
                "port": application.port,
                "token": token,
                "connect": {"sidecar_service": sidecar},
            }
        )
    datacenter.start_client(client, "consul")
    # Current Envoy rejects the bootstrap of Consul 1.20, so pyconsul writes it.
    http, grpc = (f"{client.address}:{client.ports[port]}" for port in ("http", "grpc"))
    start_envoy = stack.enter_context(envoys(client.directory, http, drain_s=600))
    for service, token in tokens.items():
        client.get(f"agent/connect/ca/leaf/{service}")
        start_envoy(f"-sidecar-for={service}", f"-grpc-addr={grpc}", f"-token={token}")
        until(partial(is_listening, client.address, ports[service]), "Envoy")


def web_proxy(port):
    upstream = {"destination_name": "db", "datacenter": "dc1", "local_bind_port": port}
    return {"upstreams": [upstream]}


def wait_for_healthy_mesh(dc1, dc2):
    """Wait until every agent's streaming view has both instances of ``db``."""
    path = "health/connect/db?dc=dc1&passing&index=1"
    for client in dc1.clients + dc2.clients:
        until(lambda client=client: len(client.get(path)) == 2, f"db on {client.name}")
