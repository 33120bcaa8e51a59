"""Generate writes that use the fields of Consul 1.21 and 1.22."""

from random import Random

from differential.entries import config_entry
from differential.values import NODES
from differential.writes import Writes

_WEIGHTS = {"register": 5, "deregister": 1, "session": 5, "transaction": 3, "entry": 1}
_SESSION_NAMES = ("a", "a", "a", "A", "")


def newer_sequence(seed, length=60):
    """Return the operations of a seed."""
    writes = _NewerWrites(Random(seed))
    areas = writes.random.choices([*_WEIGHTS], [*_WEIGHTS.values()], k=length)
    return [getattr(writes, area)() for area in areas]


class _NewerWrites(Writes):
    def _node(self):
        # Sessions and checks meet more often on one node.
        node = super()._node()
        return node | {"Node": NODES[0], "ID": ""} if self._sometimes(0.7) else node

    def _service(self):
        if self._sometimes(0.2):
            return super()._service()
        names = self.random.sample(("http", "admin"), self.choose((1, 2, 2)))
        default = self.choose(names)
        ports = [
            {
                "Name": name,
                "Port": self.choose((80, 80, 80, 90)) + len(name),
                "Default": name == default,
            }
            for name in names
        ]
        both = {"Ports": ports, "Port": 80}
        native = {"Ports": ports, "Connect": {"Native": True}}
        fields = self.choose((*[{"Ports": ports}] * 7, {"Port": 80}, both, native))
        return {"Service": self.choose(("web", "api")), **fields}

    def _check(self, node):
        check = super()._check(node)
        if self._sometimes(0.6):  # A plain check is often written again unchanged.
            check = {key: check[key] for key in ("Node", "CheckID", "Name")}
        return check | {
            "Type": self.choose(("session", "session", "session", "", "http")),
            "Definition": {"SessionName": self.choose(_SESSION_NAMES)},
        }

    def session(self):
        operation = super().session()
        if operation["body"]:
            operation["body"]["Name"] = self.choose(_SESSION_NAMES)
        return operation

    def entry(self):
        kind = self.choose(("service-defaults", "jwt-provider", "api-gateway"))
        body = config_entry(self.values, kind, changes=0, invalid=0)
        if kind == "jwt-provider":
            remote = {"URI": "https://127.0.0.1:1/", "UseSNI": self._sometimes(0.7)}
            body["JSONWebKeySet"] = {"Remote": remote}
        else:
            for holder in body.get("Listeners", [body]):
                holder["MaxRequestHeadersKB"] = self.choose((0, 64, 96))
        return {"method": "PUT", "path": "config", "body": body}
