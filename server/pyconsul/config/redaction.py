"""The agent's settings and command line without the secrets that the schema names."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

from pyconsul.config.flags import AGENT_FLAGS
from pyconsul.config.key_types import secrecy_of
from pyconsul.config.schema import SCHEMA
from pyconsul_support.secrecy import Declared, Secrecy, declared_for, redact


@cache
def _declared(key: str) -> Declared:
    first, *others = key.split(".")
    spec = SCHEMA.fields.get(first)
    declared = None if spec is None else secrecy_of(spec)
    for name in others:
        declared = declared_for(declared, name)
    return declared


def redact_setting(key: str, value: Any) -> Any:
    """Return the value of a key such as ``ui_config.dir`` without its secrets."""
    return redact(value, _declared(key))


def redact_arguments(arguments: Sequence[str]) -> list[str]:
    """Return the agent's command line without the secrets in its flags."""
    redacted: list[str] = []
    pending: Declared = None
    for argument in arguments:
        flag, equals, value = argument.partition("=")
        if pending is not None or not flag.startswith("-"):
            redacted.append(redact(argument, pending))
            pending = None
        elif equals:
            redacted.append(f"{flag}={redact(value, _of_flag(flag))}")
        else:
            redacted.append(argument)
            pending = None if _of_flag(flag) is Secrecy.PUBLIC else _of_flag(flag)
    return redacted


def _of_flag(flag: str) -> Declared:
    name = flag.lstrip("-")
    if name == "hcl":  # It can set any key.
        return Secrecy.SECRET
    return _declared(AGENT_FLAGS[name].key) if name in AGENT_FLAGS else None
