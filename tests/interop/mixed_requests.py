"""The requests that cause each RPC method, and the methods that have none.

A client agent gets HTTP requests. For a method that no route of Consul sends, the test
calls a server's RPC port as a client agent does. ``$name`` is a value of the target
datacenter, which ``seed`` or an earlier step has saved.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from mixed_path_cluster import GOSSIP_KEY, JWT_PUBLIC

MISSING = "00000000-0000-4000-8000-00000000dead"
WEAK = "00000000-0000-4000-8000-000000000001"
"""The secret of a token without permissions."""
READER = "00000000-0000-4000-8000-000000000002"
"""The secret of a token that can read some of the data, through a role."""
_ACCESSOR = "00000000-0000-4000-8000-000000000003"

_NOT_IN_CONSUL = """
    ACL.AdviceCheck ACL.AdviceList ACL.AdviceRead ACL.AdviceReport ACL.AdviceUses
    ACL.Apply ACL.Bootstrap ACL.Explain ACL.Get ACL.GetPolicy ACL.List ACL.OIDCAuthURL
    ACL.OIDCCallback ACL.OIDCMethodList Area.Apply Area.Join Area.List Area.Members
    Coordinate.RoundTrips Intention.Advice Intention.AdviceUses Internal.CatalogProxy
    Internal.Changes Internal.HistoryCopy Internal.HistoryCopyConfirm
    Internal.KeyringRelay Internal.Neighbors Internal.Timeline KVS.Diff KVS.History
    KVS.HistoryConfigure KVS.HistoryPoint KVS.HistoryPrefixes KVS.HistoryPurge
    KVS.Rollback Operator.FeatureGateGet Operator.ListSegments
    Operator.ReplicationStatus Operator.ServerCharts Operator.ServerIdentities
    Override.Apply Override.List Peering.ExchangeSecret Peering.ImportedServices
    Peering.TrustBundle Peering.TrustBundles Status.Identity Status.LargeReply
    Status.LogRules
"""
CONSUL_LACKS = _NOT_IN_CONSUL.split()
"""The methods that are not sent, because Consul 1.22 has no result to compare with."""


@dataclass(frozen=True)
class Step:
    method: str
    request: str = ""
    """The HTTP method and the path below ``/v1/``. Without it, ``body`` is an RPC's."""
    body: Any = None
    label: str = ""
    saves: dict[str, str] = field(default_factory=dict)
    """The variables that get a field of the response."""
    token: str = ""
    """The only token with which the step is sent."""
    effect: str = ""
    """A path that shows the result of a write, when it is read from the leader."""

    @property
    def name(self):
        return f"{self.request or self.method} {self.label}".strip()


def _gets(method, *paths):
    return [Step(method, f"GET {path}") for path in paths]


def _rpc(method, **fields):
    return Step(method, body=fields)


def _txn(kind, verb, **fields):
    return {kind: {"Verb": verb, **fields}}


def _instance(name, **fields):
    service = {"ID": f"{name}-1", "Service": name, "Port": 80, "Tags": ["a"], **fields}
    check = {"Name": name, "ServiceID": f"{name}-1", "Status": "passing"}
    node = {"Node": "db", "Address": "127.0.0.77", "NodeMeta": {"rack": "r1"}}
    return Step("", "PUT catalog/register", node | {"Service": service, "Check": check})


def _entry(kind, name, **fields):
    return {"Kind": kind, "Name": name, **fields}


