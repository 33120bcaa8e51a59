"""Sample data for the web UI demo: an online shop in four zones, with some failures.

The nodes are registered directly in the catalog and have no agents. The random seed is
fixed, so screenshots from two runs differ only in their timestamps.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from random import Random
from typing import Any
from urllib.request import Request, urlopen

ZONES = {
    "ams-a": (0.0, 0.0),
    "ams-b": (0.3, 0.1),
    "fra-a": (2.6, 1.9),
    "lon-a": (3.4, -0.9),
}
"""The network coordinates of each zone, in milliseconds."""
NODES = {"app": 8, "db": 4, "queue": 3, "batch": 3, "edge": 2}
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
"""The upstreams of each service that has a sidecar proxy."""
OTHERS = {
    "batch": ["invoices", "reports"],
    "db": ["elasticsearch", "postgres", "redis", "vault"],
    "queue": ["kafka", "rabbitmq"],
    "edge": ["haproxy"],
    "app": ["pricing", "fraud-check", "images", "templates", "sessions"],
}
COUNTS = {"legacy-soap": 1, "payments": 3, "catalogue": 4, "search": 3, "web": 5}
"""Instance counts. Services that are not listed have 2 to 4 instances."""
TAGS = {"postgres": ["primary"], "web": ["http", "public"], "payments": ["http", "pci"]}
SERVICE_FAILURES = {
    "payments-2": (
        "critical",
        "dial tcp 10.21.4.11:8083: connect: connection refused",
    ),
    "legacy-soap-1": (
        "critical",
        "dial tcp 10.20.4.10:8099: connect: connection refused",
    ),
    "catalogue-3": (
        "warning",
        "HTTP GET http://10.22.4.12:8085/health: 429 Too Many Requests",
    ),
    "search-2": (
        "warning",
        "HTTP GET http://10.23.4.12:8086/health: 429 Too Many Requests",
    ),
}
NODE_FAILURES = {
    "queue-ams-b-02": ("critical", "/ 100% used, 0 B free"),
    "db-fra-a-03": ("warning", "/ 91% used, 8.6 GiB free"),
}
INTENTIONS = {
    ("checkout", "payments"): "allow",
    ("subscriptions", "payments"): "allow",
    ("*", "payments"): "deny",
}
ENTRIES = [
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    {
        "Kind": "service-resolver",
        "Name": "payments",
        "DefaultSubset": "v2",
        "Subsets": {
            "v2": {"Filter": "Service.Meta.version matches `2[.][1-5].*`"},
            "v3": {"Filter": "Service.Meta.version matches `2[.]6.*`"},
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
"""Config entries that route requests to the payments service."""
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
    "locks/postgres/primary": "",
    "release/web": "2026.12.3\n",
    "release/checkout": "2026.12.1\n",
}


def registrations() -> Iterator[dict[str, Any]]:
    """Yield a healthy catalog registration for every node and service instance."""
    nodes = list(_nodes())
    for place, (node, zone, address) in enumerate(nodes):
        yield {
            "Node": node,
            "Address": address,
            "NodeMeta": {"zone": zone},
            "Check": {
                "CheckID": "disk",
                "Name": "Disk space",
                "Status": "passing",
                "Output": f"/ {31 + place * 7 % 40}% used",
            },
        }
    port = 8080
    wanted = [(name, "app") for name in CALLS]
    wanted += [(name, kind) for kind, names in OTHERS.items() for name in names]
    for place, (name, kind) in enumerate(sorted(wanted)):
        port += 1
        hosts = [node for node in nodes if node[0].startswith(f"{kind}-")]
        for number in range(1, 1 + COUNTS.get(name, 2 + place % 3)):
            node, _, address = hosts[(place + number * 3) % len(hosts)]
            yield from _instance(name, number, node, address, port)


def _nodes() -> Iterator[tuple[str, str, str]]:
    zones = list(ZONES)
    for kind, count in NODES.items():
        for number in range(count):
            zone = zones[number % len(zones)]
            address = f"10.{20 + number % len(zones)}.{len(kind)}.{10 + number}"
            yield f"{kind}-{zone}-{number + 1:02}", zone, address


def _instance(
    name: str, number: int, node: str, address: str, port: int
) -> Iterator[dict[str, Any]]:
    one = f"{name}-{number}"
    own = {"Node": node, "Address": address, "SkipNodeUpdate": True}
    yield own | {
        "Service": {
            "ID": one,
            "Service": name,
            "Port": port,
            "Tags": TAGS.get(name, ["http"]),
            "Meta": {"version": f"2.{number + 3}.{port % 17}"},
        },
        "Check": {
            "CheckID": f"service:{one}",
            "Name": "GET /health",
            "ServiceID": one,
            "Status": "passing",
            "Output": f"HTTP GET http://{address}:{port}/health: 200 OK Output: ok",
            "Type": "http",
            "Interval": "10s",
        },
    }
    if name not in CALLS:
        return
    upstreams = [
        {"DestinationName": called, "LocalBindPort": 9000 + place}
        for place, called in enumerate(CALLS[name])
    ]
    proxy = f"{one}-sidecar-proxy"
    yield own | {
        "Service": {
            "Kind": "connect-proxy",
            "ID": proxy,
            "Service": f"{name}-sidecar-proxy",
            "Port": 21000 + port % 1000,
            "Proxy": {
                "DestinationServiceName": name,
                "DestinationServiceID": one,
                "Upstreams": upstreams,
            },
        },
        "Check": {
            "CheckID": f"service:{proxy}",
            "Name": "Connect Sidecar Listening",
            "ServiceID": proxy,
            "Status": "passing",
            "Output": "TCP connect: Success",
            "Type": "tcp",
            "Interval": "10s",
        },
    }


def failures(known: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield the registrations that set some checks to warning or critical."""
    for one in known:
        check, service = one["Check"], one.get("Service", {}).get("ID", "")
        found = SERVICE_FAILURES.get(service) or (
            not service and NODE_FAILURES.get(one["Node"])
        )
        if found:
            status, output = found
            own = {"Node": one["Node"], "Address": one["Address"]}
            check = check | {"Status": status, "Output": output}
            yield own | {"SkipNodeUpdate": True, "Check": check}


