"""The arguments with which ``test_read_indexes.py`` calls each read method.

A new read method needs an entry in ``VARIANTS`` or in ``EXEMPT``.
"""

from __future__ import annotations

from log_histories import uuid
from random_writes import NARROW_POLICY

from pyconsul.types.acl import ACLAuthorizationRequest
from pyconsul.types.intentions import (
    IntentionMatchEntry,
    IntentionQueryCheck,
    IntentionQueryExact,
    IntentionQueryMatch,
)
from pyconsul.types.kv.history import Point
from pyconsul.types.kv.outline import OutlineQuery
from pyconsul.types.messages import EXCLUDE_CRITICAL, QuerySource, TxnKVOp, TxnOp
from pyconsul.types.prepared_queries import PreparedQuery, ServiceQuery
from pyconsul.types.records import DirEntry

_GOSSIP = "it reads gossip members, which have no Raft index"
_RAFT = "it reads the Raft node, not the state store"
_LEADER = "it reads the memory of a leader routine"
_ADVICE = "it reads the uses that each server records outside the Raft log"
_PEERS = "only servers call it, and it has no index or cache"
_TIMELINE = {"since": 1, "until": 1 << 62, "slots": 4, "limit": 3}
EXEMPT = {
    "ACL.AdviceCheck": _ADVICE,
    "ACL.AdviceList": _ADVICE,
    "ACL.AdviceRead": _ADVICE,
    "ACL.AdviceUses": _ADVICE,
    "ACL.GetPolicy": "it always fails",
    "ACL.OIDCMethodList": "it does not block, and no cache keeps it",
    "ACL.ReplicationStatus": _LEADER,
    "Area.Members": _GOSSIP,
    "Catalog.ListDatacenters": _GOSSIP,
    "Coordinate.ListDatacenters": _GOSSIP,
    "Coordinate.RoundTrips": _GOSSIP,
    "Intention.Advice": _ADVICE,
    "Intention.AdviceUses": _ADVICE,
    "Internal.Neighbors": _GOSSIP,
    "Internal.HistoryCopy": _PEERS,
    "Internal.HistoryCopyConfirm": _PEERS,
    "Internal.CatalogOverview": "it has no index",
    "KVS.HistoryPoint": "its result depends on the time, and no cache keeps it",
    "Operator.Usage": "it has the index of Internal.NodeDump",
    "Operator.AutopilotState": _LEADER,
    "Operator.FeatureGateGet": "its result never changes",
    "Operator.ListSegments": _GOSSIP,
    "Operator.RaftGetConfiguration": _RAFT,
    "Operator.ReplicationStatus": _LEADER,
    "Operator.ServerIdentities": "it asks other servers, and has no index or cache",
    "Operator.ServerCharts": "it reads metrics, and has no index or cache",
    "Operator.ServerHealth": _LEADER,
    "Status.Identity": "it does not block, and no cache keeps it",
    "Status.Leader": _RAFT,
    "Status.LargeReply": "it returns a constant",
    "Status.LogRules": "it returns version numbers and has no index or cache",
    "Status.Peers": _RAFT,
    "Status.Ping": "it returns a constant",
    "Status.RaftStats": _RAFT,
}
"""The read methods that return no replicated records, each with the reason."""


def match(side, *names):
    entries = [IntentionMatchEntry(name=name) for name in names]
    return {"match": IntentionQueryMatch(type=side, entries=entries)}


