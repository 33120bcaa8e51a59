"""At least one request for each UI page and form; paths are below ``/ui/dc1/``."""

import json

from permission_agent import JWT_CONFIG
from permission_case import Case
from permission_cases_rpc import ENTRIES, NO_OTHER_SERVER, ROUTE, ROUTE_NEEDS

_NAMED = {"name": "$name"}
_METHOD = {**_NAMED, "type": "jwt", "config": json.dumps(JWT_CONFIG)}
_INTENTION = {"source": "web", "destination": "$name", "action": "deny"}
_EDITORS = {
    "acls/advice/$advised": {"name": "n-$name", "rule": 'acl = "read"'},
    "acls/auth-methods/$method": _METHOD,
    "acls/auth-methods/$method/delete": {},
    "acls/new-auth-method": _METHOD,
    "acls/policies/$policy": _NAMED,
    "acls/policies/$policy/delete": {},
    "acls/policies/create": _NAMED,
    "acls/roles/$role": _NAMED,
    "acls/roles/$role/delete": {},
    "acls/roles/create": _NAMED,
    "acls/tokens/$accessor": {},
    "acls/tokens/$accessor/delete": {},
    "acls/tokens/$accessor/edit": {},
    "acls/tokens/create": {},
}
_LOGIN = {"body": {"token": "$secret"}, "forged": ("secret", "$unknown")}

UI_CASES = [
    *(Case(f"GET {path}") for path in _EDITORS),
    *(Case(f"POST {path}", fields) for path, fields in _EDITORS.items()),
    *(
        Case(f"GET acls{path}")
        for path in ("", "/advice", "/auth-methods", "/policies", "/roles", "/tokens")
    ),
    Case("GET changes?category=kv", needs="key:read", shows="database-url"),
    Case("GET changes?service=ORDERS", needs="node:read service:read", shows="orders"),
    Case("GET cluster"),
    Case("GET cluster/log"),
    Case("GET peers"),
    Case("GET peers/$peering"),
    Case("GET cluster/datacenters", shows="broken"),
    Case("GET cluster/dismiss/$name"),
    Case("POST cluster/dismiss/$lost_server", {}),
    Case("GET cluster/leader"),
    Case("POST cluster/leader", {}, error=NO_OTHER_SERVER),
    Case("GET config", needs="service:read", shows="broken"),
    Case("GET config", needs="intention:read", shows="billing"),
    Case("GET config", needs="mesh:read", shows="exported-services/default"),
    Case("GET config/create"),
    *(
        Case(f"GET config/{entry}{action}", needs=needs)
        for action in ("", "/delete")
        for entry, needs in (
            ("service-defaults/broken", "service:read"),
            ("service-intentions/billing", "intention:read"),
            ("exported-services/default", "mesh:read"),
        )
    ),
    *(
        Case(
            "POST config/{Kind}/{Name}".format_map(entry),
            {"text": json.dumps(entry)},
            needs=needs,
        )
        for needs, entry in ENTRIES.items()
    ),
    Case(
        "POST config/service-resolver/$name",
        {"text": json.dumps(ROUTE)},
        needs=ROUTE_NEEDS,
    ),
    Case("POST config/service-defaults/$entry/delete", {}, needs="service:write"),
    Case(
        "POST config/service-intentions/$destination/delete",
        {},
        needs="intention:write",
    ),
    Case("POST config/proxy-defaults/$proxy_defaults/delete", {}, needs="mesh:write"),
    Case("GET download/app/database-url"),
    Case("GET export/app/", shows="database-url"),
    Case("GET intentions", shows="needs-bills"),
    Case("GET intentions/$intention", shows="$name"),
    Case("GET intentions/create", shows="orders"),
    Case("POST intentions/create", _INTENTION),
    Case("GET intentions/orders/billing", shows="needs-bills"),
    Case("POST intentions/web/$destination", _INTENTION),
    Case("GET intentions/orders/billing/delete", shows="orders"),
    Case("POST intentions/web/$destination/delete", {}),
    Case("GET kv/app/", shows="database-url"),
    Case("GET kv/app/database-url/edit", shows="stored-value"),
    Case("GET kv/app/?do=history", shows="stored-value"),
    # The import page supplies the CSRF token, because nothing differs from 2100.
    Case("POST kv/app/?do=import&at=2100-01-01T00:00:00Z", {"do": "rollback"}),
    Case("POST kv/create", {"key": "$name", "value": "new"}),
    Case("GET /ui/colours.html"),
    Case("POST /ui/colours.html", **_LOGIN),
    Case("GET /ui/log-in.html"),
    Case("POST /ui/log-in.html", **_LOGIN),
    Case("GET /ui/oidc/callback"),
    Case("GET /ui/sso.html", error="has not started a login"),
    Case("GET nodes", shows="db-node"),
    Case("GET nodes/db-node", shows="orders"),
    Case("GET nodes/db-node/health-checks"),
    Case("GET overview", shows="broken"),
    Case("GET rollouts", shows="$rollout"),
    Case("GET rollouts/$rollout", shows="rollout-host"),
    Case("POST rollouts/$rollout", {"action": "pause"}),
    Case("GET search?q=order", needs="service:read", shows="orders-proxy"),
    Case("GET search?q=db-", needs="node:read", shows="db-node"),
    Case("GET search?q=database", needs="key:read", shows="database-url"),
    Case("GET search?q=billing", needs="intention:read", shows="orders to billing"),
    Case("GET search?q=global", needs="acl:read", shows="global-management"),
    Case("GET services", shows="billing"),
    Case("GET services/orders", shows="orders-instance"),
    Case("GET services/orders/instances/db-node/orders-instance", shows="Tags"),
    Case("GET services/orders/instances/db-node/orders-instance/health-checks"),
    Case("GET services/orders/routing"),
    Case("GET services/orders/tags"),
    Case("GET overrides", shows="switched"),
    *(
        Case(f"{method} overrides/{path}", body, needs=needs)
        for method, body in (("GET", None), ("POST", {}))
        for path, needs in (
            ("maint:$name/drain?node=$name", "node:write"),
            (
                "maint:n:$name/drain?node=n&service=$name&service_id=$name",
                "service:write",
            ),
            ("$node_override/delete", "node:write"),
            ("$service_override/delete", "service:write"),
        )
    ),
    Case("GET sessions", shows="$session"),
    Case("GET sessions/$session", shows="$name"),
    Case("POST sessions/$session", {}),
]
