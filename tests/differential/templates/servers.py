"""The responses of Consul, Vault and Nomad that both programs render.

The names ``full``, ``less`` and ``none`` have complete, reduced and no data. Consul's
data is the fixture of the recorded cases, which the tests also replay on a real agent.
"""

import base64
import json
from pathlib import Path

import msgspec

from pyconsul_client.queries import decode
from pyconsul_template.data.nomad_lookups import NomadQuery
from pyconsul_template.data.source import StoredResult
from pyconsul_template.data.vault_lookups import VaultQuery
from pyconsul_toolkit.vault.records import Secret

RECORDED = json.loads(
    (Path(__file__).parents[2] / "data" / "ctmpl" / "missing-data.json").read_text()
)
_FIXTURE = RECORDED["fixture"]
_INDEXES = {"CreateIndex": 5, "ModifyIndex": 6}
_START, _END = "2030-01-02T03:04:05Z", "2040-01-02T03:04:05Z"


def _entry(record):
    service = {"Tags": [], "Weights": {"Passing": 1, "Warning": 1}} | record["Service"]
    node = {
        "Node": record["Node"],
        "Address": record["Address"],
        "Datacenter": "dc1",
        "TaggedAddresses": record.get("TaggedAddresses"),
        "Meta": record.get("NodeMeta"),
    }
    check = {
        "Node": record["Node"],
        "ServiceName": service["Service"],
        "ServiceTags": service["Tags"],
        "Definition": {},
        **_INDEXES,
    }
    if service["ID"] == "full-2":
        check["Definition"] = {
            "HTTP": "http://127.0.0.1/",
            "Header": {"X": ["a"]},
            "Interval": "10s",
            "Timeout": "1m30s",
        }
    checks = [check | record["Check"]] if "Check" in record else []
    return {"Node": node, "Service": service, "Checks": checks}


_ENTRIES = [_entry(record) for record in _FIXTURE["catalog_register"]]
_NODES = {entry["Node"]["Node"]: entry["Node"] for entry in _ENTRIES}
_NODES["n1"] = {
    "Node": "n1",
    "Address": "127.0.0.1",
    "Datacenter": "dc1",
    "TaggedAddresses": {"lan": "127.0.0.1", "wan": "127.0.0.1"},
    "Meta": {"consul-network-segment": ""},
}


def _variable(path, **fields):
    times = {"CreateTime": 1893553445600000000, "ModifyTime": 1893553446000000000}
    return {"Namespace": "default", "Path": path, **_INDEXES, **times, **fields}


def _nomad_instance(name, port, tags):
    names = {"ID": f"{name}-{port}", "ServiceName": name, "NodeID": "n", "JobID": "j"}
    return names | {
        "AllocID": "a",
        "Datacenter": "dc1",
        "Address": "10.3.0.1",
        "Port": port,
        "Tags": tags,
    }


def _leaf(service):
    return {
        "SerialNumber": "02",
        "CertPEM": "leaf certificate",
        "PrivateKeyPEM": "leaf key",
        "Service": service,
        "ServiceURI": f"spiffe://example/svc/{service}",
        "ValidAfter": _START,
        "ValidBefore": _END,
        **_INDEXES,
    }


