"""Compare the results of a path with those of Consul alone and of pyconsul alone."""

from __future__ import annotations

import json
import re

_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_VARYING = (
    (re.compile(r"rpc(insecure:?)? error making call: "), ""),
    (re.compile(r"(?s)-----BEGIN ([A-Z ]+)-----.*"), r"<\1>"),
    (re.compile(f"(?!00000000-){_UUID.pattern}"), "<UUID>"),
    (re.compile(r"\b20\d\d-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)"), "<time>"),
    (re.compile(r"\b([0-9a-f]{2}:){7,}[0-9a-f]{2}\b"), "<key ID>"),
    (re.compile(r"\b127\.\d+\.([01]\.[1-9])\b(:\d+)?"), r"<agent \1>"),
    (re.compile(r"index:? \d+"), "index <number>"),
    (re.compile(r"\b240\.0\.0\.\d+"), "<virtual IP>"),
    (re.compile(r"^1\.2\d\.\d+(dev)?$"), "<version>"),  # It depends on CONSUL_NEW.
    # A Consul secondary words the error for an unknown token differently.
    (re.compile(r"ACL system must be bootstrapped .*: (?=ACL not found)"), ""),
)
_VARYING_FIELDS = re.compile(
    r".*Index|LastTerm|SerialNumber|Vec|Height|PeeringToken"
    r"|NotBefore|NotAfter|ValidAfter|ValidBefore|CreateTime|LTime|Hash"
    r"|ClockSteady|SystemTime|Error"
)
"""The fields of which only the presence is compared."""
_TIMING_FIELDS = {"Adjustment", "LastContact", "LastError", "LastErrorMessage"}
"""The fields that are not compared, because even their presence depends on timing."""
_UNORDERED = re.compile(
    r"GET (acl/|query|operator/|coordinate/|status/)|.* operator/|Catalog.ServiceList"
    r"|Internal.IntentionUpstreams|AutoConfig"
)
ABSENT = "<absent>"


def _normalized(value, is_unordered):
    if isinstance(value, dict):
        pairs = sorted(
            (
                (
                    _normalized(name, is_unordered),
                    "<set>"
                    if item and _VARYING_FIELDS.fullmatch(str(name))
                    else _normalized(item, is_unordered),
                )
                for name, item in value.items()
                if name not in _TIMING_FIELDS
            ),
            key=str,
        )
        # Several names can have become "<UUID>".
        return {
            f"{name}{at}" if name == "<UUID>" else name: item
            for at, (name, item) in enumerate(pairs)
        }
    if isinstance(value, list):
        items = [_normalized(item, is_unordered) for item in value]
        return sorted(items, key=_sort_key) if is_unordered else items
    if isinstance(value, bytes):
        try:
            value = value.decode()
        except UnicodeDecodeError:
            return "<bytes>"
    if isinstance(value, str):
        for pattern, replacement in _VARYING:
            value = pattern.sub(replacement, value)
    return value


def _sort_key(item):
    if not isinstance(item, dict):
        return str(item)
    names = ("Datacenter", "WAN", "Node", "Name", "Description")
    return json.dumps([item.get(name) for name in names])


def _leaves(value, path):
    if value and isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for name, item in items:
            yield from _leaves(item, f"{path}.{name}" if path else name)
    elif value or not path.startswith("reply"):  # RPC decoders default to zero values.
        yield path, value


def fields(step, result):
    """Return a result's values by their paths, without those that vary between runs."""
    if step == "GET coordinate/nodes" and result["status"] == 200:
        # Each agent sends its first coordinate after a random delay, which also decides
        # whether ACLs filter the list.
        seeded = [one for one in result["body"] if one["Node"] == "db"]
        result = {"status": 200, "body": seeded}
    return dict(_leaves(_normalized(result, bool(_UNORDERED.match(step))), ""))


def differences(step, result, *references):
    """Yield each field that matches no reference, with its value and theirs.

    If the status differs, only the status is yielded.
    """
    own = fields(step, result)
    others = [fields(step, one) for one in references]
    comparable = [one for one in others if one["status"] == own["status"]]
    if not comparable:
        texts = [(one["status"], one.get("body")) for one in (own, *others)]
        yield "status", *texts
        return
    for name in sorted({name for one in (own, *comparable) for name in one}):
        value, *expected = (one.get(name, ABSENT) for one in (own, *comparable))
        if value not in expected:
            yield name, value, *expected
