"""The differences that remain. ``docs/design/log-rules.md`` gives the reasons."""

import re

_IGNORED = re.compile(
    "|".join(
        (
            r"peering.*\.StreamStatus.*",
            r"((acl|health/connect)/\S+ |catalog/services .*)\(order\)",
            r".*\.(Conditions|ManualVirtualIPs)\(order\)",
            r"config/\S+ \[\]\.Hash",
            r"catalog/gateway-services/.*\.(ServiceKind|CreateIndex|ModifyIndex)",
            r"config/.*\.Conditions\[\]\.\w+",
            r".*\.(Definition\.TTL|(Service)?Proxy\.MutualTLSMode)",
        )
    )
)
_PORT_IN_NODE = re.compile(
    r"(internal/ui/|catalog/)node\S* .*Services(\[\]|\.\w+)\.Port"
)
_ODD_TARGET = re.compile("'(Web|API|Peer)'|'(Namespace|Partition)': '(?!default')")


def is_known(read, field, get):
    """Return whether a difference in the field of a read's answer is documented.

    ``get`` returns Consul's answer to another read.
    """
    if read.startswith("discovery-chain/") and "VirtualIPs" not in field:
        return _compiles_differently(get)
    if read.startswith(("catalog/gateway-services", "health/connect")):
        gateways = get("config/terminating-gateway"), get("config/ingress-gateway")
        if "'Name': '*'" in str(gateways) and not (field and "health" in read):
            return True
    if _PORT_IN_NODE.fullmatch(f"{read} {field}"):
        return "'Default': True" in str(get(read))
    if read == "exported-services":
        exports = str(get("config/exported-services"))
        return re.search(r"'(\*|Web|API|HTTP)'", exports) is not None
    return _IGNORED.fullmatch(f"{read} {field}") is not None


def _compiles_differently(get):
    """Return whether a chain can depend on an inherited protocol, case or a peer."""
    kinds = ("defaults", "router", "splitter", "resolver")
    entries = [get(f"config/service-{kind}") for kind in kinds]
    shared = str(get("config/proxy-defaults"))
    lacks_protocol = any(not entry.get("Protocol") for entry in entries[0])
    return (
        (lacks_protocol and "'protocol'" in shared)
        or re.search(r"'Config': [^}]*('Protocol'|'HTTP'|'protocol': 1)", shared)
        is not None
        or _ODD_TARGET.search(str(entries)) is not None
    )


def is_changed_by_a_restore(field):
    """Return whether Consul recomputes a field when it restores a snapshot."""
    return re.search(r"Checks\[\]\.Service(Name|Tags)", field) is not None


def can_keep_virtual_ips(operations):
    """Return whether an instance is replaced while a terminating gateway has ``*``."""
    has_wildcard, instances = False, {}
    for operation in operations:
        body = operation.get("body")
        parts = body if isinstance(body, list) else [{"Service": body}]
        if isinstance(body, dict) and body.get("Kind") == "terminating-gateway":
            has_wildcard |= "'*'" in str(body.get("Services"))
        for write in (part.get("Service") for part in parts):
            if isinstance(write, dict) and isinstance(
                new := write.get("Service"), dict
            ):
                key = str((write.get("Node"), new.get("ID") or new.get("Service")))
                role = new.get("Service"), new.get("Kind"), str(new.get("Connect"))
                instances.setdefault(key.lower(), set()).add(role)
    return has_wildcard and any(len(roles) > 1 for roles in instances.values())


def avoid_splitter_crash(operations):
    """Give all splits the same header maps, because nesting others crashes Consul."""
    for body in (operation.get("body") for operation in operations):
        for split in (isinstance(body, dict) and body.get("Splits")) or ():
            for field in ("RequestHeaders", "ResponseHeaders"):
                if headers := split.get(field):
                    for action in ("Add", "Set"):
                        headers[action] = headers.get(action) or {"x-a": "a"}
