"""The agents, services and emulated proxies of ``large_mesh.py``."""

from __future__ import annotations

import asyncio
import contextlib
import json
import uuid
from collections.abc import Iterable
from random import Random
from typing import Any, NamedTuple

from cluster import Loopback
from harness import wait_until
from mesh_proxies.light_dataplane import LightDataplane
from secured_cluster import (
    BASE_PORT,
    ROOT_TOKEN,
    Request,
    SecuredAgent,
    certificates,
    put,
)

GRPC_PORT = 26999
INSTANCES = 2
GATEWAYS = ("mesh", "ingress", "terminating", "api")
GATEWAY_RULES = 'mesh = "write" service_prefix "" { policy = "write" }'
SIDECAR = "connect-proxy"


class SetUp(NamedTuple):
    """How the proxies are registered, and what they may call."""

    is_transparent: bool
    client_agents: int = 0
    allows_all: bool = False


def entry(kind: str, name: str, **fields: Any) -> Request:
    """Return the request that writes a config entry."""
    return put("/v1/config", {"Kind": kind, "Name": name, **fields})


def outside(name: str, port: int = 80) -> Request:
    """Return the request that registers a service without a proxy."""
    service = {"Service": name, "Port": port}
    node = {"Node": "outside", "Address": "10.0.0.2"}
    return put("/v1/catalog/register", node | {"Service": service})


class Instance:
    """A service instance with its sidecar, or a gateway."""

    def __init__(self, site: Site, name: str, number: int, kind: str = SIDECAR) -> None:
        self.name, self.kind, self.id = name, kind, f"{name}-{number}-proxy"
        self.token = str(uuid.uuid4())
        hosts = site.clients or site.servers
        self.agent = hosts[number % len(hosts)]
        self.node = "" if site.clients else f"host-{number % 60}"
        self._address = f"10.1.{number >> 8}.{number & 255}"
        self._site = site

    def token_request(self) -> Request:
        """Return the request that creates the instance's own token."""
        token = {
            "SecretID": self.token,
            "ServiceIdentities": [{"ServiceName": self.name}],
            "Policies": [] if self.kind == SIDECAR else [{"Name": "gateway"}],
        }
        return put("/v1/acl/token", token)

    def _services(self) -> list[dict[str, Any]]:
        app = {"ID": self.id.removesuffix("-proxy"), "Service": self.name}
        app |= {"Address": self._address, "Port": 8080}
        own = app | {"ID": self.id, "Kind": self.kind}
        if self.kind != SIDECAR:
            return [own]
        proxy: dict[str, Any] = {
            "DestinationServiceName": self.name,
            "DestinationServiceID": app["ID"],
            "LocalServicePort": 8080,
        }
        if self._site.set_up.is_transparent:
            proxy["Mode"] = "transparent"
        else:
            proxy["Upstreams"] = [
                {"DestinationName": name, "LocalBindPort": 9000 + at}
                for at, name in enumerate(self._site.calls[self.name])
            ]
        name = f"{self.name}-sidecar-proxy"
        return [app, own | {"Service": name, "Port": 20000, "Proxy": proxy}]

    def register(self) -> None:
        """Register the services in the catalog, or at their client agent."""
        for service in self._services():
            check = {"CheckID": service["ID"], "Name": "ready", "Status": "passing"}
            if self.node:
                check["ServiceID"] = service["ID"]
                body = {"Node": self.node, "Address": "10.0.0.1", "Check": check}
                request = put("/v1/catalog/register", body | {"Service": service})
            else:
                service["Name"] = service.pop("Service")
                body = service | {"Check": check | {"TTL": "2h"}}
                request = put("/v1/agent/service/register", body)
            token = ROOT_TOKEN if self.node else self.token
            self.agent.request_each([request], token=token)

    def set_status(self, status: str) -> None:
        """Set the status of the proxy's check."""
        check = {"CheckID": self.id, "Name": "ready", "ServiceID": self.id}
        body = {"Node": self.node, "SkipNodeUpdate": True}
        self.agent.request(
            *put("/v1/catalog/register", body | {"Check": check | {"Status": status}})
            if self.node
            else put(f"/v1/agent/check/update/{self.id}", {"Status": status})
        )


