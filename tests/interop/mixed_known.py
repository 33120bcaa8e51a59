"""The differences from Consul that ``test_consul_paths.py`` accepts.

``docs/reference/differences.md`` describes them for users.
"""

import re
from typing import NamedTuple


class Known(NamedTuple):
    step: str
    """A pattern for the step's name, followed by its token in parentheses."""
    field: str
    reason: str
    path: str = ""
    """A pattern for the route, followed by the programs on it."""

    def covers(self, step, token, path, field, *values):
        return bool(
            re.search(self.step, f"{step} ({token})")
            and re.search(self.field, field)
            and re.search(self.path, path)
        )


_REMOTE = "primary, secondary|secondary, primary"
_TO_SECONDARY = "primary, secondary"
_CONSUL_AGENT = r": consul, .*pyconsul"
_OUR_AGENT = r": pyconsul, .*\bconsul"
_DENIED = r".*\((weak|reader)\)"
_TEXT = "^body$"
_STATUS = "^status$"
_ALL = ""
_WORDING = "The status is the same, and the error has another text."
_CERTIFICATE = r"^Auto(Config|Encrypt)\."

ALONE = [
    # -- errors
    Known(
        r"(intentions|query/|event/fire|session/(destroy|renew)|catalog/register"
        rf"|ConnectCA\.Sign|PeeredUpstreams|AutoEncrypt){_DENIED}",
        _TEXT,
        "A denial names another permission, or more or fewer details.",
    ),
    Known(
        r"SignIntermediate|(login|auth-method|InitialConfiguration) invalid"
        r"|transfer-leader|connect/authorize \(unknown",
        _TEXT,
        _WORDING,
    ),
    Known(
        r"^(DELETE acl/|GET query/|GET catalog/nodes\?filter=None"
        r"|PUT coordinate/update invalid|PUT event/fire).*\(unknown\)"
        r"|deregister missing \(weak\)",
        _STATUS,
        "pyconsul checks the token first, and responds to a denial with 403.",
    ),
    Known(
        r"^GET connect/intentions/.*dead|ca/configuration invalid \(management",
        _STATUS,
        "pyconsul responds with 404 or 400 instead of 500.",
    ),
    # -- permissions
    Known(
        rf"^(ACL\.\w+BatchRead|Internal\.IntentionUpstreams|GET internal/ui/exported-)"
        rf"{_DENIED}",
        _STATUS,
        "pyconsul denies the read, where Consul filters the list.",
    ),
    Known(
        r"^ACL\.\w+Resolve \((management|weak)"
        rf"|(health/(connect|ingress)/|catalog-overview){_DENIED}",
        _STATUS,
        "pyconsul filters the list, where Consul denies the read.",
    ),
    Known(
        r"ca/leaf/web \((unknown|weak)",
        _STATUS,
        "Consul serves a cached leaf certificate to any token.",
        "client, leader",
    ),
    Known(r"catalog/node/db \(reader", _ALL, "Consul omits a readable instance."),
    Known(
        f"mesh-gateways{_DENIED}",
        r"^body(\.dc\d)?$",
        "A datacenter without readable gateways has an empty list.",
    ),
    Known(
        "connect/authorize",
        r"^body\.(Authorized|Reason)$",
        "pyconsul denies a source whose JWT it cannot check.",
    ),
    # -- other datacenters
    Known(
        r"^PUT acl/bootstrap|^PUT acl/token.*\(effect|^GET operator/usage \("
        r"|^GET exported-services",
        _ALL,
        "Consul ignores ?dc.",
        _REMOTE,
    ),
    Known(
        "txn that writes",
        r"Node\.Datacenter$",
        "Consul stores the datacenter of the agent that got the request.",
        _REMOTE,
    ),
    Known(
        r"^PUT (session/|kv/new\?(acquire|release)=\$new)",
        _ALL,
        "A Consul client agent cannot create a session in another datacenter.",
        f"client, ({_REMOTE})",
    ),
    Known(
        _CERTIFICATE,
        "^(status|body)$",
        "pyconsul forwards the request to the datacenter that it names.",
        _REMOTE,
    ),
    Known(
        r"config/exported-services/default|ExportedPeeredServices \((man|reader)",
        r"^status$|^reply\.Services",
        "A Consul secondary does not replicate the exported-services entry.",
        _TO_SECONDARY,
    ),
    Known(
        "^GET exported-services",
        "^(status|body)$",
        "A Consul follower forwards the request without its token.",
        "follower, leader",
    ),
    Known(
        "compile-dc=dc2",
        "VirtualIPs",
        "A chain for another datacenter has no virtual IPs.",
    ),
    # -- results
    Known(
        r"catalog/connect|health/|intentions|peering|catalog-overview|usage\?global"
        "|PUT txn of",
        r"^headers\.",
        "The programs set the query's headers on different routes.",
    ),
    Known(
        "federation-state/|ExportedPeeredServices|TokenBatchRead|AutoEncrypt",
        r"\.(ConsistencyLevel|ResultsFilteredByACLs|Removed"
        r"|ConnectCARoots\.(Index|KnownLeader))$",
        "Only one program sets this metadata.",
    ),
    Known(r"FederationState\.Apply", "^reply$", "A deletion returns true."),
    Known("ListAll", r"\.Hash$", "pyconsul's servers store no hash."),
    Known("POST discovery-chain", "CustomizationHash", "The hash function differs."),
    Known("proxy-defaults", "AccessLogs$", "The field appears only if it was written."),
    Known("expanded=true", "ResolvedByAgent", "It names the first server on the path."),
    Known(
        "catalog/(connect|service)/orders|gateway-services/inbound|internal/ui/",
        r"\.(ServicePorts|ServiceKind|ConnectNative)$",
        "pyconsul omits an empty ServicePorts, an ingress gateway's ServiceKind, and "
        "the UI API's ConnectNative.",
    ),
    Known(
        "merge-central-config",
        r"\.(Address|Datacenter|NodeMeta)\b",
        "Consul omits the node's fields.",
    ),
    Known(
        "catalog/node|internal/ui/node|txn of the catalog",
        r"Services?\.([^.]+\.)?Port$",
        "The default of Ports is also shown as Port.",
    ),
    Known(
        "catalog/node|internal/ui/node|ServiceGateways",
        "consul-virtual:",
        "A terminating gateway has no tagged addresses for virtual IPs.",
    ),
    Known(
        "txn that writes",
        r"Service\.Ports?\b|Checks?\.(\d+\.)?Type$",
        "Consul's transactions drop Ports, and derive no check type.",
    ),
    Known(
        r"match\?by=source&name=orders",
        r"^body\.orders\.",
        "Consul omits the intention for a service with a Destination.",
    ),
    Known(
        r"Internal\.IntentionUpstreams \(management",
        r"^reply\.Services",
        "pyconsul omits the services that have only an intention or service-defaults.",
    ),
    Known(
        r"internal/ui/(exported-services\?peer=east|gateway-intentions"
        r"|service-topology|catalog-overview).*\(management",
        "^body",
        "The UI API selects other records and fields, and its exports ignore ?dc.",
    ),
    Known(
        "autopilot/state|RaftStats",
        r"\.(Upgrade|ClockSteady|SystemTime|Autopilot\.Healthy)",
        "pyconsul has additional fields.",
    ),
    Known(
        "InitialConfiguration",
        r"ACL\.(Role|Policy)TTL$",
        "pyconsul omits a TTL that is not configured.",
    ),
]
"""The differences between pyconsul alone and Consul alone."""

