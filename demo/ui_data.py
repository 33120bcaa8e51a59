"""Sample data for the web UI demo: an online shop with some failures.

The nodes are registered directly in the catalog and have no agents. The random seed is
fixed, so screenshots from two runs differ only in their timestamps.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple
from urllib.request import Request, urlopen


class Node(NamedTuple):
    """A machine of the shop."""

    name: str
    zone: str
    address: str


@dataclass(frozen=True)
class Site:
    """The nodes and services of one datacenter."""

    region: str
    network: int
    """The second byte of the addresses in the first zone."""
    zones: dict[str, tuple[float, float]]
    """The network coordinates of each zone, in milliseconds."""
    nodes: dict[str, int]
    """The number of nodes of each role."""
    services: dict[str, int]
    """The number of instances of each service."""


class Instance(NamedTuple):
    """A service instance of the shop."""

    service: str
    number: int
    node: Node
    port: int

    @property
    def id(self) -> str:
        """The service ID."""
        return f"{self.service}-{self.number}"

    @property
    def address(self) -> str:
        """The address that the instance's health check connects to."""
        return f"{self.node.address}:{self.port}"


CALLS = {
    "web": ["checkout", "catalogue", "search", "accounts"],
    "checkout": ["payments", "pricing", "accounts", "rabbitmq"],
    "subscriptions": ["payments", "accounts", "rabbitmq"],
    "payments": ["accounts", "pricing", "fraud-check", "postgres"],
    "catalogue": ["postgres", "redis", "images"],
    "search": ["elasticsearch", "catalogue"],
    "accounts": ["postgres", "redis"],
    "exports": ["postgres", "kafka"],
    "mailer": ["rabbitmq", "templates"],
    "legacy-soap": ["payments"],
}
"""The upstreams of each service. Intentions allow them, except for ``DENIED``."""
DENIED = ("legacy-soap", "payments")
BACKENDS = {
    "elasticsearch": ("db", 9200, "8.15.3"),
    "postgres": ("db", 5432, "16.4"),
    "redis": ("db", 6379, "7.4.1"),
    "kafka": ("queue", 9092, "3.8.1"),
    "rabbitmq": ("queue", 5672, "4.0.3"),
}
"""The node role, port and version of each TCP service. The others use HTTP."""
ROLES = {"web": "edge", "exports": "batch", "mailer": "batch", "templates": "batch"}
TEAMS = {"payments": "billing", "subscriptions": "billing", "fraud-check": "billing"}
TAGS = {"web": ["http", "public"], "payments": ["http", "pci"]}
SERVICES = sorted({*CALLS, *(name for names in CALLS.values() for name in names)})

AMSTERDAM = Site(
    region="ams",
    network=20,
    zones={"ams-a": (0.0, 0.0), "ams-b": (1.8, 1.4), "ams-c": (3.0, -0.8)},
    nodes={"app": 9, "db": 3, "queue": 3, "batch": 3, "edge": 3},
    services=dict.fromkeys(SERVICES, 3) | {"legacy-soap": 1, "catalogue": 4, "web": 6},
)
LONDON = Site(
    region="lon",
    network=30,
    zones={"lon-a": (0.0, 0.0), "lon-b": (0.8, 0.3)},
    nodes={"app": 4, "db": 2},
    services={"payments": 3} | dict.fromkeys([*CALLS["payments"], "redis"], 2),
)
"""The failover site of the payments service, with the services that it depends on."""