class Site:
    """Three servers, and a mesh in which each service calls five or six others."""

    def __init__(self, set_up: SetUp, proxies: int) -> None:
        self.set_up = set_up
        self.names = names = [f"svc-{at:03}" for at in range(proxies // INSTANCES)]
        self.calls = {
            # A third of the services also call the first one.
            name: sorted(
                {*Random(at).sample(names[1:], 5), *names[: at % 3 == 1]} - {name}
            )
            for at, name in enumerate(names)
        }
        self.servers: list[SecuredAgent] = []
        self.clients: list[SecuredAgent] = []
        self.instances: list[Instance] = []
        self.proxies: dict[Instance, LightDataplane] = {}
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def agents(self) -> list[SecuredAgent]:
        return self.servers + self.clients

    def start(self, program: str, stack: contextlib.ExitStack) -> None:
        """Start the agents, which stop with ``stack``."""
        tls, network = stack.enter_context(certificates()), Loopback()
        join = f"{network.add(1)[0]}:{BASE_PORT + 3}"
        for number in range(3 + self.set_up.client_agents):
            agent = SecuredAgent(
                program,
                number,
                tls,
                address=network.add(number + 1)[0],
                server=number < 3,
                expect=3,
                join=join if number else "",
                settings={"connect": {"enabled": True}, "performance": {}},
            )
            (self.servers if number < 3 else self.clients).append(agent)
            config = json.loads(agent.config_file.read_text())
            config["ports"] |= {"grpc": GRPC_PORT, "grpc_tls": -1}
            config["acl"]["tokens"].pop("default", None)
            agent.config_file.write_text(json.dumps(config))
            stack.enter_context(agent).start(wait=False)
        for agent in self.agents:
            agent.wait_until_ready()
        wait_until(
            lambda: self.servers[0].request("GET", "/v1/connect/ca/configuration"),
            "the CA",
            60,
            0.2,
            ignored=(OSError,),
        )

    def intentions(self, name: str, more: Iterable[str] = ()) -> Request:
        """Return the request that lets a service's callers, and ``more``, call it."""
        callers = {one for one in self.names if name in self.calls[one]} | {*more}
        if name in self.names[-10:]:
            callers |= {"ingress", "api"}
        sources = [{"Name": one, "Action": "allow"} for one in sorted(callers)]
        nobody = [{"Name": "nobody", "Action": "allow"}]
        return entry("service-intentions", name, Sources=sources or nobody)

    def fill(self) -> None:
        """Write the config entries and the tokens."""
        names, server = self.names, self.servers[0]
        exposed, external = names[-10:], [f"ext-{at}" for at in range(10)]
        listener = {"Port": 8080, "Protocol": "http"}
        ingress = listener | {"Services": [{"Name": name} for name in exposed]}
        anyone = [{"Name": "*", "Action": "allow"}]
        server.request_each(
            [
                put("/v1/acl/policy", {"Name": "gateway", "Rules": GATEWAY_RULES}),
                entry("proxy-defaults", "global", Config={"protocol": "http"}),
                entry("ingress-gateway", "ingress", Listeners=[ingress]),
                entry("api-gateway", "api", Listeners=[listener | {"Name": "web"}]),
                entry(
                    "terminating-gateway",
                    "terminating",
                    Services=[{"Name": name} for name in external],
                ),
                *[entry("service-intentions", "*", Sources=anyone)]
                * self.set_up.allows_all,
            ]
        )
        self.instances = [
            *(
                Instance(self, names[at // INSTANCES], at)
                for at in range(len(names) * INSTANCES)
            ),
            *(
                Instance(self, name, 6000 + at, f"{name}-gateway")
                for at, name in enumerate(GATEWAYS)
            ),
        ]
        routes = [
            entry(
                "http-route",
                name,
                Parents=[{"Kind": "api-gateway", "Name": "api"}],
                Hostnames=[f"{name}.example.com"],
                Rules=[{"Services": [{"Name": name}]}],
            )
            for name in exposed
        ]
        server.load(
            [
                *(entry("service-defaults", name, Protocol="http") for name in names),
                *(
                    entry("service-resolver", name, ConnectTimeout="3s")
                    for name in names[5::10]
                ),
                *map(self.intentions, names),
                *map(outside, [*external, "job"]),
                *routes,
                *(instance.token_request() for instance in self.instances),
            ]
        )

    def register(self) -> None:
        """Register the instances."""
        for instance in self.instances:
            instance.register()

    def connect(self) -> None:
        """Open an xDS stream for each instance."""
        for one in self.instances:
            address = one.agent.address
            proxy = LightDataplane(one.id, one.token, address, one.node, version=35)
            self.proxies[one] = proxy
            addresses = [at.address for at in self.servers] if one.node else [address]
            running = proxy.run(addresses, GRPC_PORT, None)
            self._tasks.append(asyncio.create_task(running))

    async def disconnect(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def is_configured(self) -> bool:
        """Return whether each proxy has its listeners and all of its upstreams."""
        for one, proxy in self.proxies.items():
            if not (proxy.is_connected and proxy.envoy.has_all_subscribed):
                return False
            calls = len(self.calls.get(one.name, ()))
            if calls and self.set_up.allows_all:
                calls = len(self.names) - 1
            have = proxy.envoy.resources
            if len(have["endpoints"]) < calls or len(have["listeners"]) <= bool(calls):
                return False
        return True

    def pushes(self) -> int:
        """Return the number of xDS responses on the open streams."""
        envoys = (proxy.envoy for proxy in self.proxies.values())
        return sum(len(envoy.responses) for envoy in envoys if envoy)