_RULES = """
    key_prefix "app/a" { policy = "read" }
    node "db" { policy = "read" }
    service "orders" { policy = "read" }
"""
_COORD = {"Vec": [0.001] * 8, "Error": 1.0, "Adjustment": 0.0, "Height": 0.001}
_JWT = {"JWTValidationPubKeys": [JWT_PUBLIC], "JWTSupportedAlgs": ["ES256"]}
_BINDING = {"AuthMethod": "jwt", "BindType": "service", "BindName": "web"}
_PORTS = [{"Name": "http", "Port": 80, "Default": True}, {"Name": "b", "Port": 81}]
_UPSTREAMS = [{"DestinationName": "billing", "LocalBindPort": 81}]
_LISTENER = {"Port": 82, "Protocol": "tcp", "Services": [{"Name": "orders"}]}
_SOURCES = [
    {"Name": "orders", "Action": "allow", "Description": "d"},
    {"Name": "web", "Peer": "east", "Action": "deny"},
]
_JWKS = {"Local": {"JWKS": "eyJrZXlzIjpbXX0="}}
_HTTP_RULE = {"Action": "allow", "HTTP": {"PathPrefix": "/a"}}
_EXPORT = {"Name": "orders", "Consumers": [{"Peer": "east"}]}
_ENTRIES = [
    _entry("proxy-defaults", "global", Config={"local_connect_timeout_ms": 1000}),
    _entry("ingress-gateway", "inbound", Listeners=[_LISTENER]),
    _entry("service-defaults", "api", Protocol="http"),
    _entry(
        "service-defaults", "bank", Destination={"Addresses": ["a.test"], "Port": 1}
    ),
    _entry("service-resolver", "api", Subsets={"a": {"Filter": "a in Service.Tags"}}),
    _entry(
        "terminating-gateway",
        "outbound",
        Services=[{"Name": "billing"}, {"Name": "bank"}],
    ),
    _entry("service-defaults", "guarded", Protocol="http"),
    _entry("jwt-provider", "issuer", Issuer="i", JSONWebKeySet=_JWKS),
    _entry("service-intentions", "billing", Sources=_SOURCES),
    _entry("service-intentions", "bank", Sources=_SOURCES[:1]),
    _entry(
        "service-intentions",
        "api",
        JWT={"Providers": [{"Name": "issuer"}]},
        Sources=[{"Name": "web", "Permissions": [_HTTP_RULE]}],
    ),
    _entry(
        "service-intentions",
        "guarded",
        JWT={"Providers": [{"Name": "issuer"}]},
        Sources=_SOURCES,
    ),
    _entry("exported-services", "default", Services=[_EXPORT]),
    _entry("service-intentions", "last", Sources=_SOURCES[:1]),
]
_OLD_INTENTION = {"SourceName": "web", "DestinationName": "old", "Action": "allow"}

SEED_PRIMARY = [
    Step("", "PUT acl/policy", {"Name": "p", "Rules": _RULES}, saves={"policy": "ID"}),
    Step(
        "",
        "PUT acl/role",
        {"Name": "r", "Policies": [{"Name": "p"}]},
        saves={"role": "ID"},
    ),
    Step("", "PUT acl/token", {"SecretID": WEAK, "Description": "weak"}),
    Step(
        "",
        "PUT acl/token",
        {"SecretID": READER, "AccessorID": _ACCESSOR, "Roles": [{"Name": "r"}]},
    ),
    Step("", "POST connect/intentions", _OLD_INTENTION, saves={"intention": "ID"}),
    *(Step("", "PUT config", entry) for entry in _ENTRIES),
]
"""The data that the secondary datacenter replicates."""
REPLICATED = [
    f"acl/token/{_ACCESSOR}",
    "acl/role/name/r",
    "acl/policy/name/p",
    "config/service-intentions/last",
]

SEED_EACH = [
    _instance("orders", Meta={"v": "1"}, Locality={"Region": "r", "Zone": "z"}),
    _instance("billing", Connect={"Native": True}),
    _instance("ports", Port=0, Ports=_PORTS),
    _instance(
        "orders-proxy",
        Kind="connect-proxy",
        Proxy={"DestinationServiceName": "orders", "Upstreams": _UPSTREAMS},
    ),
    _instance("edge", Kind="mesh-gateway", Meta={"consul-wan-federation": "1"}),
    _instance("inbound", Kind="ingress-gateway"),
    _instance("outbound", Kind="terminating-gateway"),
    Step("", "PUT coordinate/update", {"Node": "db", "Coord": _COORD}),
    Step("", "PUT kv/app/a?flags=7", b"\xffvalue"),
    Step("", "PUT kv/app/b/c", b""),
    Step(
        "",
        "PUT session/create",
        {"Node": "db", "NodeChecks": [], "TTL": "1h"},
        saves={"session": "ID"},
    ),
    Step(
        "",
        "POST query",
        {"Name": "q", "Service": {"Service": "orders"}},
        saves={"query": "ID"},
    ),
    Step(
        "",
        "POST query",
        {
            "Name": "far",
            "Service": {
                "Service": "orders",
                "Tags": ["none"],
                "Failover": {"NearestN": 1},
            },
        },
    ),
    Step("", "PUT acl/auth-method", {"Name": "jwt", "Type": "jwt", "Config": _JWT}),
    Step("", "PUT acl/binding-rule", _BINDING, saves={"rule": "ID"}),
    Step("", "POST peering/token", {"PeerName": "east"}),
]