MIXED = [
    Known(
        r"token/self \(unknown|ca/leaf/web \(weak|acl/bootstrap"
        r"|ca/configuration invalid",
        _TEXT,
        _WORDING,
        _CONSUL_AGENT,
    ),
    Known(
        r"session/(destroy|renew)/\$new \(weak",
        _TEXT,
        "Consul alone has no such session, and its denial names the node.",
        f"client, ({_REMOTE}){_OUR_AGENT}",
    ),
    Known(
        _CERTIFICATE,
        _TEXT,
        "A Consul server rejects a request from another datacenter with another text. "
        "No agent sends one.",
        f"({_REMOTE}){_OUR_AGENT}",
    ),
    Known(
        "^GET config/",
        r"\.Hash$",
        "pyconsul's servers send no hash, because they do not update the stored one, "
        "and a Consul secondary would then skip a changed entry.",
        _CONSUL_AGENT,
    ),
    Known(
        "config/ingress-gateway",
        r"Services\.\d+\.Max\w+$",
        "Consul stores an unset limit as 0. Without the hash, which pyconsul's server "
        "removes, the agent cannot distinguish it from a 0 that a user wrote.",
        ": pyconsul, pyconsul, consul",
    ),
    Known(
        r"^GET exported-services \(management",
        "^body",
        "pyconsul's agent follows ?dc, and a Consul secondary has no exports.",
        _TO_SECONDARY + _OUR_AGENT,
    ),
    Known(
        r"ui/exported-services\?peer=east",
        "^(body|headers)",
        "The agent's program selects the datacenter and the fields, and the server's "
        "program the permission and the exports.",
    ),
    Known(
        f"catalog-overview{_DENIED}",
        r"^headers\.|Nodes\.\d+\.Name$",
        "pyconsul's server permits the read, and Consul's agent formats the result.",
        _CONSUL_AGENT,
    ),
    Known(
        r"ui/services.*\(reader",
        "ConnectedWithGateway$",
        "A Consul server also sends the links of gateways that the token cannot read.",
        _OUR_AGENT,
    ),
    Known(
        "transfer-leader",
        "^(status|body)$",
        "Consul's request has no datacenter, so it would change the local leader. "
        "pyconsul's agent returns an error instead.",
        f"client, ({_REMOTE}): pyconsul, consul",
    ),
]
"""The differences that neither program has alone."""
