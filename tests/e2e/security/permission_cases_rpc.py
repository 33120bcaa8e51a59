"""At least one request for each RPC method, with arguments by their wire names."""

from oidc_providers import CLI_REDIRECT
from permission_agent import COORD, GOSSIP_KEY, JWT_CONFIG
from permission_case import Case

AUTH_METHOD = {"Name": "$name", "Type": "jwt", "Config": JWT_CONFIG}
BINDING_RULE = {"AuthMethod": "$method", "BindType": "service", "BindName": "web"}
CA_CONFIG = {"Provider": "consul", "Config": {"LeafCertTTL": "48h"}}
NEW_NODE = {"Node": "$name", "Address": "127.0.0.78"}
NEW_SERVICE = {"Node": "$node", "SkipNodeUpdate": True, "Service": {"Service": "new"}}
OLD_SERVICE = {"Node": "$node", "ServiceID": "$node"}
NEW_QUERY = {"Name": "$name", "Service": {"Service": "orders"}}
INTENTION = {"SourceName": "web", "DestinationName": "$name", "Action": "allow"}
ENTRIES = {
    "service:write": {"Kind": "service-defaults", "Name": "$name"},
    "intention:write": {
        "Kind": "service-intentions",
        "Name": "$name",
        "Sources": [{"Name": "web", "Action": "deny"}],
    },
    "mesh:write": {"Kind": "proxy-defaults", "Name": "global"},
}
ROUTE = {"Kind": "service-resolver", "Name": "$name", "Redirect": {"Service": "orders"}}
ROUTE_NEEDS = "service:write service:read"
NO_PEER = "not found in the Raft configuration"
NO_OTHER_SERVER = "there is no other voter"

_ORDERS = {"ServiceName": "orders"}
_NODE = {"Node": "db-node"}
_PERMISSION = {"Resource": "key", "Segment": "app", "Access": "read"}
_BY_ACCESSOR = {"TokenID": "$accessor", "TokenIDType": "accessor"}
_SECRET = {"needs": "acl:write", "shows": "$secret"}


def _match(name):
    entries = [{"Namespace": "default", "Name": name}]
    return {"Match": {"Type": "destination", "Entries": entries}}


def _ops(kind, verb, **fields):
    return {"Ops": [{kind: {"Verb": verb, **fields}}]}