_ON_DB = "filter=Node==db"
READS = [
    *_gets("ACL.AuthMethodList", "acl/auth-methods"),
    *_gets("ACL.AuthMethodRead", "acl/auth-method/jwt", "acl/auth-method/none"),
    Step(
        "ACL.Authorize",
        "POST internal/acl/authorize",
        [{"Resource": "key", "Segment": "app/a", "Access": "read"}],
    ),
    *_gets("ACL.BindingRuleList", "acl/binding-rules?authmethod=jwt"),
    *_gets(
        "ACL.BindingRuleRead", "acl/binding-rule/$rule", f"acl/binding-rule/{MISSING}"
    ),
    _rpc("ACL.PolicyBatchRead", PolicyIDs=["$policy", MISSING]),
    *_gets("ACL.PolicyList", "acl/policies"),
    *_gets(
        "ACL.PolicyRead",
        "acl/policy/$policy",
        "acl/policy/name/p",
        f"acl/policy/{MISSING}",
        "acl/policy/name/none",
    ),
    _rpc("ACL.PolicyResolve", PolicyIDs=["$policy"]),
    *_gets("ACL.ReplicationStatus", "acl/replication"),
    _rpc("ACL.RoleBatchRead", RoleIDs=["$role", MISSING]),
    *_gets("ACL.RoleList", "acl/roles", "acl/roles?policy=$policy"),
    *_gets("ACL.RoleRead", "acl/role/$role", "acl/role/name/r", f"acl/role/{MISSING}"),
    _rpc("ACL.RoleResolve", RoleIDs=["$role"]),
    _rpc("ACL.TokenBatchRead", AccessorIDs=[_ACCESSOR, MISSING]),
    *_gets("ACL.TokenList", "acl/tokens", "acl/tokens?role=$role"),
    *_gets(
        "ACL.TokenRead",
        f"acl/token/{_ACCESSOR}",
        f"acl/token/{_ACCESSOR}?expanded=true",
        "acl/token/self",
        f"acl/token/{MISSING}",
    ),
    *_gets(
        "Catalog.GatewayServices",
        "catalog/gateway-services/inbound",
        "catalog/gateway-services/outbound",
    ),
    *_gets("Catalog.ListDatacenters", "catalog/datacenters"),
    *_gets(
        "Catalog.ListNodes",
        "catalog/nodes?node-meta=rack:r1",
        f"catalog/nodes?{_ON_DB}&near=db",
        "catalog/nodes?filter=None==1",
    ),
    *_gets(
        "Catalog.ListServices",
        "catalog/services",
        "catalog/services?filter=ServiceName==orders",
        "catalog/services?node-meta=a:b",
    ),
    *_gets(
        "Catalog.NodeServiceList",
        "catalog/node-services/db",
        "catalog/node-services/none",
    ),
    *_gets("Catalog.NodeServices", "catalog/node/db", "catalog/node/none"),
    _rpc("Catalog.ServiceList"),
    *_gets(
        "Catalog.ServiceNodes",
        "catalog/service/orders?tag=a",
        "catalog/service/ports",
        "catalog/service/none",
        "catalog/connect/orders",
        "catalog/connect/orders?merge-central-config",
    ),
    _rpc("Catalog.VirtualIPForService", ServiceName="orders"),
    *_gets(
        "ConfigEntry.Get",
        *(f"config/{one['Kind']}/{one['Name']}" for one in _ENTRIES),
        "config/service-defaults/none",
    ),
    *_gets(
        "ConfigEntry.List",
        "config/service-intentions",
        "config/service-router",
        "config/service-defaults?filter=Name==api",
    ),
    _rpc("ConfigEntry.ListAll", Kinds=["service-defaults", "service-resolver"]),
    _rpc(
        "ConfigEntry.ResolveServiceConfig",
        Name="api",
        UpstreamServiceNames=[{"ServiceName": {"Name": "api"}}],
    ),
    *_gets("ConnectCA.ConfigurationGet", "connect/ca/configuration"),
    *_gets("ConnectCA.Roots", "connect/ca/roots"),
    *_gets("Coordinate.ListDatacenters", "coordinate/datacenters"),
    *_gets("Coordinate.ListNodes", "coordinate/nodes"),
    *_gets("Coordinate.Node", "coordinate/node/db", "coordinate/node/none"),
    *_gets(
        "DiscoveryChain.Get",
        "discovery-chain/api",
        "discovery-chain/orders?compile-dc=dc2",
    ),
    Step(
        "DiscoveryChain.Get",
        "POST discovery-chain/orders",
        {"OverrideConnectTimeout": "7s"},
    ),
    *_gets(
        "FederationState.Get",
        "internal/federation-state/dc1",
        "internal/federation-state/none",
    ),
    *_gets("FederationState.List", "internal/federation-states"),
    *_gets(
        "FederationState.ListMeshGateways", "internal/federation-states/mesh-gateways"
    ),
    *_gets(
        "Health.ChecksInState", f"health/state/any?{_ON_DB}", "health/state/warning"
    ),
    *_gets("Health.NodeChecks", "health/node/db", "health/node/none"),
    *_gets("Health.ServiceChecks", "health/checks/orders", "health/checks/none"),
    *_gets(
        "Health.ServiceNodes",
        *(
            f"health/{path}"
            for path in (
                "service/orders?passing",
                "service/ports",
                "service/none",
                "service/orders?index=1",
                "service/ports?index=1",
                "service/orders?cached",
                "service/orders?peer=east",
                "connect/orders",
                "connect/orders?index=1",
                "ingress/orders",
            )
        ),
    ),
    *_gets(
        "Intention.Check",
        *(
            f"connect/intentions/check?source=orders&destination={name}"
            for name in ("billing", "api")
        ),
    ),
    *_gets(
        "Intention.Get",
        "connect/intentions/$intention",
        f"connect/intentions/{MISSING}",
        "connect/intentions/exact?source=orders&destination=billing",
        "connect/intentions/exact?source=a&destination=b",
    ),
    *_gets(
        "Intention.List",
        "connect/intentions",
        "connect/intentions?filter=SourceName==web",
    ),
    *_gets(
        "Intention.Match",
        *(
            f"connect/intentions/match?by={by}"
            for by in (
                "destination&name=billing",
                "destination&name=api",
                "source&name=web",
                "source&name=orders&name=none",
            )
        ),
    ),
    Step(
        "Intention.Match",
        "POST agent/connect/authorize",
        {
            "Target": "guarded",
            "ClientCertURI": "spiffe://$domain/ns/default/dc/dc1/svc/orders",
        },
    ),
    *_gets("Internal.CatalogOverview", "internal/ui/catalog-overview"),
    _rpc("Internal.ExportedPeeredServices"),
    *_gets(
        "Internal.ExportedServicesForPeer",
        "internal/ui/exported-services?peer=east",
        "internal/ui/exported-services?peer=none",
    ),
    *_gets("Internal.GatewayIntentions", "internal/ui/gateway-intentions/outbound"),
    *_gets("Internal.GatewayServiceDump", "internal/ui/gateway-services-nodes/inbound"),
    _rpc("Internal.IntentionUpstreams", ServiceName="orders"),
    _rpc("Internal.IntentionUpstreamsDestination", ServiceName="orders"),
    *_gets(
        "Internal.KeyringOperation",
        "operator/keyring",
        "operator/keyring?local-only=true",
    ),
    *_gets("Internal.NodeDump", f"internal/ui/nodes?{_ON_DB}"),
    *_gets("Internal.NodeInfo", "internal/ui/node/db", "internal/ui/node/none"),
    _rpc("Internal.PeeredUpstreams"),
    *_gets("Internal.ServiceDump", "internal/ui/services?filter=Node.Node==db"),
    _rpc(
        "Internal.ServiceGateways",
        ServiceName="bank",
        ServiceKind="terminating-gateway",
    ),
    *_gets("Internal.ServiceTopology", "internal/ui/service-topology/orders?kind="),
    *_gets(
        "KVS.Get",
        "kv/app/a",
        "kv/app/a?stale",
        "kv/app/a?consistent",
        "kv/app/a?index=1",
        "kv/app/b/c",
        "kv/none",
    ),
    *_gets("KVS.List", "kv/app/?recurse", "kv/none?recurse"),
    *_gets("KVS.ListKeys", "kv/app/?keys&separator=/", "kv/none?keys"),
    *_gets("Operator.AutopilotGetConfiguration", "operator/autopilot/configuration"),
    *_gets("Operator.AutopilotState", "operator/autopilot/state"),
    *_gets("Operator.RaftGetConfiguration", "operator/raft/configuration"),
    *_gets("Operator.ServerHealth", "operator/autopilot/health"),
    *_gets("Operator.Usage", "operator/usage", "operator/usage?global"),
    *_gets("Peering.ExportedServices", "exported-services"),
    *_gets("Peering.List", "peerings", "peering/east", "peering/none"),
    *_gets(
        "PreparedQuery.Execute",
        "query/q/execute",
        "query/far/execute",
        "query/none/execute",
    ),
    _rpc("PreparedQuery.ExecuteRemote", Query={"Service": {"Service": "orders"}}),
    *_gets("PreparedQuery.Explain", "query/q/explain", "query/none/explain"),
    *_gets("PreparedQuery.Get", "query/$query", f"query/{MISSING}", "query/q"),
    *_gets("PreparedQuery.List", "query"),
    *_gets("Session.Get", "session/info/$session", f"session/info/{MISSING}"),
    *_gets("Session.List", "session/list"),
    *_gets("Session.NodeSessions", "session/node/db", "session/node/none"),
    *_gets("Status.Leader", "status/leader"),
    *_gets("Status.Peers", "status/peers"),
    _rpc("Status.Ping"),
    _rpc("Status.RaftStats"),
    Step(
        "Txn.Read",
        "PUT txn",
        [
            _txn("KV", "get-tree", Key="app/"),
            _txn("KV", "get-or-empty", Key="app/a-none"),
        ],
        "of keys",
    ),
    Step(
        "Txn.Read",
        "PUT txn",
        [
            _txn("Node", "get", Node={"Node": "db"}),
            _txn("Service", "get", Node="db", Service={"ID": "ports-1"}),
            _txn("Check", "get", Check={"Node": "db", "CheckID": "orders"}),
        ],
        "of the catalog",
    ),
    Step("Txn.Read", "PUT txn", [_txn("KV", "get", Key="none")], "of a missing key"),
]

