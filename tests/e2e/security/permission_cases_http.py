"""At least one request for each HTTP method of each route; paths are below ``/v1/``."""

from permission_agent import COORD, GOSSIP_KEY
from permission_case import Case
from permission_cases_rpc import (
    AUTH_METHOD,
    BINDING_RULE,
    CA_CONFIG,
    ENTRIES,
    INTENTION,
    NEW_NODE,
    NEW_QUERY,
    NEW_SERVICE,
    NO_OTHER_SERVER,
    NO_PEER,
    OLD_SERVICE,
)

_NAMED = {"Name": "$name"}
_SECRET = {"needs": "acl:write", "shows": "$secret"}
_EXACT = "connect/intentions/exact?source=web&destination=$destination"
_SECOND_KEY = {"Key": "Y2FzZXMgZm9yIHRoZSBrZXlyaW5nIGVuZHBvaW50cy4="}
_CALLER = "spiffe://$trust_domain/ns/default/dc/dc1/svc/web"


def _txn(kind, verb, **fields):
    return [{kind: {"Verb": verb, **fields}}]


_ACL = [
    Case("PUT acl/auth-method", AUTH_METHOD),
    Case("GET acl/auth-method/$method"),
    Case("PUT acl/auth-method/$method", AUTH_METHOD),
    Case("DELETE acl/auth-method/$method"),
    Case("GET acl/auth-methods"),
    Case("PUT acl/binding-rule", BINDING_RULE),
    Case("GET acl/binding-rule/$rule"),
    Case("PUT acl/binding-rule/$rule", BINDING_RULE),
    Case("DELETE acl/binding-rule/$rule"),
    Case("GET acl/binding-rules"),
    Case("PUT acl/clone/$legacy"),
    Case("PUT acl/create", _NAMED),
    Case("PUT acl/destroy/$legacy"),
    Case("GET acl/explain?resource=key&segment=app&access=read"),
    Case("GET acl/info/$legacy", shows="$name", forged=("legacy", "$unknown")),
    Case("GET acl/list"),
    Case(
        "POST acl/login",
        {"AuthMethod": "$bound_method", "BearerToken": "$jwt"},
        forged=("jwt", "$forged_jwt"),
    ),
    Case("POST acl/logout", token="$login", forged=("login", "$other_secret")),
    Case("GET acl/policies"),
    Case("PUT acl/policy", _NAMED),
    Case("GET acl/policy/$policy"),
    Case("PUT acl/policy/$policy", _NAMED),
    Case("DELETE acl/policy/$policy"),
    Case("GET acl/policy/name/global-management"),
    Case("GET acl/replication"),
    Case("PUT acl/role", _NAMED),
    Case("GET acl/role/$role"),
    Case("PUT acl/role/$role", _NAMED),
    Case("DELETE acl/role/$role"),
    Case("GET acl/role/name/$name", shows="$role"),
    Case("GET acl/roles"),
    Case("POST acl/rules/translate", b'key "app" { policy = "read" }'),
    Case("GET acl/rules/translate/$accessor"),
    Case("GET acl/templated-policies"),
    Case("GET acl/templated-policy/name/builtin/dns"),
    Case("POST acl/templated-policy/preview/builtin/node", {"Name": "a"}),
    Case("PUT acl/token", {}),
    Case("GET acl/token/$accessor"),
    Case("GET acl/token/$accessor", **_SECRET),
    Case("PUT acl/token/$accessor", {}),
    Case("PUT acl/token/$accessor/clone", {}),
    Case("DELETE acl/token/$accessor"),
    Case("GET acl/token/self", token="$secret", forged=("secret", "$accessor")),
    Case("GET acl/tokens"),
    Case("GET acl/tokens", **_SECRET),
    Case("PUT acl/update", {"ID": "$legacy"}),
    Case("POST internal/acl/authorize", [{"Resource": "acl", "Access": "read"}]),
]