_LANES = {"Service": "ORDERS", "Until": 1 << 62, "Slots": 1}
RPC_CASES = [
    Case("ACL.AdviceCheck", {"AccessorID": "$advised", "Rules": ""}),
    Case("ACL.AdviceList"),
    Case("ACL.AdviceRead", {"AccessorID": "$advised"}),
    Case("ACL.AdviceReport", {"Uses": b"\x91\xa0"}),
    Case("ACL.AdviceUses"),
    Case("Intention.Advice", shows="billing"),
    Case("Intention.AdviceUses", shows="billing"),
    Case("ACL.Apply", {"Op": "set", "ACL": {"Type": "client"}}),
    Case("ACL.AuthMethodDelete", {"AuthMethodName": "$method"}),
    Case("ACL.AuthMethodList"),
    Case("ACL.AuthMethodRead", {"AuthMethodName": "$method"}),
    Case("ACL.AuthMethodSet", {"AuthMethod": AUTH_METHOD}),
    Case("ACL.Authorize", {"Requests": [_PERMISSION]}),
    Case("ACL.BindingRuleDelete", {"BindingRuleID": "$rule"}),
    Case("ACL.BindingRuleList"),
    Case("ACL.BindingRuleRead", {"BindingRuleID": "$rule"}),
    Case("ACL.BindingRuleSet", {"BindingRule": BINDING_RULE}),
    Case("ACL.Bootstrap", error="ACL support disabled"),
    Case("ACL.Explain", {"Question": _PERMISSION}),
    Case("ACL.Get", {"ACL": "$legacy"}, shows="$name", forged=("legacy", "$unknown")),
    Case("ACL.GetPolicy", error="ACL support disabled"),
    Case("ACL.List"),
    Case(
        "ACL.Login",
        {"Auth": {"AuthMethod": "$bound_method", "BearerToken": "$jwt"}},
        forged=("jwt", "$forged_jwt"),
    ),
    Case("ACL.Logout", token="$login", forged=("login", "$other_secret")),
    Case(
        "ACL.OIDCAuthURL", {"AuthMethod": "$oidc_method", "RedirectURI": CLI_REDIRECT}
    ),
    Case(
        "ACL.OIDCCallback",
        {"AuthMethod": "$oidc_method", "State": "$oidc_state", "Code": "$oidc_code"},
        forged=("oidc_code", "$unknown"),
    ),
    Case("ACL.OIDCMethodList"),
    Case("ACL.PolicyBatchRead", {"PolicyIDs": ["$policy"]}),
    Case("ACL.PolicyDelete", {"PolicyID": "$policy"}),
    Case("ACL.PolicyList"),
    Case("ACL.PolicyRead", {"PolicyID": "$policy"}),
    Case(
        "ACL.PolicyResolve",
        {"PolicyIDs": ["$policy"]},
        shows="$name",
        token="$secret",
        forged=("secret", "$other_secret"),
    ),
    Case("ACL.PolicySet", {"Policy": {"Name": "$name"}}),
    Case("ACL.ReplicationStatus"),
    Case("ACL.RoleBatchRead", {"RoleIDs": ["$role"]}),
    Case("ACL.RoleDelete", {"RoleID": "$role"}),
    Case("ACL.RoleList"),
    Case("ACL.RoleRead", {"RoleID": "$role"}),
    Case(
        "ACL.RoleResolve",
        {"RoleIDs": ["$role"]},
        shows="$name",
        token="$secret",
        forged=("secret", "$other_secret"),
    ),
    Case("ACL.RoleSet", {"Role": {"Name": "$name"}}),
    Case("ACL.TokenBatchRead", {"AccessorIDs": ["$accessor"]}),
    Case("ACL.TokenBatchRead", {"AccessorIDs": ["$accessor"]}, **_SECRET),
    Case("ACL.TokenClone", {"ACLToken": {"AccessorID": "$accessor"}}),
    Case("ACL.TokenDelete", {"TokenID": "$accessor"}),
    Case("ACL.TokenList"),
    Case("ACL.TokenList", **_SECRET),
    Case("ACL.TokenRead", _BY_ACCESSOR),
    Case("ACL.TokenRead", _BY_ACCESSOR, **_SECRET),
    Case("ACL.TokenSet", {"Create": True}),
    Case("Area.Apply", {"Op": "delete", "Area": {"ID": "$area"}}),
    Case("Area.Join", {"ID": "$area", "Addresses": ["127.0.0.1:1"]}),
    Case("Area.List"),
    Case("Area.Members", {"ID": "$area"}),
    Case(
        "AutoConfig.InitialConfiguration",
        {"Node": "new-node", "JWT": "$jwt"},
        forged=("jwt", "$forged_jwt"),
    ),
    Case("AutoEncrypt.Sign", {"CSR": "$agent_csr"}),
    Case("Catalog.Deregister", {"Node": "$node"}, needs="node:write"),
    Case(
        "Catalog.Deregister",
        OLD_SERVICE,
        needs="service:write",
        alternative="node:write",
    ),
    Case("Catalog.GatewayServices", {"ServiceName": "inbound"}, shows="orders"),
    Case("Catalog.ListDatacenters"),
    Case("Catalog.ListNodes", shows="db-node"),
    Case("Catalog.ListServices", shows="orders"),
    Case("Catalog.NodeServiceList", _NODE, shows="orders"),
    Case("Catalog.NodeServices", _NODE, shows="orders"),
    Case("Catalog.Register", NEW_NODE, needs="node:write"),
    Case("Catalog.Register", NEW_SERVICE, needs="service:write"),
    Case("Catalog.ServiceList", shows="orders"),
    Case("Catalog.ServiceNodes", _ORDERS, shows="orders"),
    Case("Catalog.VirtualIPForService", _ORDERS),
    *(
        Case(method, {"Op": op, "Entry": entry}, needs=needs)
        for method, op in (
            ("ConfigEntry.Apply", "upsert"),
            ("ConfigEntry.Delete", "delete"),
        )
        for needs, entry in ENTRIES.items()
    ),
    Case("ConfigEntry.Apply", {"Op": "upsert", "Entry": ROUTE}, needs=ROUTE_NEEDS),
    *(
        Case(method, {"Kind": kind, "Name": name}, needs=needs, shows=shows)
        for method in ("ConfigEntry.Get", "ConfigEntry.List", "ConfigEntry.ListAll")
        for kind, name, needs, shows in (
            ("service-defaults", "broken", "service:read", "repair-team"),
            ("service-intentions", "billing", "intention:read", "needs-bills"),
            ("exported-services", "default", "mesh:read", "east"),
        )
    ),
    Case("ConfigEntry.ResolveServiceConfig", {"Name": "orders"}),
    Case("ConnectCA.ConfigurationGet"),
    Case("ConnectCA.ConfigurationSet", {"Config": CA_CONFIG}),
    Case("ConnectCA.Roots"),
    Case("ConnectCA.Sign", {"CSR": "$service_csr"}, needs="service:write"),
    Case("ConnectCA.Sign", {"CSR": "$agent_csr"}, needs="node:write"),
    Case("ConnectCA.SignIntermediate", {"CSR": "$ca_csr"}),
    Case("Coordinate.ListDatacenters"),
    Case("Coordinate.ListNodes", shows="db-node"),
    Case("Coordinate.Node", _NODE),
    Case("Coordinate.RoundTrips", {"Node": "node-1.dc1", "Peer": "node-1.dc1"}),
    Case("Coordinate.Update", {"Node": "db-node", "Coord": COORD}),
    Case("DiscoveryChain.Get", {"Name": "orders"}),
    Case("FederationState.Apply", {"Op": "upsert", "State": {"Datacenter": "dc8"}}),
    Case("FederationState.Get", {"TargetDatacenter": "dc9"}),
    Case("FederationState.List"),
    Case("FederationState.ListMeshGateways", shows="far-gateway"),
    Case("Health.ChecksInState", {"State": "any"}, shows="orders-check"),
    Case("Health.NodeChecks", _NODE, shows="orders-check"),
    Case("Health.ServiceChecks", _ORDERS, shows="orders-check"),
    Case("Health.ServiceNodes", _ORDERS, shows="orders"),
    Case("Intention.Apply", {"Op": "create", "Intention": INTENTION}),
    Case("Intention.Check", {"Check": {"SourceName": "a", "DestinationName": "b"}}),
    Case("Intention.Get", {"IntentionID": "$intention"}),
    Case("Intention.List", shows="needs-bills"),
    Case("Intention.Match", _match("billing")),
    Case("Internal.AssignManualServiceVIPs", {"Service": "orders"}),
    Case("Internal.Timeline", {"Limit": 1000}, needs="key:read", shows="database-url"),
    Case("Internal.Timeline", _LANES, needs="node:read service:read", shows="orders"),
    Case("Operator.ServerCharts", {"Until": 1, "Slots": 1}, shows="MemoryBytes"),
    Case("Internal.Changes", needs="key:read", shows="database-url"),
    Case("Internal.Changes", needs="node:read", shows="db-node"),
    Case("Internal.Changes", needs="node:read service:read", shows="orders"),
    Case("Internal.EventFire", {"Name": "restart"}),
    Case("Internal.GatewayIntentions", _match("outbound"), shows="needs-bills"),
    Case("Internal.GatewayServiceDump", {"ServiceName": "inbound"}, shows="db-node"),
    Case("Internal.IntentionUpstreams", _ORDERS, shows="billing"),
    Case("Internal.ExportedPeeredServices", shows="orders"),
    Case("Internal.ExportedServicesForPeer", {"PeerName": "east"}, shows="orders"),
    Case("Peering.Delete", {"Name": "west"}),
    Case(
        "Peering.Establish",
        {"PeerName": "$name", "PeeringToken": "e30="},
        error="server addresses value is empty",
    ),
    Case(
        "Peering.ExchangeSecret",
        {"PeerID": "$peering_id", "EstablishmentSecret": "$peering_secret"},
        forged=("peering_secret", "$unknown"),
    ),
    Case("Peering.ExportedServices"),
    Case("Peering.GenerateToken", {"PeerName": "$name"}),
    Case("Peering.ImportedServices"),
    Case("Peering.List"),
    Case("Peering.TrustBundle", {"Name": "west"}),
    Case("Peering.TrustBundles", _ORDERS),
    Case("Internal.CatalogOverview", shows="orders"),
    Case("Operator.Usage"),
    Case("Internal.IntentionUpstreamsDestination", _ORDERS, shows="outside-bank"),
    Case(
        "Internal.ServiceGateways",
        {"ServiceName": "outside-bank", "ServiceKind": "terminating-gateway"},
        shows="outside-exit",
    ),
    Case("Internal.PeeredUpstreams"),
    Case(
        "Internal.CatalogProxy",
        _NODE | {"ServiceID": "orders-proxy-instance"},
        shows="billing",
    ),
    Case("Internal.KeyringOperation", {"Operation": "list"}, needs="keyring:read"),
    Case(
        "Internal.KeyringOperation",
        {"Operation": "use", "Key": GOSSIP_KEY},
        needs="keyring:write",
    ),
    Case("Internal.Neighbors"),
    Case("Internal.KeyringRelay", {"Operation": "list"}, needs="keyring:read"),
    Case(
        "Internal.KeyringRelay",
        {"Operation": "use", "Key": GOSSIP_KEY},
        needs="keyring:write",
    ),
    Case("Internal.NodeDump", shows="orders"),
    Case("Internal.NodeInfo", _NODE, shows="orders"),
    Case("Internal.ServiceDump", shows="orders-instance"),
    Case("Internal.ServiceTopology", _ORDERS, shows="db-node"),
    Case("KVS.Apply", {"Op": "set", "DirEnt": {"Key": "$name"}}),
    Case("KVS.Diff", {"Key": "app/database-url", "Limit": 1}),
    Case("KVS.Get", {"Key": "app/database-url"}),
    Case("KVS.History", {"Key": "app/database-url", "Limit": 1}),
    Case("KVS.HistoryConfigure", {"Retention": {"Prefix": "app/"}}),
    Case("KVS.HistoryPoint", {"Key": "app/database-url", "Ago": 1}),
    Case("KVS.HistoryPrefixes", {}),
    Case("KVS.HistoryPurge", {"Key": "app/database-url"}),
    Case("KVS.List", {"Key": "app/", "Limit": 100}, shows="database-url"),
    Case("KVS.Rollback", {"Key": "app/database-url", "At": {"Time": 2**62}}),
    Case("KVS.List", {"Key": "app/"}, shows="database-url"),
    Case("KVS.ListKeys", {"Prefix": "app/"}, shows="database-url"),
    Case("Operator.AutopilotGetConfiguration"),
    Case("Operator.AutopilotSetConfiguration", {"Config": {"MaxTrailingLogs": 250}}),
    Case("Operator.AutopilotState"),
    Case("Operator.FeatureGateGet"),
    Case("Operator.ListSegments"),
    Case("Operator.RaftGetConfiguration"),
    Case("Operator.RaftRemovePeerByAddress", {"Address": "127.0.0.9:1"}, error=NO_PEER),
    Case("Operator.RaftRemovePeerByID", {"ID": "$unknown"}, error=NO_PEER),
    Case("Operator.ReplicationStatus"),
    Case("Operator.ServerIdentities"),
    Case("Operator.ServerHealth"),
    Case("Operator.TransferLeader", error=NO_OTHER_SERVER),
    *(
        Case(
            "Override.Apply",
            {"Override": {"Name": "$name", kind: "$name", "Drain": True}},
            needs=f"{kind.lower()}:write",
        )
        for kind in ("Service", "Node")
    ),
    Case("Override.List", shows="switched"),
    Case("PreparedQuery.Apply", {"Op": "create", "Query": NEW_QUERY}),
    Case("PreparedQuery.Execute", {"QueryIDOrName": "$query"}, shows="orders-instance"),
    Case("PreparedQuery.ExecuteRemote", {"Query": NEW_QUERY}, shows="orders-instance"),
    Case("PreparedQuery.Explain", {"QueryIDOrName": "$query"}),
    Case("PreparedQuery.Get", {"QueryID": "$query"}),
    Case("PreparedQuery.List", shows="$query"),
    Case("Session.Apply", {"Op": "create", "Session": {"Node": "db-node"}}),
    Case("Session.Get", {"SessionID": "$session"}, shows="$session"),
    Case("Session.List", shows="$session"),
    Case("Session.NodeSessions", {"Node": "node-1"}, shows="$session"),
    Case("Session.Renew", {"SessionID": "$session"}),
    Case("Status.Leader"),
    Case("Status.LargeReply"),
    Case("Status.Identity"),
    Case("Status.LogRules"),
    Case("Status.Peers"),
    Case("Status.Ping"),
    Case("Status.RaftStats"),
    Case("Txn.Apply", _ops("KV", "set", DirEnt={"Key": "$name"}), needs="key:write"),
    Case("Txn.Apply", _ops("Node", "set", Node=NEW_NODE), needs="node:write"),
    Case(
        "Txn.Apply",
        _ops("Service", "set", Node="$node", Service={"Service": "new"}),
        needs="service:write",
    ),
    Case(
        "Txn.Read",
        _ops("KV", "get-tree", DirEnt={"Key": "app/"}),
        needs="key:read",
        shows="database-url",
    ),
    Case(
        "Txn.Read",
        _ops("Node", "get", Node=_NODE),
        needs="node:read",
        shows="127.0.0.77",
    ),
    Case(
        "Txn.Read",
        _ops("Service", "get", Node="db-node", Service={"ID": "billing-instance"}),
        needs="service:read",
        shows="Native",
    ),
]