PLAIN = {}
ID = uuid(2)
META = {"node_meta_filters": {"env": "prod"}}
NEAR = {"source": QuerySource(node="n2")}
MERGED = {"merge_central_config": True}
A, B = {"service_name": "a"}, {"service_name": "B"}
GATEWAYS = [{"service_name": "exit"}, {"service_name": "door"}]
NODES = [{"node": "n1"}, {"node": "N2"}]
OVERRIDDEN = {"node": "n1", "overridden": True}
INSTANCES = [
    A,
    B,
    A | META,
    A | NEAR,
    A | {"service_tags": ["v1"], "tag_filter": True},
    A | {"connect": True},
    B | {"connect": True} | META,
    A | {"connect": True} | MERGED,
]
NODE_SERVICES = [
    *NODES,
    {"node": uuid(1)},
    {"node": uuid(1)[:8]},
    {"node": "n1", "filter": "v1 in Tags"},
]
SERVICE_LISTS = [PLAIN, META, {"filter": "NodeMeta.env == prod"}]
QUESTION = ACLAuthorizationRequest(resource="service", segment="b", access="read")
GET_TREE = TxnOp(kv=TxnKVOp(verb="get-tree", dir_ent=DirEntry(key="k/")))

VARIANTS = {
    "ACL.AuthMethodList": [PLAIN],
    "ACL.AuthMethodRead": [{"auth_method_name": "jwt"}],
    "ACL.Authorize": [{"requests": [QUESTION]}],
    "ACL.BindingRuleList": [PLAIN, {"auth_method": "jwt"}],
    "ACL.BindingRuleRead": [{"binding_rule_id": ID}],
    "ACL.Explain": [{"question": QUESTION}],
    "ACL.Get": [{"acl": uuid(3)}],
    "ACL.List": [PLAIN],
    "ACL.PolicyBatchRead": [{"policy_ids": [ID]}],
    "ACL.PolicyList": [PLAIN],
    "ACL.PolicyRead": [{"policy_id": ID}, {"policy_name": "narrow"}],
    "ACL.PolicyResolve": [{"policy_ids": [ID, NARROW_POLICY]}],
    "ACL.RoleBatchRead": [{"role_ids": [ID]}],
    "ACL.RoleList": [PLAIN, {"policy": ID}],
    "ACL.RoleRead": [{"role_id": ID}],
    "ACL.RoleResolve": [{"role_ids": [ID]}],
    "ACL.TokenBatchRead": [{"accessor_ids": ["a" + ID[1:]]}],
    "ACL.TokenList": [
        PLAIN,
        {"policy": ID},
        {"role": ID},
        {"only_counts_by": "policy"},
        {"only_counts_by": "role"},
    ],
    "ACL.TokenRead": [
        {"token_id": "a" + ID[1:], "token_id_type": "accessor"},
        {"token_id": ID, "token_id_type": "secret"},
        {"token_id": ID, "token_id_type": "secret", "expanded": True},
    ],
    "Area.List": [PLAIN],
    "Catalog.GatewayServices": GATEWAYS,
    "Catalog.ListNodes": [PLAIN, META, NEAR, {"filter": "Meta.env == prod"}],
    "Catalog.ListServices": SERVICE_LISTS,
    "Catalog.NodeServiceList": [{"node": "n1"}, {"node": "n1"} | MERGED],
    "Catalog.NodeServices": [*NODE_SERVICES, OVERRIDDEN],
    "Catalog.ServiceList": SERVICE_LISTS,
    "Catalog.ServiceNodes": [*INSTANCES, {"service_address": "10.1.1.1"}],
    "Catalog.VirtualIPForService": [A, B],
    "ConfigEntry.Get": [{"kind": "terminating-gateway", "name": "EXIT"}],
    "ConfigEntry.List": [{"kind": "service-intentions"}],
    "ConfigEntry.ListAll": [PLAIN],
    "ConfigEntry.ResolveServiceConfig": [{"name": "a", "upstreams": ["B", "c"]}],
    "ConnectCA.ConfigurationGet": [PLAIN],
    "ConnectCA.Roots": [PLAIN],
    "Coordinate.ListNodes": [PLAIN, {"only_nodes": ["n1"]}],
    "Coordinate.Node": NODES,
    "DiscoveryChain.Get": [
        {"name": "a"},
        {"name": "B"},
        {"name": "a", "evaluate_in_datacenter": "dc2"},
    ],
    "FederationState.Get": [{"target_datacenter": "dc2"}],
    "FederationState.List": [PLAIN],
    "FederationState.ListMeshGateways": [PLAIN],
    "Health.ChecksInState": [
        {"state": "any"} | NEAR,
        *({"state": state} for state in ("critical", "warning", "passing")),
        {"state": "critical"} | META,
        {"state": "any", "filter": "Status != passing"},
        {"state": "any", "filter": "Status != passing"} | META,
        {"state": "any"} | META,
        {"state": "any", "filter": "v1 in ServiceTags"},
    ],
    "Health.NodeChecks": [
        *NODES,
        OVERRIDDEN,
        OVERRIDDEN | {"with_node_drain": True},
        *(node | {"only_drains": True} for node in NODES),
    ],
    "Health.ServiceChecks": [A, B, A | META],
    "Health.ServiceNodes": [
        *INSTANCES,
        A | {"passing_only": True},
        B | {"health_filter_type": EXCLUDE_CRITICAL},
        A | {"filter": "Node.Meta.env == prod"},
        A | {"ingress": True},
        B | {"ingress": True},
        A | {"sameness_group": "g"},
        B | {"sameness_group": "G", "health_filter_type": EXCLUDE_CRITICAL},
    ],
    "Intention.Check": [
        {"check": IntentionQueryCheck(source_name=source, destination_name="a")}
        for source in "bc"
    ],
    "Intention.Get": [
        {"intention_id": uuid(1)},
        {"exact": IntentionQueryExact(source_name="b", destination_name="a")},
    ],
    "Intention.List": [
        PLAIN,
        {"legacy": True},
        {"filter": "Action == allow"},
        {"only_destination": "a"},
    ],
    "Intention.Match": [match("source", "a"), match("destination", "a", "B")],
    "Internal.Changes": [PLAIN],
    "Internal.Timeline": [_TIMELINE, _TIMELINE | {"service": "a"}],
    "Internal.GatewayIntentions": [match("destination", "exit")],
    "Internal.GatewayServiceDump": GATEWAYS,
    "Internal.IntentionUpstreams": [A, B],
    "Internal.IntentionUpstreamsDestination": [A, B],
    "Internal.ServiceGateways": [A | {"service_kind": "terminating-gateway"}],
    "Internal.NodeDump": [PLAIN, {"filter": "Meta.env == prod"}],
    "Internal.NodeInfo": NODES,
    "Internal.ServiceDump": [
        PLAIN,
        {"only_affected": True},
        {"only_around": "a"},
        {"only_around": "B"},
    ],
    "Internal.ServiceTopology": [
        A,
        B,
        {"service_name": "door", "service_kind": "ingress-gateway"},
    ],
    "KVS.Get": [{"key": "k"}, {"key": "k/d/1"}],
    "KVS.Diff": [
        {"key": "k/", "recurse": True, "old": Point(time=1000), "limit": 2},
    ],
    "KVS.History": [
        {"key": "k/", "recurse": True, "limit": 3},
        {"key": "k/d/1", "limit": 100},
    ],
    "KVS.HistoryPrefixes": [{}],
    "KVS.List": [
        *({"key": prefix} for prefix in ("", "k", "k/", "k/d/", "k/d/1")),
        {"key": "k", "limit": 1, "after": "k"},
        {"only_locked_by": "*"},
    ],
    "KVS.ListKeys": [
        {"prefix": "k/", "seperator": "/", "limit": 1},
        {"prefix": "", "seperator": "/"},
        {"prefix": "k/", "seperator": "/"},
        {"prefix": "k/d/"},
        {"only_outline": OutlineQuery(folder="k/", page_size=2)},
    ],
    "Internal.CatalogProxy": [
        {"node": "n1", "service_id": "s1"},
        {"node": "N2", "service_id": "s2"},
        {"node_id": uuid(1), "service_id": "s3"},
    ],
    "Internal.ExportedPeeredServices": [PLAIN],
    "Internal.ExportedServicesForPeer": [{"peer_name": "west"}],
    "Internal.PeeredUpstreams": [PLAIN],
    "Operator.AutopilotGetConfiguration": [PLAIN],
    "Override.List": [
        PLAIN,
        {"name": "r1"},
        {"service": "a"},
        {"service": "a", "with_instances": True},
        {"node": "n1"},
    ],
    "Peering.ExportedServices": [PLAIN, {"name": "west"}],
    "Peering.ImportedServices": [PLAIN],
    "Peering.List": [PLAIN, {"name": "west"}],
    "Peering.TrustBundle": [{"name": "west"}, {"name": "east"}],
    "Peering.TrustBundles": [A, {"kind": "mesh-gateway"}],
    "PreparedQuery.Execute": [{"query_id_or_name": "q"}],
    "PreparedQuery.ExecuteRemote": [
        {"query": PreparedQuery(service=ServiceQuery(service="a"))}
    ],
    "PreparedQuery.Explain": [{"query_id_or_name": "q"}],
    "PreparedQuery.Get": [{"query_id": uuid(1)}],
    "PreparedQuery.List": [PLAIN],
    "Session.Get": [{"session_id": uuid(1)}],
    "Session.List": [PLAIN, {"only_sessions": [uuid(1)]}],
    "Session.NodeSessions": NODES,
    "Txn.Read": [{"ops": [GET_TREE]}],
}
"""The fields of each request. Every request is sent with both tokens."""

