"""Generate sequences of valid and nearly valid HTTP writes.

An operation is a dict with ``method``, ``path`` and optionally ``body``. The servers
generate IDs, so an operation names the ID in its response with ``defines``, and later
ones contain ``@name@``. ``@index@`` stands for the ``ModifyIndex`` of the record at the
path ``index_of``. An operation with ``remote`` goes to a cluster peer.
"""

from random import Random
from urllib.parse import quote

from differential.entries import WRITABLE, config_entry, entry_name, key_pair
from differential.values import NODES, PEERS, SERVICES, STRINGS, Values, settable_fields
from pyconsul.types import acl, records
from pyconsul.types.intentions import Intention
from pyconsul.types.prepared_queries import ServiceQuery

_KEYS = ("k/a", "k/a/b", "k/b", "k/", "k/é", "k/A")
_NODE_IDS = ("", "", *(f"0000000{n}-aaaa-4aaa-8aaa-000000000000" for n in (1, 2, 3)))
_NAMES = ("one", "two", "three", "One")
_METHOD_NAMES = _NAMES[:3]
"""Only Consul ignores the case of these names, which is a known difference."""
_BUILT_IN = "00000000-0000-0000-0000-000000000001"
_RULES = ('key "k" { policy = "read" }', 'service_prefix "" { policy = "write" }', "")
_ROUTING = ("service-router", "service-splitter", "service-resolver")
_DEFAULTS = ("service-defaults", "proxy-defaults")
_SERVICE_KINDS = (
    *("", "", "", "connect-proxy", "connect-proxy", "mesh-gateway"),
    *("terminating-gateway", "ingress-gateway", "api-gateway"),
)
_THEMES = (
    {"entry": 1},
    {"entry": 1},
    {"entry": 3, "intention": 2},
    {"entry": 2, "register": 3, "deregister": 1, "virtual_ip": 0.3, "peering": 0.3},
    {"register": 4, "deregister": 1, "transaction": 4},
    {"register": 3, "deregister": 1, "session": 3, "key": 4, "transaction": 3},
    {"register": 1, "session": 2, "query": 4, "deregister": 0.3},
    {"policy": 2, "role": 2, "token": 3, "auth_method": 1, "binding_rule": 1},
    {"peering": 1, "imported": 4, "register": 1, "entry": 1},
)
"""The weights of the methods of ``Writes``. A sequence uses one theme, or all."""
AREAS = sorted({area for theme in _THEMES for area in theme} | {"operator"})


def sequence(seed, length=60):
    """Return the operations of a seed."""
    writes = Writes(Random(seed))
    themes = (*_THEMES, dict.fromkeys(AREAS, 1))
    theme = themes[seed % len(themes)]
    areas = writes.random.choices([*theme], [*theme.values()], k=length)
    return [getattr(writes, area)() for area in areas]


def _put(path, body=None, **more):
    return {"method": "PUT", "path": path, "body": body, **more}


def _post(path, body, **more):
    return _put(path, body, **more) | {"method": "POST"}


def _delete(path):
    return {"method": "DELETE", "path": path}


