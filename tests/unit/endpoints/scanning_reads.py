"""The reads whose cost grows with a table, each with the reason."""

from named_site import ID

_LIST = "the result lists the table"
_FEW = "only operators write the table, which has a few records"
_FILTER = "a free filter can select any record"
_INGRESS = "any ingress gateway can expose the service, and a datacenter has a few"

SCANS = {
    **dict.fromkeys(
        (
            "/v1/acl/auth-methods",
            "/v1/acl/binding-rules",
            "/v1/acl/policies",
            "/v1/acl/roles",
            "/v1/acl/tokens",
            "/v1/catalog/nodes",
            "/v1/catalog/services",
            "/v1/config/{kind}",
            "/v1/connect/intentions",
            "/v1/coordinate/nodes",
            "/v1/health/state/any",
            "/v1/health/state/passing",
            "/v1/imported-services",
            "/v1/internal/federation-states",
            "/v1/internal/federation-states/mesh-gateways",
            "/v1/internal/ui/changes",
            "/v1/internal/ui/nodes",
            "/v1/internal/ui/services",
            "/v1/internal/ui/timeline?since=1h",
            "/v1/operator/area",
            "/v1/overrides",
            "/v1/peerings",
            "/v1/query",
            "/v1/session/list",
        ),
        _LIST,
    ),
    "/v1/acl/list": "only clients of Consul 1.3 and earlier list the legacy tokens",
    f"/v1/acl/roles?policy={ID}": _FEW,
    "/v1/catalog/node/db01": (
        "an unknown name of hexadecimal digits can be the start of any node's ID"
    ),
    "/v1/catalog/nodes?filter=Node==mine": _FILTER,
    "/v1/connect/ca/trust-bundles?service=mine": _FEW,
    "/v1/health/ingress/{service}": _INGRESS,
    "/v1/health/service/everywhere?tag=mine": "a tag selects from one service",
    "/v1/internal/acl/conflicts": "only `doctor` reads it, and any policy can have one",
    "/v1/internal/federation-state/{datacenter}": (
        "no query for one record suits the servers of both Consul and 0.11"
    ),
    "/v1/internal/ui/catalog-overview": "the result counts each service and check name",
    "/v1/internal/ui/service-topology/{service}?kind=": (
        "only a UI reads it, and any intention or gateway can lead to the service"
    ),
    "/v1/operator/area/{id}": _FEW,
    "/v1/peering/{name}": _FEW,
    "absent.node.consul A minimised": "any node's name can end with these labels",
    "mine.ingress.consul A": _INGRESS,
    "Internal.ServiceDump": "the result also lists the links of all gateways",
}

ENTRIES = (
    "ingress-gateway",
    "terminating-gateway",
    "service-defaults",
    "service-intentions",
    "service-resolver",
)
SCAN_ONLY_ENTRIES = (
    "/v1/health/ingress/{service}",
    "mine.ingress.consul A",
    "Internal.ServiceDump",
)
"""The reads in ``SCANS`` that grow with config entries, but not with the catalog."""

_AGENT = "it reads the agent's own memory, or makes a read that has another route"
_ADVICE = "an operator asks for it, and it covers the recorded uses of all tokens"
_GOSSIP = "it asks the members of a gossip pool"

NOT_MEASURED = {
    "/debug/pprof/": _AGENT,
    "/v1/acl/advice": _ADVICE,
    "/v1/agent/": _AGENT,
    "/v1/connect/intentions/advice": _ADVICE,
    "/v1/coordinate/round-trip": _GOSSIP,
    "/v1/event/list": _AGENT,
    "/v1/operator/area/{id}/members": _GOSSIP,
    "/v1/operator/autopilot/health": "it reads the leader's list of servers",
    "/v1/operator/diagnostics": _AGENT,
    "/v1/operator/keyring": _GOSSIP,
    "/v1/snapshot": "the result is the whole state",
}
"""The path prefixes of the routes that the test does not send."""

_SUMMARY = "the page lists, sorts or counts the table"
_CHOICE = "the form offers all names to choose from"

SUMMARY_PAGES = {
    **dict.fromkeys(
        (
            "acls/auth-methods",
            "acls/policies",
            "acls/roles",
            "acls/tokens",
            "config",
            "intentions",
            "nodes",
            "overview",
            "peers",
            "search?q=mine",
            "services",
            "sessions",
        ),
        _SUMMARY,
    ),
    **dict.fromkeys(
        (
            "acls/roles/create",
            f"acls/roles/{ID}",
            "acls/tokens/create",
            f"acls/tokens/{ID}/edit",
            "intentions/create",
        ),
        _CHOICE,
    ),
    **dict.fromkeys(
        (
            "acls/new-auth-method",
            f"acls/policies/{ID}",
            f"acls/policies/{ID}/delete",
            f"acls/tokens/{ID}/delete",
            "log-in.html",
            "peers/mine",
            "sso.html",
        ),
        f"it searches the roles, auth methods or peerings, and {_FEW}",
    ),
    f"intentions/{ID}": "only a bookmark of Consul's UI has an intention's legacy ID",
    "overrides/maint:mine/drain?node=mine": (
        "any instance of the node's services can be the one that still has a tag"
    ),
    "nodes/mine": "any node can be among the nearest",
    "rollouts": "any session can belong to a rollout",
}
"""The UI pages that may read a whole table."""
