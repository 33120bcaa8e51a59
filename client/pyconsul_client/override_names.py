"""The names of overrides, and how a drained instance's check lists them."""

from __future__ import annotations

import re
from collections.abc import Iterable

NAME_CHARS_MAX = 128
DRAIN_CHECK_PREFIX = "_service_maintenance:"
"""Consul's ID for a service's maintenance check, which load balancers compare."""
NODE_DRAIN_CHECK = "_node_maintenance"
"""Consul's ID for a node's maintenance check."""
_OUTPUT_PREFIX = "Drained by override: "
_HASH_CHARS = 12


def rule_name(*parts: str) -> str:
    """Join a word and any names into a valid name, such as ``maint:n3:web1``.

    Different parts give different names, unless they differ only by case.
    """
    name = ":".join(re.sub(r"[^A-Za-z0-9_.-]", "_", part) for part in parts)
    if name == ":".join(parts) and len(name) <= NAME_CHARS_MAX:
        return name
    from hashlib import sha256  # It is slow to import, and rarely needed.

    digest = sha256(ascii([part.lower() for part in parts]).encode()).hexdigest()
    return f"{name[: NAME_CHARS_MAX - _HASH_CHARS - 1]}-{digest[:_HASH_CHARS]}"


def maint_rule_name(node: str, service_id: str = "") -> str:
    """Return the name of the rule with which ``maint`` and the web UI drain."""
    return rule_name("maint", *filter(None, (node, service_id)))


def drain_output(names: Iterable[str]) -> str:
    """Return the output of the check that the named rules add for a drain."""
    return _OUTPUT_PREFIX + ", ".join(names)


def draining_rules(check_id: str, output: str) -> list[str]:
    """Return the names of the overrides that added a check; most checks have none."""
    has_id = check_id == NODE_DRAIN_CHECK or check_id.startswith(DRAIN_CHECK_PREFIX)
    if has_id and output.startswith(_OUTPUT_PREFIX):
        return output.removeprefix(_OUTPUT_PREFIX).split(", ")
    return []
