"""Record what a release does with random Raft commands, for ``tests/data/histories``.

``tests/unit/state/test_state_histories.py`` replays the recordings. To record, install
the release in its own virtual environment and run::

    python tests/unit/endpoints/log_histories.py OLD_PYTHON RULES OUT.xz [COUNT]

This checkout generates the commands, and the release applies them. They use few names
in several spellings and skip the leader's validation, so that many of them conflict.
"""

from __future__ import annotations

import lzma
import subprocess
import sys
from pathlib import Path
from random import Random

import msgpack

from pyconsul.state import commands
from pyconsul.state.tables.config_entries import encode_config_entry, entry_from_wire
from pyconsul.types import messages, records
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    PreparedQueryRequest,
    QueryTemplate,
    ServiceQuery,
)

STEPS = 40
# This runs in the recorded release, so it uses only what every release has.
APPLY = """
import sys, msgpack
from pyconsul.state.store import StateStore

def outcome(result):
    failed = isinstance(result, Exception) or getattr(result, "errors", None)
    return "!" if failed else "-" if result is False else "+"

results = []
for history in msgpack.unpackb(sys.stdin.buffer.read()):
    store = StateStore()
    outcomes = [outcome(store.apply(n + 1, one)) for n, one in enumerate(history)]
    results.append(["".join(outcomes), b"".join(store.snapshot().chunks())])
sys.stdout.buffer.write(msgpack.packb(results))
"""


def uuid(number):
    return f"00000000-0000-0000-0000-{number:012d}"