_REFUSED = ("critical", "dial tcp {}: connect: connection refused")
_THROTTLED = ("warning", "HTTP GET http://{}/health: 429 Too Many Requests")
SERVICE_FAILURES = {
    "payments-2": _REFUSED,
    "legacy-soap-1": _REFUSED,
    "catalogue-3": _THROTTLED,
    "search-2": _THROTTLED,
}
NODE_FAILURES = {
    "queue-ams-b-02": ("critical", "/ 100% used, 0 B free"),
    "db-ams-c-03": ("warning", "/ 91% used, 8.6 GiB free"),
}
ENTRIES = [
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    *({"Kind": "service-defaults", "Name": one, "Protocol": "tcp"} for one in BACKENDS),
    {
        "Kind": "service-resolver",
        "Name": "payments",
        "DefaultSubset": "v2",
        "Subsets": {
            "v2": {"Filter": "Service.Meta.version matches `^2[.]`"},
            "v3": {"Filter": "Service.Meta.version matches `^3[.]`"},
        },
        "Failover": {"v2": {"Datacenters": ["london"]}},
    },
    {
        "Kind": "service-splitter",
        "Name": "payments",
        "Splits": [
            {"Weight": 95, "ServiceSubset": "v2"},
            {"Weight": 5, "ServiceSubset": "v3"},
        ],
    },
    {
        "Kind": "service-router",
        "Name": "payments",
        "Routes": [
            {
                "Match": {"HTTP": {"PathPrefix": "/v3/", "Methods": ["POST"]}},
                "Destination": {"ServiceSubset": "v3", "RequestTimeout": "15s"},
            },
            {
                "Match": {"HTTP": {"PathPrefix": "/score/"}},
                "Destination": {"Service": "fraud-check", "PrefixRewrite": "/"},
            },
        ],
    },
]
"""Config entries that set the protocols and route requests to payments."""
FLAPS = "images-2"
"""The instance that fails every few seconds."""
KEYS = {
    "config/prod/checkout/limits/rps": "200\n",
    "config/prod/checkout/limits/burst": "40\n",
    "config/prod/checkout/currency": "EUR\n",
    "config/prod/checkout/features.json": '{\n  "gift-cards": true\n}\n',
    "config/prod/checkout/routing.json": '{\n  "canary": {\n    "weight": 5\n  }\n}\n',
    "config/prod/payments/provider": "adyen\n",
    "config/prod/payments/api-token": "not-a-real-token\n",
    "config/prod/payments/retry.yaml": "attempts: 3\nwait: 250ms\n",
    "config/staging/checkout/limits/rps": "20\n",
}


@dataclass(frozen=True)
class Api:
    """The HTTP API of an agent at ``http://HOST:PORT``."""

    url: str
    token: str = ""

    def put(self, path: str, value: Any) -> Any:
        """Send bytes or JSON to a path below ``/v1/`` and return the decoded result."""
        body = value if isinstance(value, bytes) else json.dumps(value).encode()
        headers = {"X-Consul-Token": self.token}
        request = Request(f"{self.url}/v1/{path}", body, headers, method="PUT")
        with urlopen(request) as response:
            return json.loads(response.read() or b"null")


def fill(api: Api) -> None:
    """Write the main datacenter's catalog, keys, config entries and locks."""
    fill_catalog(api, AMSTERDAM)
    for entry in ENTRIES:
        api.put("config", entry)
    for entry in _intentions():
        api.put("config", entry)
    for key, value in KEYS.items():
        api.put(f"kv/{key}", value.encode())
    instances = instances_of(AMSTERDAM)
    primary = instances["postgres-1"].node.name
    _lock(api, "locks/postgres/primary", primary, "postgres primary", primary)
    deployer = instances["checkout-1"].node.name
    _lock(api, "config/prod/checkout/deploy.lock", deployer, "deployment", "ci-4711")
    for node in _nodes(AMSTERDAM):
        if node.name in NODE_FAILURES:
            _register(api, node, Check=_disk_check(*NODE_FAILURES[node.name]))
    for name, failure in SERVICE_FAILURES.items():
        _register(api, instances[name].node, Check=_check(instances[name], failure))


def fill_catalog(api: Api, site: Site) -> None:
    """Register a site's nodes and service instances, all of them healthy."""
    random = Random(3)
    for node in _nodes(site):
        _register(
            api,
            node,
            SkipNodeUpdate=False,
            NodeMeta={"zone": node.zone},
            Locality={"Region": site.region, "Zone": node.zone},
            Check=_disk_check("passing", f"/ {random.randint(30, 70)}% used"),
        )
        x, y = (place + random.gauss(0, 0.16) for place in site.zones[node.zone])
        vector = [x / 1000, y / 1000] + [random.gauss(0, 2e-5) for _ in range(6)]
        coordinate = {"Vec": vector, "Error": 0.1, "Adjustment": 0, "Height": 1e-4}
        api.put("coordinate/update", {"Node": node.name, "Coord": coordinate})
    for one in instances_of(site).values():
        service = _service(one, site)
        _register(api, one.node, Service=service, Check=_check(one))
        _register(api, one.node, **_sidecar(one))
        if one.number == 1 and one.service in ("checkout", "payments", "web"):
            version = service["Meta"]["version"]
            api.put(f"kv/release/{one.service}", f"{version}\n".encode())


def toggle_check(api: Api, step: int) -> None:
    """Make the flapping instance fail on even steps and pass on odd steps."""
    one = instances_of(AMSTERDAM)[FLAPS]
    _register(api, one.node, Check=_check(one, None if step % 2 else _REFUSED))


def _register(api: Api, node: Node, **fields: Any) -> None:
    own = {"Node": node.name, "Address": node.address, "SkipNodeUpdate": True}
    api.put("catalog/register", own | fields)


