"""Random Raft commands that change every table, for ``test_read_indexes.py``.

The commands use few names, so that most writes touch data that some read returns.
"""

from __future__ import annotations

import msgspec
from log_histories import Generator, uuid
from msgspec.structs import replace

from pyconsul.endpoints.federation import areas
from pyconsul.state import commands
from pyconsul.state.apply_acl_mesh import acl_delete_command, acl_write_command
from pyconsul.state.tables import declared, virtual_ips
from pyconsul.state.tables.config_entries import encode_config_entry, entry_from_wire
from pyconsul.state.tables.peerings import encode_command
from pyconsul.types import acl, messages, records
from pyconsul.types.areas import Area
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.coordinates import Coord, Coordinate
from pyconsul.types.gomsgpack import to_plain
from pyconsul.types.kv.history import HistoryCommand, Retention
from pyconsul.types.operator import AutopilotConfig, AutopilotSetConfigRequest
from pyconsul.types.overrides.records import Override, OverrideCommand
from pyconsul.types.peering.commands import (
    PeeringDelete,
    PeeringTerminate,
    PeeringWrite,
    TrustBundleDelete,
    TrustBundleWrite,
)
from pyconsul.types.peering.records import Peering, PeeringState, TrustBundle
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    PreparedQueryRequest,
    QueryTemplate,
    ServiceQuery,
)
from pyconsul_client.override_names import DRAIN_CHECK_PREFIX, NODE_DRAIN_CHECK

ROOT, NARROW = uuid(100), uuid(101)
"""The secrets of a management token and of a token that can read only some names."""
NARROW_POLICY = uuid(102)
SERVICES = ("a", "b", "c")
_DESTINATION = {"Addresses": ["127.0.0.9"], "Port": 1}
KEYS = ("k", "k/1", "k/d/1", "k/d/2", "other")
_NARROW_RULES = """
    node "n1" { policy = "read" }
    session "n1" { policy = "read" }
    service "a" { policy = "read" }
    service "a-proxy" { policy = "read" }
    service "exit" { policy = "read" }
    service "door" { policy = "read" }
    key_prefix "k/d/" { policy = "read" }
    query "q" { policy = "read" }
    acl = "read"
    operator = "read"
"""
_MORE_RULES = 'service "b" { policy = "read" } node "n2" { policy = "read" }'


def upsert(kind, name, op="upsert", **fields):
    entry = entry_from_wire(kind, {"Name": name, **fields})
    return encode_config_entry(ConfigEntryRequest(op=op, datacenter="dc1", entry=entry))


def links(kind, ids):
    return [kind(id=record_id) for record_id in ids]