for _method, _fields in (
    ("Catalog.ListNodes", PLAIN),
    ("Catalog.ListServices", PLAIN),
    ("Catalog.NodeServices", NODES[0]),
    ("Catalog.ServiceNodes", A),
    ("Health.ChecksInState", {"state": "critical"}),
    ("Health.NodeChecks", NODES[0]),
    ("Health.ServiceChecks", A),
    ("Health.ServiceChecks", B),
    ("Health.ServiceChecks", {"service_name": "c"}),
    ("Health.ServiceNodes", B),
    ("Health.ServiceNodes", A | {"connect": True}),
    ("Internal.NodeDump", PLAIN),
    ("Internal.NodeInfo", NODES[0]),
    ("Internal.ServiceDump", PLAIN),
):
    VARIANTS[_method] = [*VARIANTS[_method], _fields | {"peer_name": "East"}]

URLS = [
    "/v1/acl/token/self",
    "/v1/catalog/gateway-services/exit",
    "/v1/catalog/node/n1",
    "/v1/catalog/nodes?near=n2",
    "/v1/catalog/service/a?tag=v1",
    "/v1/catalog/services?node-meta=env:prod",
    "/v1/config/terminating-gateway",
    "/v1/connect/ca/roots",
    "/v1/connect/intentions",
    "/v1/discovery-chain/a",
    "/v1/health/checks/a",
    "/v1/health/connect/a",
    "/v1/health/ingress/a",
    "/v1/health/node/n1",
    "/v1/health/state/critical",
    "/v1/health/service/a?passing&cached",
    "/v1/health/service/a?passing&cached&peer=east",
    "/v1/health/service/a?passing&sameness-group=g",
    "/v1/health/state/any?node-meta=env:prod",
    "/v1/kv/k/?keys&separator=/",
    "/v1/kv/k/d/?recurse",
    "/v1/kv/k/?recurse&limit=1",
    "/v1/kv/k?raw",
    "/v1/overrides",
    "/v1/session/list",
]
"""The HTTP requests whose responses are offered to the response cache."""

DNS_NAMES = [
    f"{name}.consul"
    for name in ("a.service", "v1.b.service", "a.connect", "a.ingress", "q.query")
] + ["a.service.east.peer.consul", "a.service.g.sg.consul"]
