"""The page of all configuration keys, ``docs/reference/configuration-keys.md``.

What a key does is in its row of ``schema.py``, its default in ``model.py``.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from pyconsul.config.flags import AGENT_FLAGS
from pyconsul.config.key_types import (
    WORKS,
    KeySupport,
    ListOf,
    MapOf,
    Obj,
    Scalar,
    Spec,
)
from pyconsul.config.model import (
    AgentConfig,
    CacheConfig,
    DnsConfig,
    HttpConfig,
    Limits,
    Performance,
    Ports,
)
from pyconsul.config.schema import SCHEMA
from pyconsul.types.durations import format_duration
from pyconsul.types.operator import DEFAULT_AUTOPILOT

_RECORDS: dict[str, Any] = {
    "": AgentConfig(node_name=""),
    "autopilot": DEFAULT_AUTOPILOT,
    "cache": CacheConfig(),
    "dns_config": DnsConfig(),
    "http_config": HttpConfig(),
    "limits": Limits(),
    "performance": Performance(),
    "ports": Ports(),
}
_WHOLE = frozenset({"service", "check"})
"""Definitions: one row each."""
_TYPES = {"string": "text", "bool": "true, false", "int": "number", "float64": "number"}

_HEAD = """\
# Every configuration key

`make docs` makes this page from the keys themselves. How they work together is in
[Configuring an agent](configuration.md). *later*: the key is taken, but belongs to a
feature that is not there yet; an agent that has it set says so at its start. Durations
are written as `"1h30m"`, `"10s"` or `"250ms"`.

| key | flag | type | default | what it does |
|---|---|---|---|---|
"""


def leaves(
    spec: Spec = SCHEMA, path: str = "", fate: KeySupport = WORKS
) -> Iterator[tuple[str, Spec, KeySupport]]:
    """Yield all keys with their types and what becomes of them, in order."""
    fate = spec.fate if fate is WORKS else fate
    if not isinstance(spec, Obj) or path in _WHOLE:
        yield path, spec, fate
        return
    for name in sorted(spec.fields):
        yield from leaves(spec.fields[name], f"{path}.{name}" if path else name, fate)


def table() -> str:
    """Return the page."""
    flags: dict[str, str] = {}
    for name, flag in AGENT_FLAGS.items():
        flags.setdefault(flag.key, f"`-{name}`")
    rows = [
        f"| `{path}` | {flags.get(path, '')} | {_type(spec)} | "
        + (
            f"{_default(path, spec)} | {spec.about} |"
            if fate is WORKS
            else f" | *{fate.kind}*: {fate.reason} |"
        )
        for path, spec, fate in leaves()
    ]
    return _HEAD + "\n".join(rows) + "\n"


def _type(spec: Spec) -> str:
    if isinstance(spec, Scalar):
        return spec.unit or _TYPES[spec.name]
    return "list" if isinstance(spec, ListOf) else "map"


def _default(path: str, spec: Spec) -> str:
    section, _, name = path.rpartition(".")
    value = getattr(_RECORDS.get(section), name, None)
    if spec.default or value is None or isinstance(spec, ListOf | MapOf):
        return spec.default
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(spec, Scalar) and spec.unit == "duration":
        return format_duration(value)
    if isinstance(value, float) and math.isinf(value):
        return "no limit"
    return f"{value:g}" if isinstance(value, float) else str(value)