_NEW_KEY = {"Key": "YW5vdGhlciAxNiBieXRlcw=="}
_NEW_NODE = {"Node": "new", "Address": "127.0.0.78"}
_NEW_SERVICE = {"ID": "new", "Service": "new", "Ports": _PORTS}
_NEW_CHECK = {
    "Node": "new",
    "CheckID": "c",
    "Name": "c",
    "Definition": {"TCP": "127.0.0.1:1", "Interval": "9s"},
}
_NEW_QUERY = {
    "Name": "new",
    "Service": {"Service": "orders", "Failover": {"Targets": [{"Datacenter": "dc2"}]}},
}
_NEW_INTENTION = {"SourceName": "a", "DestinationName": "new", "Action": "allow"}
_TEMPLATED = [{"TemplateName": "builtin/service", "TemplateVariables": {"Name": "a"}}]
_EXACT = "connect/intentions/exact?source=a&destination=new"
_CA = {
    "Provider": "consul",
    "Config": {
        "LeafCertTTL": "72h",
        "IntermediateCertTTL": "8760h",
        "RootCertTTL": "87600h",
    },
}
_AUTOPILOT = {
    "CleanupDeadServers": True,
    "LastContactThreshold": "30s",
    "MaxTrailingLogs": 300,
    "ServerStabilizationTime": "1s",
}


