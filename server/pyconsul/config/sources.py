"""Read configuration files and directories, and merge their keys."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

from pyconsul.config.audit import drop_unrecognized_audit
from pyconsul.config.decode import decode
from pyconsul.config.json_text import JsonTextError, loads
from pyconsul.types.errors import ConfigError
from pyconsul_support.platform.permissions import is_world_readable
from pyconsul_support.system.encrypted_files import exposure_warning
from pyconsul_support.system.secret_sources import SecretReader
from pyconsul_support.system.text_file import decoded

MAX_FILE_SIZE = 16 << 20
_TLS_FILES = {"ca_file", "ca_path", "cert_file", "key_file"}
_SECRETS = {"encrypt", "secret", "secret_id", "token", "tokens"}
_TLS_LISTENERS = {"defaults", "https", "internal_rpc", "grpc"}


def read_sources(
    paths: Sequence[str], config_format: str, warn: Callable[[str], None]
) -> list[dict[str, Any]]:
    """Read and validate configuration files, and return one dict of settings per file.

    A directory in ``paths`` is expanded to its files, in alphabetical order.
    """
    sources: list[dict[str, Any]] = []
    for path in paths:
        if os.path.isdir(path):
            names = [os.path.join(path, name) for name in sorted(os.listdir(path))]
            # Include dangling symlinks so that they cause an error with their name.
            files = [
                entry
                for entry in names
                if os.path.isfile(entry) or not os.path.exists(entry)
            ]
        else:
            files = [path]
        for name in files:
            parsed = _read_file(name, config_format, warn, is_named=name == path)
            if parsed is not None:
                sources.append(parsed)
    return sources


def _read_file(
    path: str, config_format: str, warn: Callable[[str], None], *, is_named: bool
) -> dict[str, Any] | None:
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_FILE_SIZE + 1)
            world_readable = is_world_readable(file.fileno())
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise ConfigError(
            f"config: Open failed on {path}. open {path}: {reason}"
        ) from None
    if len(data) > MAX_FILE_SIZE:
        raise ConfigError(f"config: {path} is larger than {MAX_FILE_SIZE} bytes")
    kind = config_format or os.path.splitext(path)[1].removeprefix(".").lower()
    if kind not in ("json", "hcl"):
        if is_named:
            raise ConfigError(
                f"file {path} has unknown extension; must be .hcl or .json, or config "
                "format must be set"
            )
        warn(
            f"skipping file {path}, extension must be .hcl or .json, "
            "or config format must be set"
        )
        return None
    try:
        text = decoded(data)
    except ValueError as error:
        raise ConfigError(f"failed to parse {path}: {error}") from None
    secrets = SecretReader()
    parsed = parse_text(text, kind, path, warn, secrets)
    keys = _resolve_tls_paths(path, parsed)
    secret = [path] if world_readable and _has_secrets(parsed, secrets.values) else []
    for warning in filter(None, map(exposure_warning, secret + keys + secrets.files)):
        warn(warning)
    return parsed


def _has_secrets(parsed: Mapping[str, Any], external: set[str]) -> bool:
    """Return whether the configuration has a secret that is not one of ``external``."""
    for key, value in parsed.items():
        if key in _SECRETS or key.endswith("_token"):
            texts = value.values() if key == "tokens" and _is_map(value) else [value]
            if any(
                isinstance(text, str) and text and text not in external
                for text in texts
            ):
                return True
        inner: list[Any] = [value]
        if isinstance(value, list):
            inner = cast("list[Any]", value)
        if any(
            _has_secrets(cast("Any", block), external)
            for block in inner
            if isinstance(block, dict)
        ):
            return True
    return False


def _is_map(value: object) -> bool:
    return isinstance(value, dict)


def _resolve_tls_paths(path: str, parsed: dict[str, Any]) -> list[str]:
    """Resolve TLS file paths relative to the configuration file at ``path``.

    The settings in ``parsed`` are updated in place. A path is changed only if it does
    not exist relative to the working directory. Return the paths of the private keys.
    """
    keys: list[str] = []
    tls: dict[str, Any] = parsed.get("tls", {})
    listeners = [tls[listener] for listener in _TLS_LISTENERS & tls.keys()]
    for settings in cast("list[dict[str, Any]]", [parsed, *listeners]):
        for key in _TLS_FILES & settings.keys():
            name = str(settings[key])
            relative = os.path.join(os.path.dirname(os.path.abspath(path)), name)
            if name and not os.path.exists(name) and os.path.exists(relative):
                settings[key] = relative
        if name := str(settings.get("key_file", "")):
            keys.append(name)
    return keys


def parse_text(
    text: str,
    kind: str,
    source: str,
    warn: Callable[[str], None] = lambda _: None,
    secrets: SecretReader | None = None,
) -> dict[str, Any]:
    """Parse and decode one configuration document; ``kind`` is ``json`` or ``hcl``."""
    if not text.strip():
        return {}
    if kind == "hcl":
        from pyconsul.config.hcl import parse_hcl

        raw = parse_hcl(text, source)
    else:
        try:
            raw = loads(text)
        except JsonTextError as error:
            raise ConfigError(f"failed to parse {source}: {error}") from None
    if drop_unrecognized_audit(raw):
        warn(
            f"{source}: audit has no effect, because it is not a block with enabled "
            "and sink"
        )
    return decode(raw, source, kind, secrets)


def merge(base: dict[str, Any], over: dict[str, Any], is_top: bool = True) -> None:
    """Merge the configuration ``over`` into the configuration ``base``.

    Lists are concatenated, and objects are merged. Any other value in ``over`` replaces
    the value in ``base``.
    """
    for key, value in over.items():
        if is_top and key in ("service", "check"):  # Each file can add one definition.
            base.setdefault(key + "s", []).append(value)
            continue
        old = base.get(key)
        if isinstance(old, dict) and isinstance(value, dict):
            merge(cast("dict[str, Any]", old), cast("dict[str, Any]", value), False)
        elif isinstance(old, list) and isinstance(value, list):
            base[key] = [*cast("list[Any]", old), *cast("list[Any]", value)]
        elif isinstance(value, dict):
            fresh: dict[str, Any] = {}
            merge(fresh, cast("dict[str, Any]", value), False)
            base[key] = fresh
        else:
            base[key] = value
