"""Translate Vault Agent's ``auto_auth`` block to the keys of the ``vault`` block."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pyconsul_support.platform.permissions import HAS_OWNERS, NO_OWNERS
from pyconsul_support.settings import schema
from pyconsul_support.settings.schema import as_list, boolean, text

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Schema, Values

_METHODS: dict[str, dict[str, str]] = {
    "approle": {
        "mount_path": "approle.mount_path",
        "role_id_file_path": "approle.role_id_file",
        "secret_id_file_path": "approle.secret_id_file",
        "secret_id_response_wrapping_path": "approle.secret_id_response_wrapping_path",
    },
    "aws": {
        key: f"aws.{key}"
        for key in (
            *("mount_path", "role", "region", "header_value", "use_metadata"),
            *("access_key", "secret_key", "session_token", "credential_poll_interval"),
        )
    },
    "jwt": {
        "mount_path": "jwt.mount_path",
        "role": "jwt.role",
        "path": "jwt.token_file",
    },
    "kubernetes": {
        "mount_path": "k8s_service_mount_path",
        "role": "k8s_auth_role_name",
        "token_path": "k8s_service_account_token_path",
    },
    "cert": {
        "mount_path": "cert.mount_path",
        "name": "cert.name",
        "ca_cert": "ssl.ca_cert",
        "client_cert": "ssl.cert",
        "client_key": "ssl.key",
    },
    "token_file": {"token_file_path": "vault_agent_token_file"},
}
"""For each method, the ``vault`` key that each of its own keys sets."""
_REQUIRED = {
    "approle": "role_id_file_path",
    "aws": "role",
    "jwt": "path",
    "kubernetes": "role",
    "token_file": "token_file_path",
}
_RETRY = {"min_backoff": "retry.backoff", "max_backoff": "retry.max_backoff"}
_REMOVALS = ("remove_secret_id_file_after_reading", "remove_jwt_after_reading")
_WITHOUT_EFFECT = ("type", "reload", "reload_period", "jwt_read_period", "exit_on_err")
_REAUTH = "enable_reauth_on_new_credentials"
SINK_MODE = 0o640
"""Vault Agent's default."""


def translate(value: object, vault_keys: Schema) -> Values:
    """Return the ``vault`` values for an ``auto_auth`` block; raises ``ValueError``.

    The result also has the items ``sinks``, ``removes_login_file`` and
    ``reauthenticates``.
    """
    block = _merged(value, "")
    _reject(block.keys() - {"method", "sink", "sinks", _REAUTH}, "")
    methods = _typed(block.get("method", []), "method")
    if len(methods) != 1:
        raise ValueError("expected exactly one method block")
    kind, method = methods[0]
    if kind not in _METHODS:
        raise ValueError(
            f'the method "{kind}" is not supported; use one of {", ".join(_METHODS)}, '
            "or vault { token_command }"
        )
    if kind in _REQUIRED and not method.get(_REQUIRED[kind]):
        raise ValueError(f'method "{kind}": config needs {_REQUIRED[kind]}')
    if kind == "aws" and method.get("type", "iam") != "iam":
        raise ValueError(
            'method "aws": only the type "iam" is supported; for "ec2", use '
            "vault { token_command }"
        )
    keys = _METHODS[kind] | _RETRY | {"namespace": "namespace"}
    _reject(method.keys() - {*keys, *_REMOVALS, *_WITHOUT_EFFECT}, f'method "{kind}": ')
    values: Values = {"cert": {}} if kind == "cert" else {}
    for key in keys.keys() & method.keys():
        read = schema.key_at(vault_keys, keys[key])
        schema.put(values, keys[key], read(method[key]))
    sinks = _typed([*as_list(block.get("sink", [])), *_wrapped(block)], "sink")
    values["sinks"] = tuple(_sink(*sink) for sink in sinks)
    values["removes_login_file"] = any(boolean(method.get(k, False)) for k in _REMOVALS)
    values["reauthenticates"] = boolean(block.get(_REAUTH, False))
    return values


def _wrapped(block: Values) -> list[Any]:
    """Return the sinks of the JSON form, ``"sinks": [{"sink": {...}}]``."""
    return [
        _merged(part, "sinks").get("sink") for part in as_list(block.get("sinks", []))
    ]


def _sink(kind: str, sink: Values) -> tuple[str, int, int, int]:
    _reject(sink.keys() - {"type", "path", "mode", "owner", "group"}, "sink: ")
    if kind != "file" or not sink.get("path"):
        raise ValueError('sink: expected the type "file" and a path in config')
    mode = sink.get("mode", SINK_MODE)
    if type(mode) is not int or not 0 <= mode <= 0o777:
        raise ValueError("sink: mode: expected a number such as 0600")
    return text(sink["path"]), mode, _id(sink, "owner"), _id(sink, "group")


def _id(sink: Values, key: str) -> int:
    if key not in sink:
        return -1
    if not HAS_OWNERS:
        raise ValueError(f"sink: {key}: {NO_OWNERS}")
    value = str(sink[key])
    if not (value.isascii() and value.isdigit() and int(value) < 2**32 - 1):
        raise ValueError(f"sink: {key}: expected a numeric ID such as 1000")
    return int(value)


def _typed(value: object, name: str) -> list[tuple[str, Values]]:
    """Return the type and keys of each block, whether labelled or with ``type``."""
    blocks: list[tuple[str, Values]] = []
    for part in as_list(value):
        outer = _merged(part, name)
        labelled = {text(outer["type"]): outer} if "type" in outer else outer
        for kind, bodies in labelled.items():
            for body in as_list(bodies):
                keys = _merged(body, name)
                keys.pop("type", None)  # The config of "aws" has a type too.
                blocks.append((kind, _merged(keys.pop("config", []), "config") | keys))
    return blocks


def _merged(value: object, name: str) -> Values:
    merged: Values = {}
    parts: list[Any] = as_list(value)
    for part in parts:
        if not hasattr(part, "items"):
            raise ValueError(f"{name}: expected a block".removeprefix(": "))
        merged |= part
    return merged


def _reject(keys: set[str], where: str) -> None:
    if keys:
        raise ValueError(f"{where}{', '.join(sorted(keys))} is not supported")
