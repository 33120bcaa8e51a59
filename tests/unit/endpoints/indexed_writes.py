"""Random writes that vary the fields by which the state store has an index."""

from __future__ import annotations

from log_histories import uuid
from msgspec.structs import replace
from random_writes import SERVICES, RandomWrites, upsert

from pyconsul.state import commands
from pyconsul.state.apply_acl_mesh import acl_delete_command
from pyconsul.state.tables.declared import TOKENS
from pyconsul.types import acl, messages, records

ADDRESSES = ("127.0.0.1", "127.0.0.2", "::1", "0:0::1", "::ffff:127.0.0.1", "a:b", "db")
METAS = ({"env": "prod"}, {"rack": ""}, {"env": "test", "rack": "r1"}, {"no": "no"})
IDS = (uuid(1), uuid(2), uuid(3))


class IndexedWrites(RandomWrites):
    def __init__(self, seed, state):
        super().__init__(seed, state)
        self.topic = [self.register] * 6 + [self.deregister, self.txn] * 2
        self.topic += [self.override, self.maintenance, self.imported, self.group]
        self.topic += [self.sources, self.sources, self.intention, self.linked_token]
        self.topic += [self.virtual_ip, self.gateway, self.coordinates]
        self.topic += [self.legacy_intention] * (seed % 4 == 3)

    def node_name(self):
        return self.spelled("n1", "n2", "n3", "n4")

    def service(self):
        service = super().service()
        if self.random.random() < 0.2:
            name = self.spelled("consul", "a", "border")
            kind = self.pick("", "mesh-gateway", "unknown")
            service = records.NodeService(id=service.id, service=name, kind=kind)
        tagged = {
            name: records.ServiceAddress(address=self.pick("", *ADDRESSES))
            for name in self.some("lan", "wan")
        }
        address = self.pick("", *ADDRESSES)
        return replace(service, address=address, tagged_addresses=tagged or None)

    def register(self, peer=""):
        node, service = self.node_name(), self.rarely(None, self.service())
        meta = {"env": self.pick("prod", "test"), "rack": self.pick("", "r1")}
        request = messages.RegisterRequest(
            node=node,
            id=self.rarely(self.node_id(), uuid(int(node[1]))),
            address=self.pick(*ADDRESSES),
            node_meta={key: meta[key] for key in self.some(*meta, "env")} or None,
            skip_node_update=self.pick(False, True),
            service=service,
            check=self.pick(None, self.check(node)),  # It often fails the command.
            peer_name=peer,
        )
        return commands.encode_register(request)

    def sources(self):
        sources = [
            {
                "Name": name,
                "Action": self.pick("allow", "deny"),
                "Precedence": 8 if name == "*" else 9,
                **self.rarely(
                    self.pick({"Peer": "east"}, {"SamenessGroup": "g"}),
                    {"LegacyID": self.pick("", *IDS)},
                ),
            }
            for name in self.some(*SERVICES, "A", "*")
        ]
        name, op = self.spelled("a", "b", "c", "*"), self.rarely("delete", "upsert")
        return upsert("service-intentions", name, op, Sources=sources)

    def linked_token(self):
        variables = acl.ACLTemplatedPolicyVariables(name=self.pick(*SERVICES))
        token = self.token(
            self.pick(*IDS),
            self.some(*IDS, IDS[0]),
            self.some(*IDS),
            service_identities=[
                acl.ACLServiceIdentity(service_name=name)
                for name in self.some("a", "b")
            ],
            templated_policies=[
                acl.ACLTemplatedPolicy(template_name=name, template_variables=variables)
                for name in self.some("builtin/service", "builtin/node")
            ],
        )
        deletion = acl_delete_command(TOKENS, [token.accessor_id])
        return self.rarely(deletion, self.write(TOKENS, token))