_AGENT = [
    *(
        Case(f"PUT agent/check/{action}/{check}", {"Status": "passing"}, needs=needs)
        for action in ("deregister", "fail", "pass", "update", "warn")
        for check, needs in (
            ("service:$service", "service:write"),
            ("$node_check", "node:write"),
        )
    ),
    Case(
        "PUT agent/check/register",
        {"Name": "$name", "TTL": "1h", "Status": "passing"},
        needs="node:write",
    ),
    Case(
        "PUT agent/check/register",
        {"Name": "$name", "TTL": "1h", "ServiceID": "$service"},
        needs="service:write",
    ),
    Case("GET agent/checks", needs="service:read", shows="$service"),
    Case("GET agent/checks", needs="node:read", shows="$node_check"),
    Case(
        "POST agent/connect/authorize", {"Target": "orders", "ClientCertURI": _CALLER}
    ),
    Case("GET agent/connect/ca/leaf/orders"),
    Case("GET agent/connect/ca/roots"),
    Case("PUT agent/force-leave/no-such-node", error="no node found"),
    Case("GET agent/health/service/id/$service"),
    Case("GET agent/health/service/name/$service"),
    Case("GET agent/host"),
    Case("PUT agent/join/$own_lan_address"),
    Case("PUT agent/leave", disruptive=True),
    Case("PUT agent/maintenance?enable=false"),
    Case("GET agent/members", shows="node-1"),
    Case("GET agent/metrics"),
    Case("GET agent/metrics/stream"),
    Case("GET agent/monitor"),
    Case("PUT agent/reload", disruptive=True),
    Case("GET agent/self"),
    Case("GET agent/service/$service"),
    Case("PUT agent/service/deregister/$service"),
    Case("PUT agent/service/maintenance/$service?enable=true"),
    Case("PUT agent/service/register", _NAMED),
    Case("GET agent/services", shows="$service"),
    Case("PUT agent/token/replication", {"Token": ""}),
    Case("GET agent/version"),
    Case("PUT event/fire/restart"),
    Case("GET event/list", shows="deployed"),
    Case("GET /debug/pprof/"),
    *(Case(f"GET /debug/pprof/{name}") for name in ("cmdline", "goroutine", "heap")),
    *(Case(f"GET /debug/pprof/{name}?seconds=0.01") for name in ("profile", "trace")),
]

_CATALOG = [
    Case("GET catalog/connect/orders", shows="orders-proxy"),
    Case("GET catalog/datacenters"),
    Case("PUT catalog/deregister", {"Node": "$node"}, needs="node:write"),
    Case(
        "PUT catalog/deregister",
        OLD_SERVICE,
        needs="service:write",
        alternative="node:write",
    ),
    Case("GET catalog/gateway-services/inbound", shows="orders"),
    Case("GET catalog/node-services/db-node", shows="orders"),
    Case("GET catalog/node/db-node", shows="orders"),
    Case("GET catalog/nodes", shows="db-node"),
    Case("PUT catalog/register", NEW_NODE, needs="node:write"),
    Case("PUT catalog/register", NEW_SERVICE, needs="service:write"),
    Case("GET catalog/service/orders", shows="orders"),
    Case("GET catalog/services", shows="orders"),
    Case("GET coordinate/datacenters"),
    Case("GET coordinate/node/db-node"),
    Case("GET coordinate/nodes", shows="db-node"),
    Case("GET coordinate/round-trip?from=node-1.dc1&to=node-1.dc1"),
    Case("PUT coordinate/update", {"Node": "db-node", "Coord": COORD}),
    Case("GET health/checks/orders", shows="orders-check"),
    Case("GET health/connect/orders", shows="orders-proxy"),
    Case("GET health/ingress/orders", shows="inbound"),
    Case("GET health/node/db-node", shows="orders-check"),
    Case("GET health/service/orders", shows="orders"),
    Case("GET health/state/any", shows="orders-check"),
    Case("GET internal/ui/catalog-overview", shows="orders"),
    Case("GET internal/ui/changes", needs="key:read", shows="database-url"),
    Case("GET internal/ui/changes", needs="node:read service:read", shows="orders"),
    Case("GET internal/ui/node/db-node", shows="orders"),
    Case("GET internal/ui/nodes", shows="orders"),
    Case("GET internal/ui/services", shows="orders"),
    Case("GET query", shows="$query"),
    Case("POST query", NEW_QUERY),
    Case("GET query/$query", needs="query:read"),
    Case("GET query/$query/explain", needs="query:read"),
    Case(
        "GET query/$query/execute",
        needs="node:read service:read",
        shows="orders-instance",
    ),
    Case("PUT query/$query", NEW_QUERY),
    Case("DELETE query/$query"),
]