_ROOT = {
    "ID": "91:82",
    "Name": "Consul CA Primary Cert",
    "NotBefore": _START,
    "NotAfter": _END,
    "RootCert": "root certificate",
    "IntermediateCerts": None,
    "Active": True,
    **_INDEXES,
}
_PEERING = {
    "ID": "1",
    "Name": "east",
    "State": "ACTIVE",
    "Meta": {"zone": "a"},
    "PeerID": "2",
    "PeerServerName": "server.east",
    "PeerServerAddresses": ["10.4.0.1:8503"],
    "StreamStatus": {"ImportedServices": ["web"], "LastHeartbeat": _START},
    "Remote": {"Partition": "default", "Datacenter": "dc2"},
}
_FIXED = {
    "status/leader": "127.0.0.1:8300",
    "agent/self": {"Config": {"NodeName": "n1"}},
    "catalog/datacenters": ["dc1"],
    "catalog/nodes": list(_NODES.values()),
    "catalog/services": {
        "consul": [],
        "full": ["primary", "a", "standby"],
        "less": ["standby", "primary", "a"],
    },
    "agent/connect/ca/roots": {"Roots": [_ROOT]},
    **{f"agent/connect/ca/leaf/{n}": _leaf(n) for n in ("full", "less", "none")},
    "peerings": [_PEERING, {"ID": "3", "Name": "west", "State": "PENDING"}],
    "partitions": [{"Name": "default"}],
    "exported-services": [
        {"Service": "full", "Consumers": {"Peers": ["east"]}},
        {"Service": "less", "Consumers": {}},
    ],
    "imported-services": [{"Service": "web", "SourcePeer": "east"}],
    # Vault
    "secret/full": {
        "data": {"zone": "west", "port": 8443, "hosts": ["h1"], "db": {"zone": "east"}},
        "warnings": ["old"],
    },
    "secret/less": {"data": {"port": 8443, "hosts": [], "db": {}}},
    "secret/none": {"data": {}},
    "list/full": {"data": {"keys": ["a", "b/"]}},
    "list/less": {"data": {"keys": ["a"]}},
    # Nomad, which omits the items of a lock
    "var/full": _variable("full", Items={"zone": "west", "port": "8443"}),
    "var/less": _variable("less", Items={"port": "8443"}),
    "var/none": _variable("none"),
    "services": [
        {
            "Namespace": "default",
            "Services": [
                {"ServiceName": "full", "Tags": ["primary"]},
                {"ServiceName": "less", "Tags": None},
            ],
        }
    ],
    "service/full": [_nomad_instance("full", 80, ["primary", "a"])],
    "service/less": [_nomad_instance("less", 81, None)],
    "service/none": [],
}


def _pair(key):
    value = base64.b64encode(_FIXTURE["kv"][key].encode()).decode()
    return {"Key": key, "Value": value or None, **_INDEXES}


def _instances(name, params):
    return [
        entry
        for entry in _ENTRIES
        if entry["Service"]["Service"] == name
        and ("tag" not in params or params["tag"] in entry["Service"]["Tags"])
        and not any(
            "passing" in params and check["Status"] != "passing"
            for check in entry["Checks"]
        )
    ]


def response(path, params):
    """Return the JSON for a path after ``/v1/``, or ``None`` for status 404."""
    match path.strip("/").split("/"):
        case ["kv", *_]:
            key, keys = path.removeprefix("kv/"), sorted(_FIXTURE["kv"])
            if "recurse" in params:
                return [_pair(k) for k in keys if k.startswith(key)] or None
            return [_pair(key)] if key in keys else None
        case ["health", "service" | "connect", name]:
            return _instances(name, params)
        case ["health", "checks", name]:
            return [c for entry in _instances(name, {}) for c in entry["Checks"]]
        case ["catalog", "node", name] if name in _NODES:
            own = (e["Service"] for e in _ENTRIES if e["Node"]["Node"] == name)
            return {"Node": _NODES[name], "Services": {s["ID"]: s for s in own}}
        case ["vars"]:
            prefix = params.get("prefix", "")
            return [_variable(n) for n in ("full", "less") if n.startswith(prefix)]
        case ["pki", "issue", _]:
            return {"data": {"certificate": "certificate", "private_key": "key"}}
        case _:
            return _FIXED.get(path.strip("/"))


class Reader:
    """Gives the responses to a template in this process."""

    def get(self, query):
        return StoredResult(self._data(query), ready=True, index=1)

    def _data(self, query):
        if isinstance(query, VaultQuery):
            found = response(query.request.path, {})
            if found is None:
                return Secret() if query.request.operation == "list" else None
            return msgspec.json.decode(json.dumps(found), type=Secret)
        if isinstance(query, NomadQuery):
            return response(query.endpoint.removeprefix("/v1/"), dict(query.params))
        found = response(query.path.removeprefix("/v1/"), dict(query.params))
        return decode(query, 404 if found is None else 200, json.dumps(found).encode())
