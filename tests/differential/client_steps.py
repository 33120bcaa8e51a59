"""Seeded steps in the life of a client agent, for ``clients.py``.

A step is ``[path, body]`` for a PUT below ``/v1/agent/``, or ``[SWAP, how]``, where
``how`` ends the running program.
"""

from __future__ import annotations

from random import Random

SWAP = "swap"
PROBE = {"Method": "POST", "Header": {"X-Probe": ["1"]}, "Body": "ping"}
"""The only request for which the application reports that it is healthy."""
TTL_OUTPUT = "said"
RECOVERY_TOKENS = ("recovery-one", "recovery-two")
FILE_SERVICE = {"name": "filed", "port": 81, "check": {"ttl": "1h"}}
FILE_CHECK = "service:filed"
_SERVICES = ("web", "db", "Mixed-1")


def generate(seed, port):
    """Return the steps of a seed. The application listens on ``port``."""
    return _Steps(seed, port).build()


class _Steps:
    def __init__(self, seed, port):
        self.random, self.port = Random(seed), port
        self.ttl_checks = [FILE_CHECK]
        self.drained = set()

    def pick(self, *choices):
        return self.random.choice(choices)

    def some(self, **fields):
        return {name: item for name, item in fields.items() if self.pick(0, 0, 1)}

    def build(self):
        steps = [self.service(name) for name in _SERVICES]
        kinds = (self.service, self.check, self.drain, self.result, self.other)
        for _ in range(3):
            steps += [self.pick(*kinds)() for _ in range(8)]
            steps.append([SWAP, self.pick("leave", "kill")])
        return steps

    def definition(self, check_id):
        address = f"127.0.0.1:{self.port}"
        kind = self.pick(
            {"TTL": "1h"},
            {"TTL": "90m", "Status": "passing"},
            {"AliasService": "filed"},
            {"HTTP": f"http://{address}/", **PROBE},
            {"HTTP": f"http://{address}/moved", "DisableRedirects": True},
            {"TCP": address} | self.some(TCPUseTLS=True),
            {"Args": ["sh", "-c", f"exit {self.pick(0, 1, 2)}"]},
        )
        if "TTL" in kind:
            self.ttl_checks.append(check_id)
        elif "AliasService" not in kind:
            kind |= {"Interval": "1s"} | self.some(Timeout="7s")
        more = self.some(Notes="née <b>", DeregisterCriticalServiceAfter="3h")
        return {"Name": f"is {check_id} up"} | kind | more

    def service(self, name=""):
        name = name or self.pick(*_SERVICES)
        ids = [f"{name}:{at}" for at in range(self.pick(0, 1, 2))]
        body = {"ID": name, "Name": name.lower(), "Port": self.port} | self.some(
            Tags=["a", "b=c"],
            Meta={"version": "1"},
            Address="127.0.0.1",
            TaggedAddresses={"wan": {"Address": "127.0.0.9", "Port": 80}},
            Weights={"Passing": 5, "Warning": 0},
            EnableTagOverride=True,
            Locality={"Region": "r", "Zone": "z"},
        )
        body["Checks"] = [{"CheckID": one} | self.definition(one) for one in ids]
        body |= self.pick(
            {},
            {"Connect": {"Native": True}},
            {"Kind": "terminating-gateway"},
            *[{"Connect": {"SidecarService": self.sidecar(name)}}] * 3,
        )
        query = self.pick("", "?replace-existing-checks")
        # With that parameter, only Consul ends the service's maintenance mode.
        return ["service/register" + ("" if name in self.drained else query), body]

    def sidecar(self, name):
        upstream = {"DestinationName": "filed", "LocalBindPort": 9000}
        upstream |= self.some(Config={"limits": {"max_connections": 3}})
        path = {"Path": "/m", "LocalPathPort": 80, "ListenerPort": 22000}
        proxy = self.some(
            Upstreams=[upstream],
            Config={"local_request_timeout_ms": 0},
            Expose={"Paths": [path]},
            MeshGateway={"Mode": "local"},
            Mode="transparent",
        )
        check = {"CheckID": f"{name}:proxy"} | self.definition(f"{name}:proxy")
        return {"Port": self.port, "Proxy": proxy} | self.some(Check=check, Tags=["p"])

    def check(self):
        check_id = self.pick("disk", "a/b c")
        owner = self.some(ServiceID=self.pick(*_SERVICES, "filed"))
        return ["check/register", {"ID": check_id} | self.definition(check_id) | owner]

    def drain(self):
        service = self.pick(*_SERVICES, "filed", "web-sidecar-proxy")
        self.drained.add(service.removesuffix("-sidecar-proxy"))
        path = self.pick("maintenance", f"service/maintenance/{service}")
        return [f"{path}?enable={self.pick('true', 'true&reason=disk', 'false')}", None]

    def result(self):
        body = {
            "Status": self.pick("passing", "warning", "critical"),
            "Output": TTL_OUTPUT,
        }
        return [f"check/update/{self.pick(*self.ttl_checks)}", body]

    def other(self):
        return self.pick(
            ["reload", None],
            ["reload", None],
            [f"service/deregister/{self.pick(*_SERVICES)}", None],
            [f"check/deregister/{self.pick('disk', 'web:0')}", None],
            ["token/agent_recovery", {"Token": self.pick(*RECOVERY_TOKENS)}],
        )
