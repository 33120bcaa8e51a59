"""The routes whose blocking queries depend on a whole table, each with the reason.

The names of the tables are those of ``named_records.py``.
"""

BETWEEN_QUERIES = "any table, if it is written between two queries of a client"

_LIST = "the result lists the table"
_LINKS = "the result lists a table, with the names of the linked records"
_FEW = "only operators write the table, which has a few records"
_HISTORY = "a write to another key can drop old versions, to keep the prefix's bounds"
_CATALOG = ("nodes", "services", "checks", "overrides")
_GATEWAYS = ("ingress-gateway", "terminating-gateway")
_ENTRIES = (*_GATEWAYS, "service-defaults", "service-intentions", "service-resolver")
_AT = "2100-01-01T00:00:00Z"

WHOLE_TABLES = {
    "/v1/acl/auth-methods": (["acl-auth-methods"], _LIST),
    "/v1/acl/binding-rules": (["acl-binding-rules"], _LIST),
    "/v1/acl/list": (["acl-tokens"], _LIST),
    "/v1/acl/policies": (["acl-policies"], _LIST),
    "/v1/acl/roles": (["acl-roles", "acl-policies"], _LINKS),
    "/v1/acl/tokens": (["acl-tokens", "acl-roles", "acl-policies"], _LINKS),
    "/v1/catalog/nodes": (["nodes"], _LIST),
    "/v1/catalog/services": (
        ["services", "overrides"],
        "as in Consul, clients can watch it to learn of any new or removed instance",
    ),
    "/v1/config/{kind}": (["service-defaults"], _LIST),
    "/v1/connect/ca/trust-bundles?service=mine": (["peerings"], _FEW),
    "/v1/connect/intentions": (["service-intentions"], _LIST),
    "/v1/connect/intentions/{id}": (
        ["service-intentions"],
        "the entry of any destination can have the ID",
    ),
    "/v1/coordinate/nodes": (["coordinates", "nodes"], _LIST),
    "/v1/health/ingress/{service}": (
        ["ingress-gateway"],
        "any ingress gateway can expose the service",
    ),
    "/v1/health/state/any": (["checks"], _LIST),
    "/v1/health/state/passing": (["checks"], "the result has nearly all checks"),
    "/v1/imported-services": (["peerings"], "the result covers all peers"),
    "/v1/internal/federation-state/{datacenter}": (
        ["federation"],
        "no query for one record suits the servers of both Consul and 0.11",
    ),
    "/v1/internal/federation-states": (["federation"], _LIST),
    "/v1/internal/federation-states/mesh-gateways": (["federation"], _LIST),
    "/v1/internal/ui/catalog-overview": (_CATALOG, "the result counts the catalog"),
    "/v1/internal/ui/changes": ([*_CATALOG, "keys", "areas"], "it lists all changes"),
    "/v1/internal/ui/nodes": (_CATALOG, _LIST),
    "/v1/internal/ui/service-topology/{service}?kind=": (
        _ENTRIES,
        "the config entries of any service can lead to this one",
    ),
    "/v1/internal/ui/services": ([*_CATALOG, *_GATEWAYS], _LIST),
    "/v1/internal/ui/timeline?since=1h": (
        [*_CATALOG, "keys", "areas"],
        "it lists all changes",
    ),
    "/v1/kv-history/changes/{key}": ([BETWEEN_QUERIES], _HISTORY),
    f"/v1/kv-history/diff/{{key}}?from={_AT}": ([BETWEEN_QUERIES], _HISTORY),
    f"/v1/kv-history/entries/{{key}}?at={_AT}": ([BETWEEN_QUERIES], _HISTORY),
    f"/v1/kv-history/point/{{key}}?at={_AT}": ([BETWEEN_QUERIES], _HISTORY),
    "/v1/kv-history/prefixes": (["keys", "areas"], "any write can change a size"),
    "/v1/operator/area": (["areas"], _LIST),
    "/v1/operator/area/{id}": (["areas"], _FEW),
    "/v1/operator/usage": (_CATALOG, "the result counts the catalog"),
    "/v1/overrides": (
        ["overrides", "nodes", "services"],
        "the result lists the rules, and counts the instances that each one matches",
    ),
    "/v1/peering/{name}": (["peerings"], _FEW),
    "/v1/peerings": (["peerings"], _LIST),
    "/v1/query": (["queries"], _LIST),
    "/v1/session/list": (["sessions"], _LIST),
}
"""The tables whose unrelated writes wake a request, and the reason."""

AGENT_ROUTES = {
    "/v1/agent/connect/ca/leaf/{service}": "the agent keeps one leaf for each service",
    "/v1/agent/connect/ca/roots": "the agent caches /v1/connect/ca/roots",
    "/v1/event/list": "events come from gossip, and not from writes",
}
"""The routes that block without reading the state store."""
