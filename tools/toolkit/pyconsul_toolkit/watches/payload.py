"""Convert API responses to the JSON that ``consul watch`` passes to handlers.

That JSON is the encoding of the structs in Consul's Go SDK: fields have a fixed order,
missing fields get zero values, and some empty fields are omitted. The format was
observed with Consul 2.1.1.
"""

from __future__ import annotations

import json
from typing import Any, cast
from uuid import UUID

Json = Any

_KV = {
    "Key": "",
    "CreateIndex": 0,
    "ModifyIndex": 0,
    "LockIndex": 0,
    "Flags": 0,
    "Value": None,
    "Session": "",
}
_NODE = {
    "ID": "",
    "Node": "",
    "Address": "",
    "Datacenter": "",
    "TaggedAddresses": None,
    "Meta": None,
    "CreateIndex": 0,
    "ModifyIndex": 0,
}
_SERVICE = {
    "ID": "",
    "Service": "",
    "Tags": None,
    "Meta": None,
    "Port": 0,
    "Address": "",
    "Weights": {"Passing": 1, "Warning": 1},
    "EnableTagOverride": False,
}
_SERVICE_IF_SET = (
    "Kind",
    "SocketPath",
    "TaggedAddresses",
    "CreateIndex",
    "ModifyIndex",
    "ContentHash",
    "Ports",
    "Locality",
    "PeerName",
)
_DEFINITION = {
    "Interval": "0s",
    "Timeout": "0s",
    "DeregisterCriticalServiceAfter": "0s",
    "HTTP": "",
    "Header": None,
    "Method": "",
    "Body": "",
    "TLSServerName": "",
    "TLSSkipVerify": False,
    "TCP": "",
    "TCPUseTLS": False,
    "UDP": "",
    "GRPC": "",
    "OSService": "",
    "GRPCUseTLS": False,
}
_CHECK_HEAD = {
    "Node": "",
    "CheckID": "",
    "Name": "",
    "Status": "",
    "Notes": "",
    "Output": "",
    "ServiceID": "",
    "ServiceName": "",
    "ServiceTags": None,
    "Type": "",
}
_EVENT = {
    "ID": "",
    "Name": "",
    "Payload": None,
    "NodeFilter": "",
    "ServiceFilter": "",
    "TagFilter": "",
    "Version": 0,
    "LTime": 0,
}

_QUERY = {
    "Service": "",
    "Nodes": None,
    "DNS": {"TTL": ""},
    "Datacenter": "",
    "Failovers": 0,
}


def shape(type: str, data: Json) -> Json:
    """Convert an API response to the payload that a watch handler receives.

    ``type`` is the watch type. ``data`` is the decoded response, or ``None`` if the
    resource does not exist. Raises ValueError if the data does not have the endpoint's
    format.
    """
    match type:
        case "services":
            services = _object(data)
            return {name: services[name] for name in sorted(services)}
        case "key":
            pairs = _list(data)
            return _pick(pairs[0], _KV) if pairs else None
        case "keyprefix":
            return [_pick(pair, _KV) for pair in _list(data)] or None
        case "nodes":
            return [_node(node) for node in _list(data)]
        case "service":
            return [_entry(_object(entry)) for entry in _list(data)]
        case "checks":
            return [_check(check) for check in _list(data)]
        case "query":
            result = _pick(data, _QUERY) | _if_set(data, "PeerName")
            nodes = [_entry(_object(entry)) for entry in _list(result["Nodes"])]
            return result | {"Nodes": nodes}
        case "event":
            return [_pick(event, _EVENT) for event in _list(data)]
        case _:  # Agent-only watch types are passed through.
            return data


def event_index(event: Json) -> int:
    """Return a user event's index as Consul does, by XORing its UUID's two halves."""
    number = UUID(str(_object(event).get("ID"))).int
    return (number >> 64) ^ (number & ((1 << 64) - 1))


def dumps(data: Json, *, pretty: bool = False) -> str:
    """Encode data as JSON with Go's escaping, without a trailing newline."""
    if pretty:
        text = json.dumps(data, indent=4, ensure_ascii=False)
    else:
        text = json.dumps(data, separators=(",", ":"), ensure_ascii=False)
    for character in "<>&\u2028\u2029":
        # These characters occur only inside strings, so a plain replace is safe.
        text = text.replace(character, f"\\u{ord(character):04x}")
    return text


def _pick(value: Json, defaults: dict[str, Any]) -> dict[str, Json]:
    members = _object(value)
    return {name: members.get(name, default) for name, default in defaults.items()}


def _node(node: Json) -> Json:
    return _pick(node, _NODE) | _if_set(node, "Locality", "PeerName")


def _if_set(value: Json, *names: str) -> dict[str, Json]:
    members = _object(value)
    return {name: members[name] for name in names if members.get(name)}


def _entry(entry: dict[str, Json]) -> Json:
    return {
        "Node": _node(entry.get("Node")),
        "Service": _service(_object(entry.get("Service"))),
        "Checks": [_check(check) for check in _list(entry.get("Checks"))],
    }


def _service(service: dict[str, Json]) -> Json:
    shaped = _pick(service, _SERVICE) | _if_set(service, *_SERVICE_IF_SET)
    proxy = service.get("Proxy")
    if proxy is not None:
        members = _object(proxy)
        kept = {name: value for name, value in members.items() if value}
        for name in ("MeshGateway", "Expose"):
            inner = _object(members.get(name))
            kept[name] = {key: value for key, value in inner.items() if value}
        shaped["Proxy"] = kept
    connect = service.get("Connect")
    if connect is not None:
        members = _object(connect)
        shaped["Connect"] = {name: value for name, value in members.items() if value}
    return shaped


def _check(check: Json) -> Json:
    members = _object(check)
    shaped = _pick(members, _CHECK_HEAD) | _if_set(members, "PeerName")
    shaped["ExposedPort"] = members.get("ExposedPort", 0)
    shaped["Definition"] = _pick(members.get("Definition"), _DEFINITION)
    shaped["CreateIndex"] = members.get("CreateIndex", 0)
    shaped["ModifyIndex"] = members.get("ModifyIndex", 0)
    return shaped


def _list(data: Json) -> list[Json]:
    if data is None:
        return []
    if not isinstance(data, list):
        raise ValueError("the agent's response is not a list")
    return cast("list[Json]", data)


def _object(data: Json) -> dict[str, Json]:
    if data is None:
        return {}
    if not isinstance(data, dict):
        raise ValueError("the agent's response is not an object")
    return cast("dict[str, Json]", data)