class Writes:
    """Has one method for each kind of write, which returns an operation."""

    def __init__(self, random):
        self.random, self.choose = random, random.choice
        self.values = Values(random, oddity=random.choice((0, 0.02, 0.08)))
        self._defined = {}
        # A few kinds at a time interact more often than all of them.
        others = random.sample(WRITABLE, random.choice((2, 4, len(WRITABLE))))
        others += ["exported-services"] * (random.random() < 0.4)
        self._kinds = [*others, *others, *_DEFAULTS, *random.sample(_ROUTING, 2)]

    def _sometimes(self, share):
        return self.random.random() < share

    def _fields(self, struct, *without, count=2.0):
        fields = [
            field for field in settable_fields(struct) if field.name not in without
        ]
        return self.values.struct(fields, struct.__name__, count)

    def _define(self, kind):
        self._defined[kind] = self._defined.get(kind, 0) + 1
        return f"{kind}{self._defined[kind]}"

    def _id(self, kind):
        """Refer to a recent record, whose creation might have failed."""
        last = self._defined.get(kind, 0)
        return f"@{kind}{self.random.randint(max(last - 3, min(last, 1)), last)}@"

    def _with_index(self, operation, record):
        """Sometimes turn a write into a check-and-set."""
        if self._sometimes(0.85):
            return operation
        index = self.choose(("@index@", "@index@", "0", "1"))
        joiner = "&" if "?" in operation["path"] else "?"
        path = f"{operation['path']}{joiner}cas={index}"
        return operation | {"path": path, "index_of": record}

    def _crud(self, kind, path, body, *, id_field="ID", create=_put):
        """Create, update or delete a record whose ID the servers generate."""
        draw = self.random.random()
        if draw < 0.5 or kind not in self._defined:
            return create(path, body, defines=self._define(kind))
        known = self._id(kind)
        if draw < 0.8:
            return _put(f"{path}/{known}", body | {id_field: known})
        return _delete(f"{path}/{known}")

    # -- service mesh

    def entry(self):
        kind = self.choose(self._kinds)
        if self._sometimes(0.2):
            path = f"config/{kind}/{quote(entry_name(self.values, kind))}"
            return self._with_index(_delete(path), path)
        body = config_entry(self.values, kind, changes=self.choose((0, 1, 4)))
        path = f"config/{kind}/{quote(body.get('Name', kind))}"
        return self._with_index(_put("config", body), path)

    def intention(self):
        source, destination = (self.values.text((*SERVICES, "*")) for _ in range(2))
        names = ("SourceName", "DestinationName", "SourceNS", "DestinationNS", "ID")
        others = ("SourceType", "Action", "Permissions")
        body = self._fields(Intention, *names, *others, count=0.7)
        if self._sometimes(0.25):
            body["Permissions"] = [{"Action": "deny", "HTTP": {"Methods": ["get"]}}]
        else:
            body["Action"] = self.values.text(("allow", "deny"))
        if self._sometimes(0.5):
            body |= {"SourceName": source, "DestinationName": destination}
            return self._crud("intention", "connect/intentions", body, create=_post)
        query = f"source={quote(source)}&destination={quote(destination)}"
        path = f"connect/intentions/exact?{query}"
        return _delete(path) if self._sometimes(0.3) else _put(path, body)

    def virtual_ip(self):
        addresses = self.random.sample(
            ("127.0.0.8", "127.0.0.9"), self.choose((0, 1, 2))
        )
        body = {"Service": self.choose(SERVICES), "ManualVIPs": addresses}
        return _put("internal/service-virtual-ip", body)

    def peering(self):
        name = self.values.text(PEERS)
        if self._sometimes(0.3):
            return _delete(f"peering/{quote(name)}")
        meta = self.choose((None, {"a": "b"}, {"a": "c"}))
        body = {"PeerName": name, "Meta": meta}
        if self._sometimes(0.5):
            return _post("peering/token", body)
        return _post("peering/establish", body | {"PeeringToken": "@peering_token@"})

    def imported(self):
        """Change the catalog of the other cluster, which the leader then imports."""
        write = self.choose((self.register, self.register, self.deregister))
        return write() | {"remote": True}

    # -- catalog

    def _node(self):
        name = self.choose((*NODES, *NODES, "N1") if self.values.oddity else NODES)
        own = _NODE_IDS[1 + int(name[1])]
        node_id = self.choose(_NODE_IDS if self._sometimes(0.2) else ("", own))
        body = self._fields(records.Node, "Datacenter", count=1)
        return body | {"ID": node_id, "Node": name, "Address": "127.0.0.2"}

    def _service(self):
        kind, name = self.choose(_SERVICE_KINDS), self.values.text(SERVICES)
        without = ("Kind", "ID", "Proxy", "LocallyRegisteredAsSidecar")
        body = self._fields(records.NodeService, *without, count=1.5)
        body = {"Port": 80} | body | {"Kind": kind, "Service": name}
        if kind == "connect-proxy":
            proxy = self._fields(records.ProxyConfig, count=1)
            body["Proxy"] = proxy | {"DestinationServiceName": name}
            body["Service"] = f"{name}-proxy"
        elif kind:
            body["Service"] = self.choose(("edge", "gate"))
        if self._sometimes(0.4):
            body["ID"] = self.values.text(SERVICES)
        return body

    def _check(self, node):
        body = self._fields(records.HealthCheck, "Node", "Name", count=2.5)
        check_id = self.values.text(STRINGS["CheckID"])
        status = self.values.text(STRINGS["Status"])
        return body | {"Node": node, "CheckID": check_id, "Name": "c", "Status": status}

    def register(self):
        body = self._node()
        body["NodeMeta"] = body.pop("Meta", None)
        if self._sometimes(0.75):
            body["Service"] = self._service()
        if self._sometimes(0.4):
            checks = [self._check(body["Node"]) for _ in range(self.choose((1, 1, 2)))]
            body |= {"Check": checks[0]} if self._sometimes(0.5) else {"Checks": checks}
        if self._sometimes(0.1):
            body["SkipNodeUpdate"] = True
        return _put("catalog/register", body)

    def deregister(self):
        instances = (*SERVICES, "web-proxy", "api-proxy", "edge", "gate")
        service = {"ServiceID": self.values.text(instances)}
        check = {"CheckID": self.values.text(STRINGS["CheckID"])}
        part = self.choose(({}, service, service, check, service | check))
        return _put("catalog/deregister", {"Node": self._node()["Node"], **part})

    # -- keys, sessions and transactions

    def key(self):
        path = f"kv/{quote(self.choose(_KEYS))}"
        if self._sometimes(0.25):
            suffix = self.choose(("", "", "?recurse"))
            return self._with_index(_delete(path + suffix), path)
        session = self._id("session")
        query = ("", "?flags=7", *[f"?acquire={session}"] * 2, f"?release={session}")
        operation = _put(path + self.choose(query), self.choose((None, 1, 2)))
        return self._with_index(operation, path)

    def session(self):
        if self._sometimes(0.25):
            return _put(f"session/destroy/{self._id('session')}")
        checks = [self.values.text(STRINGS["CheckID"])]
        body = {
            "Node": self._node()["Node"],
            "Name": self.choose(("", "a")),
            "Behavior": self.values.text(("release", "delete", "")),
            "TTL": self.choose(("", "1h")),
            # A lock delay would outlast the sequence.
            "LockDelay": "0s",
            "NodeChecks": [],
        }
        by_id = [{"ID": checks[0]}]
        body |= self.choose(
            (
                {},
                {},
                {"NodeChecks": checks},
                {"Checks": checks},
                {"ServiceChecks": by_id},
            )
        )
        return _put("session/create", body, defines=self._define("session"))

    def transaction(self):
        parts = [self._transaction_part() for _ in range(self.choose((1, 1, 2, 3)))]
        body = [part for part, _ in parts]
        if self._sometimes(0.05):
            session = {"Verb": "delete", "Session": {"ID": self._id("session")}}
            body.append(self.choose(({}, {"Session": session})))
        return _put("txn", body, index_of=parts[0][1])

    def _transaction_part(self):
        """Return an operation of a transaction, and the path of its record."""
        verb = self.values.text((*["set"] * 3, "cas", "delete", "delete-cas", "get"))
        index = {"ModifyIndex": self.choose((0, "@index@", "@index@"))}
        node = self._node()
        name = node["Node"]
        match self.choose(("KV", "KV", "Node", "Service", "Check")):
            case "Node":
                part = {"Verb": verb, "Node": node | index}
                return {"Node": part}, f"catalog/node/{name}"
            case "Service":
                service = self._service()
                service = {"ID": service["Service"]} | service | index
                part = {"Verb": verb, "Node": name, "Service": service}
                return {"Service": part}, f"catalog/service/{quote(service['Service'])}"
            case "Check":
                part = {"Verb": verb, "Check": self._check(name) | index}
                return {"Check": part}, f"health/node/{name}"
        others = ("lock", "unlock", "delete-tree", "get-tree", "get-or-empty")
        checks = ("check-index", "check-session", "check-not-exists")
        key = self.choose(_KEYS)
        part = {
            "Verb": self.choose((verb, self.choose((*others, *checks)))),
            "Key": key,
            "Value": self.choose(("", "YQ==")),
            "Flags": self.choose((0, 7)),
            "Index": index["ModifyIndex"],
            "Session": self.choose(("", self._id("session"))),
        }
        return {"KV": part}, f"kv/{quote(key)}"

    def query(self):
        body = {
            "Name": self.values.text(("", *_NAMES)),
            "Service": {"Service": "web"} | self._fields(ServiceQuery),
            "Session": self._id("session") if self._sometimes(0.3) else "",
            "Token": self.choose(("", "", "secret")),
            "DNS": {"TTL": self.values.text(("", "5s"))},
        }
        if self._sometimes(0.3):
            regexp = self.choose(("", "^(.*)$", "(", r"\pL"))
            body["Template"] = {"Type": "name_prefix_match", "Regexp": regexp}
            names = ("${name.full}", "${match(1)}", "${other}", "${name.full")
            body["Service"]["Service"] = self.choose(names)
        return self._crud("query", "query", body, create=_post)

    def operator(self):
        body = {
            "CleanupDeadServers": self._sometimes(0.5),
            "LastContactThreshold": "10s",
            "MaxTrailingLogs": self.choose((250, 500)),
            "ServerStabilizationTime": "1s",
        }
        path = "operator/autopilot/configuration"
        return self._with_index(_put(path, body), path)

    # -- ACLs

    def _links(self, kind):
        def link():
            name = {"Name": self.choose(_NAMES)}
            return self.choose(({"ID": self._id(kind)}, {"ID": self._id(kind)}, name))

        return [link() for _ in range(self.choose((0, 0, 1, 1, 2)))]

    def _grants(self):
        grants = {"Policies": self._links("policy"), "Description": self.choose("ab")}
        for field, struct, required in (
            ("ServiceIdentities", acl.ACLServiceIdentity, ("ServiceName",)),
            ("NodeIdentities", acl.ACLNodeIdentity, ("NodeName", "Datacenter")),
        ):
            grants[field] = [
                self._fields(struct)
                | {name: self.values.text(STRINGS[name]) for name in required}
                for _ in range(self.choose((0, 0, 0, 1, 2)))
            ]
        if self._sometimes(0.25):
            names = ("builtin/service", "builtin/node", "builtin/dns")
            policy = self._fields(acl.ACLTemplatedPolicy, "TemplateID")
            grants["TemplatedPolicies"] = [
                policy | {"TemplateName": self.values.text(names)}
            ] * self.choose((1, 2))
        return grants

    def policy(self):
        if self._sometimes(0.03):
            return _delete(f"acl/policy/{_BUILT_IN}")
        body = self._fields(acl.ACLPolicy, "ID", "Syntax", count=1)
        body |= {"Name": self.values.text(_NAMES), "Rules": self.values.text(_RULES)}
        return self._crud("policy", "acl/policy", body)

    def role(self):
        body = self._grants() | {"Name": self.values.text(_NAMES)}
        return self._crud("role", "acl/role", body)

    def token(self):
        if self._sometimes(0.1):
            path = f"acl/token/{self._id('token')}/clone"
            return _put(path, {"Description": "c"}, defines=self._define("token"))
        body = self._grants() | {"Roles": self._links("role")}
        body |= self.choose(
            (
                *[{}] * 6,
                {"Local": True},
                {"ExpirationTTL": "1h"},
                {"SecretID": _NODE_IDS[-1]},
                {"AccessorID": _NODE_IDS[-2]},
                {"AuthMethod": "one"},
            )
        )
        return self._crud("token", "acl/token", body, id_field="AccessorID")

    def auth_method(self):
        name = self.values.text(_METHOD_NAMES).lower()
        path = f"acl/auth-method/{quote(name)}"
        if self._sometimes(0.2):
            return _delete(path)
        config = {"JWTValidationPubKeys": [key_pair()[2]]}
        config |= self.choose(
            ({}, {"ClaimMappings": {"a": "b"}}, {"ClockSkewLeeway": 5})
        )
        body = self._fields(acl.ACLAuthMethod, "TokenLocality", "TokenNameFormat") | {
            "Name": name,
            "Type": "jwt",
            "TokenLocality": self.values.text(("", "local", "global")),
            "Config": config,
        }
        return _put(self.choose(("acl/auth-method", "acl/auth-method", path)), body)

    def binding_rule(self):
        types = ("service", "role", "node", "policy", "templated-policy")
        body = {
            "AuthMethod": self.values.text(_METHOD_NAMES).lower(),
            "BindType": self.values.text(types),
            "BindName": self.values.text(("web", "${value.b}")),
            "Selector": self.values.text(("", "value.b == c")),
        }
        if body["BindType"] == "templated-policy":
            body |= {"BindName": "builtin/service", "BindVars": {"Name": "web"}}
        return self._crud("rule", "acl/binding-rule", body)