def _life(kind, path, body, key="ID"):
    """Return the steps that create, change and delete an ACL object."""
    own, changed = f"{path}/$new", body | {"Description": "changed"}
    return [
        Step(f"ACL.{kind}Set", f"PUT {path}", body, saves={"new": key}, effect=own),
        Step(f"ACL.{kind}Set", f"PUT {own}", changed, effect=own),
        Step(f"ACL.{kind}Delete", f"DELETE {own}", effect=own),
        Step(f"ACL.{kind}Set", f"PUT {path}/{MISSING}", changed),
        Step(f"ACL.{kind}Delete", f"DELETE {path}/{MISSING}"),
    ]


WRITES = [
    *_life(
        "AuthMethod",
        "acl/auth-method",
        {"Name": "new", "Type": "jwt", "Config": _JWT, "MaxTokenTTL": "1h"},
        "Name",
    )[:3],
    Step(
        "ACL.AuthMethodSet",
        "PUT acl/auth-method",
        {"Name": "bad", "Type": "none"},
        "invalid",
    ),
    Step("ACL.AuthMethodDelete", "DELETE acl/auth-method/none"),
    *_life("BindingRule", "acl/binding-rule", _BINDING),
    *_life("Policy", "acl/policy", {"Name": "new", "Rules": _RULES}),
    Step("ACL.PolicySet", "PUT acl/policy", {"Name": "p"}, "repeated"),
    *_life("Role", "acl/role", {"Name": "new", "TemplatedPolicies": _TEMPLATED}),
    *_life(
        "Token",
        "acl/token",
        {"Local": True, "Policies": [{"Name": "p"}], "TemplatedPolicies": _TEMPLATED},
        "AccessorID",
    ),
    Step("ACL.TokenSet", "PUT acl/token", {"Policies": [{"Name": "none"}]}, "invalid"),
    Step(
        "ACL.TokenClone",
        f"PUT acl/token/{_ACCESSOR}/clone",
        {"Description": "d"},
        saves={"clone": "AccessorID"},
    ),
    Step("ACL.TokenDelete", "DELETE acl/token/$clone"),
    Step("ACL.TokenClone", f"PUT acl/token/{MISSING}/clone", {}),
    Step("ACL.BootstrapTokens", "PUT acl/bootstrap"),
    Step(
        "ACL.Login",
        "POST acl/login",
        {"AuthMethod": "jwt", "BearerToken": "$jwt", "Meta": {"a": "b"}},
        saves={"login": "SecretID"},
        token="$none",
    ),
    Step("ACL.Logout", "POST acl/logout", token="$login"),
    Step(
        "ACL.Login",
        "POST acl/login",
        {"AuthMethod": "jwt", "BearerToken": "x"},
        "invalid",
        token="$none",
    ),
    Step(
        "ACL.Login",
        "POST acl/login",
        {"AuthMethod": "none", "BearerToken": "$jwt"},
        "without a method",
        token="$none",
    ),
    Step("ACL.Logout", "POST acl/logout", label="without a login"),
    _rpc("AutoEncrypt.Sign", CSR="$agent_csr"),
    Step(
        "AutoConfig.InitialConfiguration",
        body={"Node": "new", "JWT": "$jwt", "CSR": "$agent_csr"},
        token="$none",
    ),
    Step(
        "AutoConfig.InitialConfiguration",
        body={"Node": "new", "JWT": "x"},
        label="invalid",
        token="$none",
    ),
    Step(
        "Catalog.Register",
        "PUT catalog/register",
        _NEW_NODE | {"Datacenter": "$dc", "Service": _NEW_SERVICE, "Check": _NEW_CHECK},
        effect="health/service/new",
    ),
    Step(
        "Catalog.Register",
        "PUT catalog/register",
        {"Datacenter": "$dc", "Node": "new"},
        "invalid",
    ),
    Step(
        "Catalog.Deregister",
        "PUT catalog/deregister",
        {"Datacenter": "$dc", "Node": "new"},
        effect="catalog/node/new",
    ),
    Step(
        "Catalog.Deregister",
        "PUT catalog/deregister",
        {"Datacenter": "$dc", "Node": "db", "ServiceID": "none"},
        "missing",
    ),
    Step(
        "ConfigEntry.Apply",
        "PUT config",
        _entry("service-defaults", "new", Protocol="grpc", MaxInboundConnections=3),
        effect="config/service-defaults/new",
    ),
    Step("ConfigEntry.Apply", "PUT config?cas=1", _entry("service-defaults", "new")),
    Step(
        "ConfigEntry.Apply",
        "PUT config",
        _entry("service-router", "orders", Routes=[]),
        "invalid",
    ),
    Step(
        "ConfigEntry.Delete",
        "DELETE config/service-defaults/new?cas=1",
        effect="config/service-defaults/new",
    ),
    Step(
        "ConfigEntry.Delete",
        "DELETE config/service-defaults/new",
        effect="config/service-defaults/new",
    ),
    Step("ConfigEntry.Delete", "DELETE config/service-defaults/none"),
    Step(
        "ConnectCA.ConfigurationSet",
        "PUT connect/ca/configuration",
        _CA,
        effect="connect/ca/configuration",
    ),
    Step(
        "ConnectCA.ConfigurationSet",
        "PUT connect/ca/configuration",
        _CA | {"State": {"a": "b"}},
        "invalid",
    ),
    *_gets("ConnectCA.Sign", "agent/connect/ca/leaf/web"),
    _rpc("ConnectCA.Sign", CSR="$service_csr"),
    _rpc("ConnectCA.SignIntermediate", CSR="$ca_csr"),
    Step("Coordinate.Update", "PUT coordinate/update", {"Node": "db", "Coord": _COORD}),
    Step(
        "Coordinate.Update",
        "PUT coordinate/update",
        {"Node": "db", "Coord": _COORD | {"Vec": [1.0]}},
        "invalid",
    ),
    _rpc("FederationState.Apply", Op="delete", State={"Datacenter": "dc9"}),
    Step(
        "Intention.Apply",
        "POST connect/intentions",
        _NEW_INTENTION,
        saves={"new": "ID"},
        effect=_EXACT,
    ),
    Step("Intention.Apply", "POST connect/intentions", _NEW_INTENTION, "repeated"),
    Step(
        "Intention.Apply",
        "PUT connect/intentions/$new",
        _NEW_INTENTION | {"Action": "deny"},
        effect=_EXACT,
    ),
    Step("Intention.Apply", "DELETE connect/intentions/$new", effect=_EXACT),
    Step("Intention.Apply", f"DELETE connect/intentions/{MISSING}"),
    Step("Intention.Apply", f"PUT {_EXACT}", {"Action": "deny"}, effect=_EXACT),
    Step("Intention.Apply", f"DELETE {_EXACT}", effect=_EXACT),
    Step(
        "Internal.AssignManualServiceVIPs",
        "PUT internal/service-virtual-ip",
        {"Service": "orders", "ManualVIPs": ["127.0.0.79"]},
    ),
    Step("Internal.EventFire", "PUT event/fire/deploy?service=web", b"payload"),
    Step(
        "Internal.KeyringOperation",
        "POST operator/keyring",
        _NEW_KEY,
        effect="operator/keyring",
    ),
    Step("Internal.KeyringOperation", "PUT operator/keyring", {"Key": GOSSIP_KEY}),
    Step(
        "Internal.KeyringOperation",
        "DELETE operator/keyring",
        _NEW_KEY,
        effect="operator/keyring",
    ),
    Step(
        "Session.Apply",
        "PUT session/create",
        {
            "Node": "db",
            "NodeChecks": [],
            "ServiceChecks": [{"ID": "orders"}],
            "TTL": "1h",
            "LockDelay": "1ms",
        },
        saves={"new": "ID"},
        effect="session/info/$new",
    ),
    Step("Session.Apply", "PUT session/create", {"Node": "none"}, "invalid"),
    Step("Session.Renew", "PUT session/renew/$new"),
    Step("Session.Renew", f"PUT session/renew/{MISSING}"),
    Step("KVS.Apply", "PUT kv/new?flags=3", b"\xff", effect="kv/new"),
    Step("KVS.Apply", "PUT kv/new?cas=0", b"b"),
    Step("KVS.Apply", "PUT kv/new?acquire=$new", b"c", effect="kv/new"),
    Step("KVS.Apply", f"PUT kv/new?acquire={MISSING}"),
    Step("KVS.Apply", "PUT kv/new?release=$new", effect="kv/new"),
    Step("KVS.Apply", "DELETE kv/new?cas=1"),
    Step("KVS.Apply", "DELETE kv/new?recurse", effect="kv/new"),
    Step("Session.Apply", "PUT session/destroy/$new", effect="session/info/$new"),
    Step("Session.Apply", f"PUT session/destroy/{MISSING}"),
    Step(
        "Operator.AutopilotSetConfiguration",
        "PUT operator/autopilot/configuration",
        _AUTOPILOT,
        effect="operator/autopilot/configuration",
    ),
    Step(
        "Operator.AutopilotSetConfiguration",
        "PUT operator/autopilot/configuration?cas=1",
        _AUTOPILOT,
    ),
    # A success of the next three would change the paths.
    Step(
        "Operator.RaftRemovePeerByAddress",
        "DELETE operator/raft/peer?address=127.0.0.9:1",
    ),
    Step("Operator.RaftRemovePeerByID", f"DELETE operator/raft/peer?id={MISSING}"),
    Step("Operator.TransferLeader", f"POST operator/raft/transfer-leader?id={MISSING}"),
    Step("Peering.GenerateToken", "POST peering/token", {"PeerName": "$unique"}),
    Step(
        "Peering.Establish",
        "POST peering/establish",
        {"PeerName": "new", "PeeringToken": "e30="},
    ),
    Step("Peering.Delete", "DELETE peering/$unique"),
    Step(
        "PreparedQuery.Apply",
        "POST query",
        _NEW_QUERY,
        saves={"new": "ID"},
        effect="query/$new",
    ),
    Step("PreparedQuery.Apply", "POST query", _NEW_QUERY, "repeated"),
    Step(
        "PreparedQuery.Apply",
        "PUT query/$new",
        _NEW_QUERY | {"DNS": {"TTL": "5s"}},
        effect="query/$new",
    ),
    Step("PreparedQuery.Apply", "DELETE query/$new", effect="query/$new"),
    Step("PreparedQuery.Apply", f"DELETE query/{MISSING}"),
    Step(
        "Txn.Apply",
        "PUT txn",
        [
            _txn("KV", "set", Key="new", Value="/w=="),
            _txn("Node", "set", Node=_NEW_NODE),
            _txn("Service", "set", Node="new", Service=_NEW_SERVICE),
            _txn("Check", "set", Check=_NEW_CHECK),
        ],
        "that writes",
        effect="health/service/new",
    ),
    Step(
        "Txn.Apply",
        "PUT txn",
        [
            _txn("KV", "delete", Key="new"),
            _txn("KV", "check-index", Key="app/a", Index=1),
        ],
        "that fails",
        effect="kv/new",
    ),
    Step(
        "Txn.Apply",
        "PUT txn",
        [_txn("KV", "delete", Key="new"), _txn("Node", "delete", Node=_NEW_NODE)],
        "that deletes",
        effect="catalog/node/new",
    ),
]
"""Each path gets these steps in order, and they leave the data as it was."""

SETTLED = {
    "coordinate/node/db": bool,
    "internal/federation-states": lambda states: (
        [bool(one["MeshGateways"]) for one in states] == [True, True]
    ),
}
"""The reads that show when a leader's background tasks have seen the seeded data."""