class RandomWrites(Generator):
    """The writes of one seed. Each seed concentrates on a few related tables."""

    def __init__(self, seed, state):
        super().__init__(seed, rules=2)
        self.state = state
        catalog = [self.register] * 4 + [self.deregister] * 2
        topics = [
            [*catalog, self.txn, self.coordinates, self.session, self.query],
            [self.kv] * 8
            + [self.kv_history, self.register, self.session, self.txn, self.area],
            catalog
            + [self.gateway] * 2
            + [self.sources, self.virtual_ip, self.defaults],
            [self.acl] * 8 + [self.permissions, self.ca, self.settings, self.settings],
            [self.config_entry] * 2
            + [self.defaults, self.sources]
            + [self.register, self.register, self.intention, self.legacy_intention]
            + [self.gateway, self.virtual_ip, self.ca, self.permissions],
            [*catalog, self.permissions] + [self.peering] * 5 + [self.exports] * 2,
        ]
        topics.append(
            [self.imported] * 6
            + [self.register, self.register, self.permissions, self.peering, self.group]
        )
        topics.append(
            [*catalog, self.txn, self.gateway, self.maintenance] + [self.override] * 4
        )
        self.topic = topics[seed % len(topics)]

    def setup(self):
        """Return the commands that create the tokens, the CA and config entries."""
        management = "00000000-0000-0000-0000-000000000001"
        allowed = {"Name": "a", "Action": "allow", "Precedence": 6}
        return [
            self.write(
                declared.POLICIES, acl.ACLPolicy(id=management, name="management")
            ),
            self.write(declared.POLICIES, self.narrow_policy("narrow", _NARROW_RULES)),
            self.write(declared.TOKENS, self.token(ROOT, [management], [])),
            self.write(declared.TOKENS, self.token(NARROW, [NARROW_POLICY], [])),
            upsert("proxy-defaults", "global", Config={"protocol": "http"}),
            upsert("service-defaults", "bank", Destination=_DESTINATION),
            upsert("service-intentions", "*", Sources=[allowed]),
            self.ca("set-roots-config"),
            self.kv_history("enable"),
        ]

    def next(self, index):
        self.index = index
        return self.pick(*self.topic)()

    def some(self, *choices):
        return [choice for choice in choices if self.pick(True, False)]

    def earlier_index(self):
        return self.pick(0, super().earlier_index())

    # -- catalog

    def service(self):
        name = self.spelled(*SERVICES)
        upstreams = [
            {"DestinationName": upstream, "LocalBindPort": 1}
            for upstream in self.some(*SERVICES)
        ]
        proxy = {
            "DestinationServiceName": name,
            "Upstreams": upstreams,
            "Mode": self.pick("", "transparent"),
        }
        proxy_name = self.pick(f"{name}-proxy", "shared-proxy")
        variant = self.pick(
            *[{"service": name}] * 3,
            *[{"service": proxy_name, "kind": "connect-proxy", "proxy": proxy}] * 2,
            {"service": name, "connect": {"Native": True}},
            {"service": "exit", "kind": "terminating-gateway"},
            {"service": "door", "kind": "ingress-gateway"},
        )
        return records.NodeService(
            id=self.spelled("s1", "s2", "s3", "s4"),
            tags=self.some("v1", "v2"),
            address=self.pick("", "10.1.1.1"),
            modify_index=self.earlier_index(),
            **variant,
        )

    def check(self, node):
        return records.HealthCheck(
            node=node,
            check_id=self.spelled("up", "disk", "load"),
            status=self.pick("passing", "warning", "critical"),
            service_id=self.pick("", "s1", "s2"),
            service_name=self.rarely("a", ""),
            modify_index=self.earlier_index(),
        )

    def maintenance(self):
        """Write or delete a check that hides the drain of an override."""
        node, service_id = self.node_name(), self.pick("", "s1", "s2")
        check_id = DRAIN_CHECK_PREFIX + service_id if service_id else NODE_DRAIN_CHECK
        check = replace(self.check(node), check_id=check_id, service_id=service_id)
        return self.rarely(
            commands.encode_deregister(
                messages.DeregisterRequest(node=node, check_id=check_id)
            ),
            commands.encode_register(
                messages.RegisterRequest(node=node, skip_node_update=True, check=check)
            ),
        )

    def imported(self):
        return self.pick(self.register, self.register, self.deregister)("east")

    def register(self, peer=""):
        node = self.node_name()
        service = self.rarely(None, self.service())
        check = self.check(node)
        if service and check.service_id:
            check = msgspec.structs.replace(check, service_id=service.id)
        request = messages.RegisterRequest(
            node=node,
            id=self.rarely(self.node_id(), uuid(int(node[1]))),
            address="10.0.0.1",
            node_meta={"env": self.pick("prod", "test")},
            skip_node_update=self.pick(False, True),
            service=service,
            check=self.pick(None, check),
            peer_name=peer,
        )
        return commands.encode_register(request)

    def deregister(self, peer=""):
        instance = {"service_id": self.spelled("s1", "s2", "s3", "s4")}
        part = self.rarely({}, self.rarely({"check_id": "up"}, instance))
        request = messages.DeregisterRequest(
            node=self.node_name(), peer_name=peer, **part
        )
        return commands.encode_deregister(request)

    def override(self):
        service, node = self.spelled(*SERVICES, "exit"), self.node_name()
        selectors = self.pick(
            *[{"service": service}] * 3,
            {"node": node},
            {"service": service, "node": node},
            {"service": service, "node": node, "service_id": self.spelled("s1", "s2")},
        )
        actions = {"drain": True}
        if "service" in selectors:
            actions = {
                "drain": self.pick(False, True),
                "add_tags": self.some("V1", "live") or None,
                "remove_tags": self.some("v1", "V2") or None,
                "weight": self.pick(0, 2, 7),
            }
        rule = Override(
            name=self.spelled("r1", "r2", "r3", "r4", "r5"),
            tag=self.pick("", "", "v1", "V2"),
            reason=self.pick("", "disk"),
            **selectors,
            **actions,
        )
        is_deletion = self.pick(False, False, False, True)
        return commands.encode_override(
            OverrideCommand(rule=rule, delete=is_deletion, group_max=9, total_max=9)
        )

    def coordinates(self):
        return commands.encode_coordinates(
            Coordinate(node=node, coord=Coord(vec=[self.random.random()] * 8))
            for node in ("n1", "n2")
        )

    # -- sessions, KV and queries

    def session_id(self):
        return uuid(self.pick(1, 2))

    def session(self):
        session = records.Session(
            id=self.session_id(),
            node=self.node_name(),
            behavior=self.pick("release", "delete"),
            node_checks=self.rarely(["up"], None),
        )
        op = "destroy" if self.state.get_session(session.id) else "create"
        return commands.encode_session(messages.SessionRequest(op=op, session=session))

    def kv_operation(self):
        verb = self.pick(
            *("set", "set", "set", "set", "cas", "lock", "unlock"),
            *("delete", "delete", "delete-tree", "delete-tree"),
        )
        keys = ("", "k", "k/", "k/d/") if verb == "delete-tree" else KEYS
        return verb, records.DirEntry(
            key=self.pick(*keys),
            value=self.pick(b"", b"1"),
            session=self.session_id() if verb.endswith("lock") else "",
            stamp=records.Stamp(time=self.index * 100),
            **self.rarely({"ttl": 10**18, "expires_at": 2**62 + self.index}, {}),
        )

    def kv_history(self, op=""):
        command = HistoryCommand(
            op=op or self.pick("purge", "trim"),
            stamp=records.Stamp(time=0 if op else self.index * 100),
            retention=Retention(
                prefix="k/", max_versions=2, max_age=5000, max_bytes=2000
            ),
            key="k/d/1",
        )
        return commands.encode_kv_history(command)

    def kv(self):
        op, entry = self.kv_operation()
        return commands.encode_kvs(messages.KVSRequest(op=op, dir_ent=entry))

    def area(self):
        area = Area(id=uuid(1), peer_datacenter=self.pick("dc2", "dc3"))
        entry = records.DirEntry(
            key=areas.PREFIX + area.id, value=msgspec.json.encode(area)
        )
        op = self.rarely("delete", "set")
        return commands.encode_kvs(messages.KVSRequest(op=op, dir_ent=entry))

    def query(self):
        query = PreparedQuery(
            id=uuid(1),
            name="q",
            session=self.rarely(self.session_id(), ""),
            template=QueryTemplate(type=self.rarely("name_prefix_match", "")),
            service=ServiceQuery(service=self.pick(*SERVICES)),
        )
        op = self.pick("delete", "update", "update")
        return commands.encode_prepared_query(PreparedQueryRequest(op=op, query=query))

    # -- service mesh

    def gateway(self):
        names = self.pick(["*"], self.some(*SERVICES))
        services = [{"Name": name} for name in names]
        listener = {"Port": 80, "Protocol": "http", "Services": services}
        op = self.rarely("delete", "upsert")
        return self.pick(
            upsert("terminating-gateway", "exit", op, Services=services),
            upsert("ingress-gateway", "door", op, Listeners=[listener]),
        )

    def defaults(self):
        mode = {"Mode": self.pick("local", "remote")}
        op = self.rarely("delete", "upsert")
        outside = self.pick(None, _DESTINATION)
        name = self.rarely("outside", self.spelled("a", "b"))
        return upsert(
            "service-defaults", name, op, MeshGateway=mode, Destination=outside
        )

    def sources(self):
        sources = [
            {"Name": name, "Action": self.pick("allow", "deny"), "Precedence": 9}
            for name in self.some(*SERVICES)
        ]
        return upsert("service-intentions", self.pick("a", "b", "*"), Sources=sources)

    def peering(self):
        name = self.random.choice(["west", "east"])
        peering = Peering(id=name, name=name)
        deleted = replace(peering, state=PeeringState.DELETING, deleted_at=1)
        bundle = TrustBundle(peer_name=name, trust_domain=str(self.random.random()))
        commands = [PeeringWrite(peering=peering), TrustBundleWrite(bundle=bundle)] * 3
        commands += [PeeringWrite(peering=deleted), PeeringTerminate(id=name)]
        commands += [PeeringDelete(name=name), TrustBundleDelete(name=name)]
        return encode_command(self.random.choice(commands))

    def group(self):
        members = [{"Peer": "west"}, {"Peer": "east"}, {"Partition": "default"}]
        members = self.random.sample(members, self.random.randint(2, 3))
        op = self.random.choice(["upsert"] * 4 + ["delete"])
        return upsert(
            "sameness-group", "g", op, Members=members, DefaultForFailover=True
        )

    def exports(self):
        if self.random.random() < 0.3:
            return self.group()
        consumers = [{"Peer": self.random.choice(["west", "east"])}]
        consumers = self.random.choice([consumers, [{"SamenessGroup": "g"}]])
        names = self.random.sample(["a", "B", "*"], self.random.randrange(3))
        services = [{"Name": name, "Consumers": consumers} for name in names]
        op = self.random.choice(["upsert"] * 4 + ["delete"])
        return upsert("exported-services", "default", op, Services=services)

    def legacy_intention(self):
        intention = {
            "ID": uuid(self.pick(1, 3)),
            "SourceNS": "default",
            "SourceName": self.mesh_name(),
            "DestinationNS": "default",
            "DestinationName": self.rarely("*", self.mesh_name()),
            "Action": self.pick("allow", "deny"),
        }
        body = {"Op": self.pick("create", "delete"), "Intention": intention}
        return commands.encode_plain(12, body)

    def virtual_ip(self):
        assign = {self.pick(*SERVICES): self.pick(1, 2, 3)}
        return virtual_ips.encode_change(assign, self.rarely([*SERVICES], []))

    def ca(self, op=None):
        body = {
            "Op": op or self.pick("set-roots", "set-config", "set-roots-config"),
            "Index": self.state.table(declared.CA_ROOTS).journal.indexes.get(
                declared.CA_ROOTS.name, 0
            ),
            "Roots": [{"ID": self.pick("r1", "r2"), "Active": True}],
            "Config": {"ClusterID": uuid(self.pick(1, 2))},
        }
        return commands.encode_plain(13, body)

    def settings(self):
        config = AutopilotConfig(max_trailing_logs=self.index)
        gateway = records.CheckServiceNode(node=records.Node(node=self.node_name()))
        state = {"Datacenter": "dc2", "MeshGateways": [to_plain(gateway)]}
        body = {"Op": self.rarely("delete", "upsert"), "State": state}
        return self.pick(
            commands.encode_autopilot(AutopilotSetConfigRequest(config=config)),
            commands.encode_plain(30, body),
        )

    # -- ACLs

    def write(self, kind, record):
        return acl_write_command(kind, [record])

    def token(self, secret, policies, roles, **fields):
        return acl.ACLToken(
            accessor_id="a" + secret[1:],
            secret_id=secret,
            policies=links(acl.ACLTokenPolicyLink, policies),
            roles=links(acl.ACLTokenRoleLink, roles),
            **fields,
        )

    def narrow_policy(self, name, rules):
        return acl.ACLPolicy(id=NARROW_POLICY, name=name, rules=rules)

    def permissions(self):
        """Change the narrow token, its role or its policy."""
        rules = _NARROW_RULES + self.pick("", _MORE_RULES)
        token = self.token(
            NARROW, [NARROW_POLICY, *self.some(uuid(2))], self.some(uuid(2))
        )
        return self.pick(
            self.write(declared.POLICIES, self.narrow_policy(self.spelled("n"), rules)),
            self.write(declared.TOKENS, token),
        )

    def acl(self):
        key, name = uuid(2), f"name-{self.index}"
        policies = links(acl.ACLTokenPolicyLink, self.some(key))
        token = self.token(key, [key], self.some(key), auth_method=self.pick("", "jwt"))
        rule = acl.ACLBindingRule(id=key, auth_method="jwt", description=name)
        legacy = {"ID": uuid(3), "Type": "client", "Name": name}
        kind, record = self.pick(
            (declared.TOKENS, token),
            (declared.POLICIES, acl.ACLPolicy(id=key, name=name, rules=_MORE_RULES)),
            (declared.ROLES, acl.ACLRole(id=key, name=name, policies=policies)),
            (declared.BINDING_RULES, rule),
            (declared.AUTH_METHODS, acl.ACLAuthMethod(name="jwt", description=name)),
        )
        return self.pick(
            *[self.write(kind, record)] * 4,
            acl_delete_command(kind, [kind.key(record)]),
            commands.encode_plain(4, {"Op": self.pick("set", "delete"), "ACL": legacy}),
        )