class Generator:
    """Generates the commands of one history."""

    def __init__(self, seed, rules):
        self.random = Random(seed)
        self.index = 0
        topics = [
            [self.register] * 6 + [self.deregister, self.session, self.kv, self.txn],
            [self.register, self.session, self.kv, self.kv, self.txn, self.query],
            [self.config_entry],
            [self.config_entry],
        ]
        if rules > 1:
            topics[-1] = [self.config_entry] * 3 + [self.intention]
            topics.append([self.intention, self.acl, self.acl, self.ca])
        self.topic = topics[seed % len(topics)]
        self.has_intentions = rules > 1
        self.mixed_case = self.random.random() < 0.5

    def history(self):
        found = []
        for self.index in range(1, STEPS + 1):
            found.append(self.pick(*self.topic)())
        return found

    def pick(self, *choices):
        return self.random.choice(choices)

    def rarely(self, value, usual):
        return value if self.random.random() < 0.15 else usual

    def spelled(self, *names):
        name = self.pick(*names)
        return self.pick(name, name.upper()) if self.mixed_case else name

    def earlier_index(self):
        return self.pick(0, max(self.index - self.random.randint(1, 4), 0))

    # -- catalog

    def node_name(self):
        name = self.pick("n1", "n1", "n2")
        return self.rarely(name.upper(), name)

    def node_id(self):
        return self.pick("", uuid(1), uuid(2))

    def service(self):
        kind = self.rarely(self.pick("mesh-gateway", "connect-proxy"), "")
        proxy = {"DestinationServiceName": "web"} if kind == "connect-proxy" else None
        meta = self.rarely(self.pick({"consul-wan-federation": "1"}, {"": ""}), None)
        if kind == "mesh-gateway":
            meta = {"consul-wan-federation": "1"}
        return records.NodeService(
            id=self.spelled("a", "b"),
            service=self.pick("web", "web", "Web", "db"),
            kind=kind,
            proxy=proxy,
            tags=self.pick(None, [], ["v1"]),
            meta=meta,
            modify_index=self.earlier_index(),
        )

    def check(self, node):
        return records.HealthCheck(
            node=self.rarely(node.upper(), node),
            check_id=self.pick("serfHealth", self.spelled("disk"), self.spelled("up")),
            status=self.rarely("critical", "passing"),
            service_id=self.pick("", "", self.spelled("a", "b")),
            modify_index=self.earlier_index(),
        )

    def register(self):
        node = self.node_name()
        request = messages.RegisterRequest(
            node=node,
            id=self.rarely(self.node_id(), uuid(int(node[1]))),
            address="10.0.0.1",
            node_meta=self.pick(None, {}),
            skip_node_update=self.pick(False, True),
            service=self.pick(None, self.service()),
            check=self.pick(None, self.check(node)),
        )
        return commands.encode_register(request)

    def deregister(self):
        part = self.pick(
            {"service_id": self.spelled("a", "b")},
            {"check_id": self.spelled("disk", "up")},
        )
        request = messages.DeregisterRequest(
            node=self.node_name(), **self.rarely({}, part)
        )
        return commands.encode_deregister(request)

    # -- sessions, KV, transactions and queries

    def session_id(self):
        return self.rarely("0" * 36, uuid(self.random.randint(1, self.index)))

    def session(self):
        if self.rarely(True, False):
            op, session = "destroy", records.Session(id=self.session_id())
        else:
            op = "create"
            session = records.Session(
                id=uuid(self.index),
                node=self.node_name(),
                behavior=self.pick("release", "delete"),
                node_checks=self.pick(None, [self.spelled("disk", "up")]),
            )
        return commands.encode_session(messages.SessionRequest(op=op, session=session))

    def kv_operation(self):
        verb = self.pick(
            *("set", "set", "cas", "lock", "lock", "unlock"),
            *("delete", "delete-cas", "delete-tree"),
        )
        # The surrogate is the first byte of "ä" on its own.
        key = self.pick("k/1", "k/2", "K/1", "k/ä", "k/\udcc3", self.rarely("k/", "k"))
        return verb, records.DirEntry(
            key=key,
            value=self.pick(b"", b"1"),
            session=self.session_id() if verb.endswith("lock") else "",
            modify_index=self.earlier_index(),
        )

    def kv(self):
        if self.random.random() < 0.05:
            request = messages.TombstoneRequest(reap_index=self.earlier_index())
            return commands.encode_tombstone(request)
        op, entry = self.kv_operation()
        return commands.encode_kvs(messages.KVSRequest(op=op, dir_ent=entry))

    def txn_operation(self):
        name = self.node_name()
        verb = self.pick("get", "set", "set", "cas", "delete", "delete-cas")
        node = records.Node(
            node=name, id=self.node_id(), modify_index=self.earlier_index()
        )
        kv_verb, entry = self.kv_operation()
        session = records.Session(id=self.session_id())
        service = messages.TxnServiceOp(verb=verb, node=name, service=self.service())
        return self.pick(
            messages.TxnOp(kv=messages.TxnKVOp(verb=kv_verb, dir_ent=entry)),
            messages.TxnOp(node=messages.TxnNodeOp(verb=verb, node=node)),
            messages.TxnOp(service=service),
            messages.TxnOp(
                check=messages.TxnCheckOp(verb=verb, check=self.check(name))
            ),
            messages.TxnOp(
                session=messages.TxnSessionOp(verb="delete", session=session)
            ),
        )

    def txn(self):
        ops = [self.txn_operation() for _ in range(self.pick(1, 1, 2))]
        return commands.encode_txn(messages.TxnRequest(ops=ops))

    def query(self):
        template = QueryTemplate(
            type="name_prefix_match", regexp=self.pick("", "^q(.*)$", "(", "a{1001}")
        )
        query = PreparedQuery(
            id=uuid(self.pick(1, 2, 3)),
            name=self.pick("", self.spelled("q"), uuid(1)),
            session=self.rarely(self.session_id(), ""),
            template=self.pick(QueryTemplate(), template),
            service=ServiceQuery(service=self.pick("web", "${match(1)}", "${nope}")),
        )
        request = PreparedQueryRequest(op=self.rarely("delete", "update"), query=query)
        return commands.encode_prepared_query(request)

    # -- config entries and intentions

    def mesh_name(self):
        return self.spelled("a", "b", "c")

    def target(self):
        return {
            "Service": self.rarely("", self.mesh_name()),
            "ServiceSubset": self.pick("", "", "", "v1"),
        }

    def source(self):
        permissions = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
        access = self.pick({"Action": "allow"}, {"Permissions": permissions})
        return {"Name": self.mesh_name(), "Type": "consul", "Precedence": 9, **access}

    def config_entry(self):
        protocol = self.pick("http", "http", "http", "tcp", "grpc")
        sni = self.rarely("x.example", "")
        subsets = {"Subsets": {"v1": {}}, "DefaultSubset": self.rarely("v1", "")}
        elsewhere = {"Datacenters": self.rarely(["dc2"], None)}
        splits = [{"Weight": 50.0, **self.target()} for _ in range(2)]
        listener = {"Protocol": protocol, "Services": [{"Name": self.mesh_name()}]}
        kinds = [
            ("proxy-defaults", {"Name": "global", "Config": {"protocol": protocol}}),
            ("service-defaults", {"Protocol": protocol}),
            ("service-defaults", {"Protocol": "http", "ExternalSNI": sni}),
            ("service-resolver", subsets),
            ("service-resolver", {"Redirect": self.target()}),
            ("service-resolver", {"Redirect": {"Datacenter": "dc2"}}),
            (
                "service-resolver",
                {"Failover": {self.rarely("v1", "*"): self.target() | elsewhere}}
                | self.pick({}, subsets),
            ),
            ("service-splitter", {"Splits": splits}),
            ("service-splitter", {"Splits": splits}),
            ("service-router", {"Routes": [{"Destination": self.target()}]}),
            ("ingress-gateway", {"Listeners": [listener]}),
            ("terminating-gateway", {"Services": [{"Name": self.mesh_name()}]}),
        ]
        if self.has_intentions:
            kinds.append(("service-intentions", {"Sources": [self.source()]}))
        kind, fields = self.pick(*kinds)
        plain = {"Name": self.mesh_name(), "ModifyIndex": self.earlier_index()} | fields
        request = ConfigEntryRequest(
            op=self.rarely("delete", self.rarely("upsert-cas", "upsert")),
            datacenter="dc1",
            entry=entry_from_wire(kind, plain),
        )
        return encode_config_entry(request)

    def intention(self):
        op, value = self.pick("create", "update", "upsert", "delete"), self.source()
        by_id = op in ("create", "update") or (op == "delete" and self.pick(0, 1))
        if by_id:
            value["LegacyID"] = uuid(self.pick(1, 2))
        mutation = {
            "ID": value["LegacyID"] if by_id and op != "create" else "",
            "Source": {"Name": value["Name"]},
            "Destination": {"Name": self.mesh_name()},
            "Value": value,
        }
        body = {"Datacenter": "dc1", "Op": op, "Mutation": mutation}
        return commands.encode_plain(12, body)

    # -- ACLs and the CA

    def acl(self):
        key, method = uuid(self.pick(1, 2)), self.pick("", "jwt")
        token = {
            "AccessorID": self.rarely("", key),
            "SecretID": key.replace("0", "f"),
            "AuthMethod": method,
            "Local": self.pick(False, True),
            "ModifyIndex": self.earlier_index(),
        }
        legacy = {"ID": token["SecretID"], "Rules": ""}
        number, body = self.pick(
            (4, {"Op": self.pick("set", "delete"), "ACL": legacy}),
            (11, {"Token": token, "ResetIndex": self.earlier_index()}),
            (17, {"Tokens": [token], "CAS": self.pick(False, True)}),
            (18, {"TokenIDs": [key]}),
            (19, {"Policies": [{"ID": key, "Name": self.spelled("p")}]}),
            (20, {"PolicyIDs": [key]}),
            (23, {"Roles": [{"ID": key, "Name": self.spelled("r")}]}),
            (24, {"RoleIDs": [key]}),
            (25, {"BindingRules": [{"ID": key, "AuthMethod": "jwt"}]}),
            (27, {"AuthMethods": [{"Name": "jwt"}]}),
            (28, {"AuthMethodNames": ["jwt"], "KeepGlobalTokens": bool(method)}),
        )
        return commands.encode_plain(number, body)

    def ca(self):
        body = {
            "Op": self.pick(
                *("set-roots", "set-config", "set-roots-config"),
                *("set-provider-state", "delete-provider-state"),
                "increment-provider-serial",
            ),
            "Index": self.earlier_index(),
            "Roots": [{"ID": self.pick("r1", "r2"), "Active": True}],
            "Config": {
                "ClusterID": self.pick("", uuid(1)),
                "ModifyIndex": self.earlier_index(),
            },
            "ProviderState": {"ID": self.pick("s1", "s2")},
        }
        return commands.encode_plain(13, body)


def main(python, rules, out, count="300"):
    histories = [Generator(seed, int(rules)).history() for seed in range(int(count))]
    applied = subprocess.run(
        [python, "-I", "-c", APPLY],
        input=msgpack.packb(histories),
        stdout=subprocess.PIPE,
        check=True,
    )
    results = msgpack.unpackb(applied.stdout)
    recording = {
        "rules": int(rules),
        "histories": [
            {"commands": history, "outcomes": outcomes, "snapshot": snapshot}
            for history, (outcomes, snapshot) in zip(histories, results, strict=True)
        ],
    }
    Path(out).write_bytes(lzma.compress(msgpack.packb(recording), preset=9))


if __name__ == "__main__":
    main(*sys.argv[1:])