def _lock(api: Api, key: str, node: str, name: str, value: str) -> None:
    holder = {"Node": node, "Name": name, "NodeChecks": ["disk"]}
    session = api.put("session/create", holder)["ID"]
    api.put(f"kv/{key}?acquire={session}", f"{value}\n".encode())


def _nodes(site: Site) -> Iterator[Node]:
    zones = list(site.zones)
    for subnet, (role, count) in enumerate(site.nodes.items(), 1):
        for number in range(count):
            zone = number % len(zones)
            address = f"10.{site.network + zone}.{subnet}.{11 + number}"
            yield Node(f"{role}-{zones[zone]}-{number + 1:02}", zones[zone], address)


def instances_of(site: Site) -> dict[str, Instance]:
    """Spread each service over the nodes of its role, and return instances by ID."""
    found: list[Instance] = []
    for name, count in site.services.items():
        place = SERVICES.index(name)
        role, port = ROLES.get(name, "app"), 8080 + 10 * place
        if name in BACKENDS:
            role, port, _ = BACKENDS[name]
        hosts = [node for node in _nodes(site) if node.name.startswith(f"{role}-")]
        for number in range(count):
            node = hosts[(place + number) % len(hosts)]
            found.append(Instance(name, number + 1, node, port + number // len(hosts)))
    return {one.id: one for one in found}


def _service(one: Instance, site: Site) -> dict[str, Any]:
    name = one.service
    version, tags = f"2.{SERVICES.index(name)}.1", TAGS.get(name, ["http"])
    team = TEAMS.get(name, "shop")
    if name in BACKENDS:
        version, tags, team = BACKENDS[name][2], ["tcp"], "platform"
    if name == "postgres":
        is_primary = one.number == 1 and site is AMSTERDAM
        tags = ["primary" if is_primary else "replica"]
    service: dict[str, Any] = {"ID": one.id, "Service": name, "Port": one.port}
    if name == "payments":
        version = "3.0.0" if one.number == 3 else version
        wan = f"203.0.113.{site.network + one.number}"
        service["TaggedAddresses"] = {"wan": {"Address": wan, "Port": 8443}}
        service["Ports"] = [
            {"Name": "http", "Port": service.pop("Port"), "Default": True},
            {"Name": "metrics", "Port": 9102},
        ]
    return service | {"Tags": tags, "Meta": {"version": version, "team": team}}


def _sidecar(one: Instance) -> dict[str, Any]:
    proxy = f"{one.id}-sidecar-proxy"
    port = 21000 + 10 * SERVICES.index(one.service) + one.number
    upstreams = [
        {"DestinationName": called, "LocalBindPort": port + 1000 * place}
        for place, called in enumerate(CALLS.get(one.service, ()), 1)
    ]
    return {
        "Service": {
            "Kind": "connect-proxy",
            "ID": proxy,
            "Service": f"{one.service}-sidecar-proxy",
            "Port": port,
            "Proxy": {
                "DestinationServiceName": one.service,
                "DestinationServiceID": one.id,
                "LocalServicePort": one.port,
                "Upstreams": upstreams,
            },
        },
        "Check": _tcp_check(proxy, f"{one.node.address}:{port}")
        | {"Name": "Connect Sidecar Listening"},
    }


def _tcp_check(service_id: str, address: str) -> dict[str, str]:
    return {
        "CheckID": f"service:{service_id}",
        "Name": "TCP connect",
        "ServiceID": service_id,
        "Status": "passing",
        "Output": f"TCP connect {address}: Success",
        "Type": "tcp",
        "Interval": "5s",
    }


def _check(one: Instance, failure: tuple[str, str] | None = None) -> dict[str, str]:
    check = _tcp_check(one.id, one.address)
    if one.service not in BACKENDS:
        output = f"HTTP GET http://{one.address}/health: 200 OK Output: ok"
        check |= {"Name": "GET /health", "Type": "http", "Output": output}
    if failure:
        check |= {"Status": failure[0], "Output": failure[1].format(one.address)}
    return check


def _disk_check(status: str, output: str) -> dict[str, str]:
    check = {"CheckID": "disk", "Name": "Disk space", "Type": "script"}
    return check | {"Interval": "1m0s", "Status": status, "Output": output}


def _intentions() -> Iterator[dict[str, Any]]:
    for name in SERVICES:
        callers = [one for one, called in CALLS.items() if name in called]
        if name == "fraud-check":
            # The router of payments sends some of its requests here.
            callers += ["checkout", "subscriptions"]
        sources = [
            {"Name": one, "Action": "deny" if (one, name) == DENIED else "allow"}
            for one in callers
        ]
        if sources:
            yield {"Kind": "service-intentions", "Name": name, "Sources": sources}