def coordinates() -> Iterator[dict[str, Any]]:
    """Yield the body of a ``PUT /v1/coordinate/update`` for every node."""
    random = Random(3)
    for node, zone, _ in _nodes():
        x, y = (place + random.gauss(0, 0.12) for place in ZONES[zone])
        vector = [x / 1000, y / 1000] + [random.gauss(0, 2e-5) for _ in range(6)]
        coordinate = {"Vec": vector, "Error": 0.1, "Adjustment": 0, "Height": 1e-4}
        yield {"Node": node, "Coord": coordinate}


def fill(address: str, datacenter: str = "dc1") -> None:
    """Write all sample data to the agent at ``http://HOST:PORT``."""
    known = list(registrations())
    for one in (*known, *failures(known)):
        _put(address, "catalog/register", one | {"Datacenter": datacenter})
    for one in coordinates():
        _put(address, "coordinate/update", one)
    for key, value in KEYS.items():
        _put(address, f"kv/{key}", value.encode())
    for entry in ENTRIES:
        _put(address, "config", entry)
    for (source, destination), action in INTENTIONS.items():
        path = f"connect/intentions/exact?source={source}&destination={destination}"
        _put(address, path, {"Action": action})
    holder = {"Node": "db-ams-b-02", "Name": "postgres primary", "NodeChecks": ["disk"]}
    session = _put(address, "session/create", holder)["ID"]
    _put(address, f"kv/locks/postgres/primary?acquire={session}", b"db-ams-b-02\n")
    holder = {"Node": "app-ams-a-01", "Name": "deployment", "NodeChecks": ["disk"]}
    session = _put(address, "session/create", holder)["ID"]
    lock = f"kv/config/prod/checkout/deploy.lock?acquire={session}"
    _put(address, lock, b"ci-4711: v43\n")


def toggle_check(address: str, step: int) -> None:
    """Make the flapping instance fail on even steps and pass on odd steps."""
    known = [
        one for one in registrations() if one.get("Service", {}).get("ID") == FLAPS
    ]
    check = dict(known[0]["Check"])
    if step % 2 == 0:
        check |= {"Status": "critical", "Output": "read: connection reset by peer"}
    own = {name: known[0][name] for name in ("Node", "Address")}
    _put(address, "catalog/register", own | {"SkipNodeUpdate": True, "Check": check})


def _put(address: str, path: str, value: Any) -> Any:
    body = value if isinstance(value, bytes) else json.dumps(value).encode()
    with urlopen(Request(f"{address}/v1/{path}", body, method="PUT")) as response:
        return json.loads(response.read() or b"null")
