"""The deprecated flags and top-level keys of early envconsul versions."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from pyconsul_client.commandline import BOOL, FILE, Flag, Kind
from pyconsul_support.settings import schema
from pyconsul_toolkit import common, deprecated_keys

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Values
    from pyconsul_toolkit.commandline import ToolArguments

_KEYS: dict[str, tuple[str, ...]] = {
    "consul": ("consul.address",),
    "token": ("consul.token",),
    "auth": ("consul.auth",),
    "ssl": ("consul.ssl", "vault.ssl"),
    "retry": tuple(
        f"{block}.retry.{key}"
        for block in ("consul", "vault")
        for key in ("backoff", "max_backoff")
    ),
    "splay": ("exec.splay",),
    "timeout": ("exec.kill_timeout",),
    "path": (),
}
"""Maps each deprecated configuration key to the keys that replace it."""
_DURATION = Kind("duration", schema.duration)
_FLAGS: dict[str, tuple[Kind, tuple[str, ...]]] = {
    **{name: (Kind("value", str), _KEYS[name]) for name in ("consul", "token")},
    "auth": (Kind("value", common.basic_auth), _KEYS["auth"]),
    **{name: (_DURATION, _KEYS[name]) for name in ("retry", "splay", "timeout")},
    **{
        name: (kind, tuple(f"{block}.{key}" for block in _KEYS["ssl"]))
        for name, kind, key in (
            ("ssl", BOOL, "enabled"),
            ("ssl-verify", BOOL, "verify"),
            ("ssl-cert", FILE, "cert"),
            ("ssl-ca-cert", FILE, "ca_cert"),
        )
    },
}
FLAGS = [
    Flag(name, f"Sets {', '.join(paths)}.", kind, group="Deprecated Options")
    for name, (kind, paths) in _FLAGS.items()
]


def flag_values(call: ToolArguments, warn: Callable[[str], object]) -> Values:
    """Return the configuration values that correspond to the deprecated flags in use.

    ``call`` is the parsed command line. ``warn`` is called with a message for each
    deprecated flag that it contains.
    """
    values: Values = {}
    for name, (_, paths) in _FLAGS.items():
        if name in call.given:
            warn(f"-{name} is deprecated; set {', '.join(paths)}")
            for path in paths:
                schema.put(values, path, call.value(name))
    return values


def upgraded(values: Values, name: str, warn: Callable[[str], object]) -> Values:
    """Return a configuration file's values with the deprecated keys renamed."""
    values = deprecated_keys.upgraded(values, name, warn, _KEYS)
    if "http_addr" in (values := schema.with_lower_keys(values, ["http_addr"])):
        values.setdefault("status_addr", values.pop("http_addr"))  # An alias
    return values