_KV = [
    Case("GET kv/app/database-url"),
    Case("PUT kv/$name"),
    Case("DELETE kv/$name"),
    Case("DELETE kv/$name/?recurse"),
    Case("PUT session/create", {"Node": "db-node", "NodeChecks": []}),
    Case("PUT session/destroy/$session"),
    Case("GET session/info/$session", shows="$session"),
    Case("GET session/list", shows="$session"),
    Case("GET session/node/node-1", shows="$session"),
    Case("PUT session/renew/$session"),
    Case("PUT txn", _txn("KV", "set", Key="$name"), needs="key:write"),
    Case("PUT txn", _txn("Node", "set", Node=NEW_NODE), needs="node:write"),
    Case(
        "PUT txn",
        _txn("Service", "set", Node="$node", Service={"Service": "new"}),
        needs="service:write",
    ),
    Case(
        "PUT txn",
        _txn("KV", "get-tree", Key="app/"),
        needs="key:read",
        shows="database-url",
    ),
    Case(
        "PUT txn",
        _txn("Node", "get", Node={"Node": "db-node"}),
        needs="node:read",
        shows="127.0.0.77",
    ),
    Case(
        "PUT txn",
        _txn("Service", "get", Node="db-node", Service={"ID": "billing-instance"}),
        needs="service:read",
        shows="Native",
    ),
]

_MESH = [
    *(Case("PUT config", entry, needs=needs) for needs, entry in ENTRIES.items()),
    *(
        Case("DELETE config/{Kind}/{Name}".format_map(entry), needs=needs)
        for needs, entry in ENTRIES.items()
    ),
    Case("GET config/service-defaults/broken", needs="service:read"),
    Case("GET config/service-intentions", needs="intention:read", shows="needs-bills"),
    Case("GET exported-services"),
    Case("GET internal/ui/exported-services"),
    Case("GET peerings"),
    Case("GET peering/west", error="does not support cluster peering"),
    Case("POST peering/token", error="does not support cluster peering"),
    Case("DELETE peering/west", error="does not support cluster peering"),
    Case("GET connect/ca/configuration"),
    Case("PUT connect/ca/configuration", CA_CONFIG),
    Case("GET connect/ca/roots"),
    Case("GET connect/intentions", shows="needs-bills"),
    Case("POST connect/intentions", INTENTION),
    Case("GET connect/intentions/$intention"),
    Case("PUT connect/intentions/$intention", INTENTION),
    Case("DELETE connect/intentions/$intention"),
    Case("GET connect/intentions/check?source=orders&destination=billing"),
    Case(f"GET {_EXACT}"),
    Case(f"PUT {_EXACT}", {"Action": "deny"}),
    Case(f"DELETE {_EXACT}"),
    Case("GET connect/intentions/match?by=destination&name=billing"),
    Case("GET discovery-chain/orders"),
    Case("POST discovery-chain/orders", {}),
    Case("GET internal/federation-state/dc9"),
    Case("GET internal/federation-states"),
    Case("GET internal/federation-states/mesh-gateways", shows="far-gateway"),
    Case("GET internal/ui/gateway-intentions/outbound", shows="needs-bills"),
    Case("GET internal/ui/gateway-services-nodes/inbound", shows="db-node"),
    Case("GET internal/ui/service-topology/orders?kind=", shows="db-node"),
]

_OPERATOR = [
    Case("GET operator/area"),
    Case("POST operator/area", {"PeerDatacenter": "$name"}),
    Case("GET operator/area/$area"),
    Case("GET operator/area/$area/members"),
    Case("PUT operator/area/$area", {"UseTLS": False}),
    Case("PUT operator/area/$area/join", ["127.0.0.1:1"]),
    Case("DELETE operator/area/$area"),
    Case("GET operator/autopilot/configuration"),
    Case("PUT operator/autopilot/configuration", {"MaxTrailingLogs": 250}),
    Case("GET operator/autopilot/health"),
    Case("GET operator/autopilot/state"),
    Case("GET operator/keyring"),
    Case("POST operator/keyring", _SECOND_KEY),
    Case("PUT operator/keyring", {"Key": GOSSIP_KEY}),
    Case("DELETE operator/keyring", _SECOND_KEY),
    Case("GET operator/raft/configuration"),
    Case("DELETE operator/raft/peer?id=$unknown", error=NO_PEER),
    Case("POST operator/raft/transfer-leader", error=NO_OTHER_SERVER),
    Case("PUT operator/raft/transfer-leader", error=NO_OTHER_SERVER),
    Case("GET operator/replication"),
    Case("GET operator/segment"),
    Case("GET operator/usage", shows='"connect-proxy": 1'),
    Case("GET operator/usage?global", shows='"connect-proxy": 1'),
    Case("GET snapshot"),
    Case("PUT snapshot", "$snapshot", disruptive=True),
    Case("GET status/leader"),
    Case("GET status/peers"),
]

_STATIC = [
    Case("GET /"),
    *(Case(f"{method} /robots.txt") for method in ("GET", "HEAD")),
    *(Case(f"{method} /ui/") for method in ("GET", "HEAD", "POST")),
]

HTTP_CASES = [*_ACL, *_AGENT, *_CATALOG, *_KV, *_MESH, *_OPERATOR, *_STATIC]
