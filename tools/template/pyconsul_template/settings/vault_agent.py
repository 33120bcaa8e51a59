"""Translate the top-level keys of Vault Agent that have another form here."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pyconsul_support.settings.schema import as_list, with_lower_keys
from pyconsul_template.errors import ConfigError
from pyconsul_toolkit.vault_settings import NOT_A_PROXY

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Values

_ROTATION = ("log_rotate_bytes", "log_rotate_duration", "log_rotate_max_files")
_RESTART = ("restart_on_secret_changes", "restart_stop_signal")
_CONNECTION_REUSE = ("disable_idle_connections", "disable_keep_alives")
_TELEMETRY = (
    "disable_hostname",
    "enable_hostname_label",
    "prometheus_retention_time",
    "unauthenticated_metrics_access",
)


def translate(values: Values, name: str) -> Values:
    """Return the raw values of the file ``name`` in the form of the schema."""
    values = with_lower_keys(values, (*_CONNECTION_REUSE, *_ROTATION, "log_format"))
    values = {k: value for k, value in values.items() if k not in _CONNECTION_REUSE}
    if values.pop("log_format", "") not in ("", "standard"):
        raise ConfigError(f'{name}: log_format: only "standard" is supported')
    blocks: list[Any] = as_list(values.get("telemetry", []))
    if any(_has_key(block, _TELEMETRY) for block in blocks):
        values["telemetry"] = [_without(block, _TELEMETRY) for block in blocks]
    if isinstance(values.get("log_file"), str):
        rotation = {key: values.pop(key) for key in _ROTATION if key in values}
        values["log_file"] = {"path": values["log_file"], **rotation}
    if "exec" in values:
        children: list[Any] = as_list(values["exec"])
        if any(_has_key(block, _RESTART) for block in children):
            values["exec"] = [_child(block, name) for block in children]
    # A string is the tool's own key of this name.
    blocks = as_list(values.get("cache", ""))
    if all(hasattr(block, "keys") for block in blocks):
        # use_auto_auth_token affects only the requests of a listener.
        keys = {str(key).lower() for block in blocks for key in block}
        keys.discard("use_auto_auth_token")
        if keys and "listener" not in values:
            raise ConfigError(
                f"{name}: cache: {', '.join(sorted(keys))}: {NOT_A_PROXY}; "
                "vault { state_file } keeps leases across restarts"
            )
        del values["cache"]
    return values


def _has_key(block: Any, keys: tuple[str, ...]) -> bool:
    return hasattr(block, "keys") and any(str(key).lower() in keys for key in block)


def _without(block: Any, keys: tuple[str, ...]) -> Any:
    if not _has_key(block, keys):
        return block
    return {key: block[key] for key in block if str(key).lower() not in keys}


def _child(block: Any, name: str) -> Any:
    """Translate an ``exec`` block of Vault Agent's process supervisor."""
    if not _has_key(block, _RESTART):
        return block
    child = with_lower_keys(block, _RESTART)
    if child.pop("restart_on_secret_changes", "always") != "always":
        raise ConfigError(
            f'{name}: exec.restart_on_secret_changes: only "always" is supported; '
            "envconsul -on-change=none keeps a child running when its secrets change"
        )
    child.setdefault("kill_signal", child.pop("restart_stop_signal", "SIGTERM"))
    return child
