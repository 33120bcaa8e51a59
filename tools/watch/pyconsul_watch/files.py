"""Load watches from agent configuration files, ignoring all keys except ``watches``.

A path is an HCL 1 or JSON file, or a directory whose ``*.hcl`` and ``*.json`` files are
read in lexical order, as with the agent's ``-config-dir``.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import Any, cast

from pyconsul_client.errors import OptionsError, SettingsError
from pyconsul_support.formats import hcl
from pyconsul_support.limits import Limit
from pyconsul_support.settings.schema import with_lower_keys
from pyconsul_support.system.text_file import read_text
from pyconsul_toolkit.watches.plans import WatchPlan, read_plans
from pyconsul_toolkit.watches.spec import AGENT_ONLY

MAX_FILES = Limit(1000, "watch_files")
"""Files that `pyconsul watch -file` reads; more are an error."""
SUFFIXES = (".hcl", ".json")
_BLOCKS = ("http_handler_config", "header")


def load(paths: Iterable[str], *, handlers: bool = True) -> list[WatchPlan]:
    """Return the watches that are defined in the given files and directories, in order.

    If ``handlers`` is true, each watch must have a handler. Raises SettingsError if a
    file is unreadable, too large or invalid, or if no watch is defined. The message
    includes the file name.
    """
    plans: list[WatchPlan] = []
    names = list(paths)
    for count, name in enumerate(_files(names)):
        if count >= MAX_FILES:
            raise SettingsError(f"more than {MAX_FILES} files with watches")
        text = read_text(name)
        try:
            parsed = read_plans(_watches(text), [], handlers=handlers, queries=True)
            for plan in parsed:
                _check(plan)
        except (OptionsError, SettingsError) as error:
            raise SettingsError(f"{name}: {error}") from error
        plans += parsed
    if not plans:
        raise SettingsError(f"{', '.join(names)}: no watches")
    return plans


def _files(paths: Iterable[str]) -> Iterator[str]:
    for path in paths:
        if not os.path.isdir(path):
            yield path
            continue
        try:
            entries = sorted(os.listdir(path))
        except OSError as error:
            raise SettingsError(f"{path}: {_reason(error)}") from error
        for entry in entries:
            inner = os.path.join(path, entry)
            # Include dangling links, so that the error reports their name.
            is_read = os.path.isfile(inner) or not os.path.exists(inner)
            if entry.lower().endswith(SUFFIXES) and is_read:
                yield inner


def _reason(error: OSError) -> str:
    return (error.strerror or str(error)).lower()


def _watches(text: str) -> list[dict[str, Any]]:
    watches: Any = with_lower_keys(hcl.loads(text), ["watches"]).get("watches", [])
    items = cast("list[Any]", watches) if isinstance(watches, list) else [watches]
    if not all(isinstance(item, dict) for item in items):
        raise SettingsError("watches: expected a list of watches")
    return [
        {name: _block(name, value) for name, value in item.items()}
        for item in cast("list[dict[str, Any]]", items)
    ]


def _block(name: str, value: Any) -> Any:
    """Merge an HCL block, which parses as a list of dicts, into one dict."""
    if name not in _BLOCKS or not isinstance(value, list):
        return value
    merged: dict[str, Any] = {}
    for part in cast("list[Any]", value):
        if not isinstance(part, dict):
            return cast("Any", value)
        for inner, inside in cast("dict[str, Any]", part).items():
            merged[inner] = _block(inner, inside)
    return merged


def _check(plan: WatchPlan) -> None:
    if plan.type in AGENT_ONLY:
        raise OptionsError(f"Type {plan.type} is not supported in the CLI tool")
    if not plan.token.isprintable():
        # A line break in the token would inject an HTTP header.
        raise OptionsError(
            "the token contains characters that are invalid in an HTTP header"
        )
    if plan.http is not None:
        check_url(plan.http.path)


def check_url(url: str) -> None:
    """Raise OptionsError unless ``url`` is an HTTP or HTTPS URL."""
    scheme, separator, rest = url.partition("://")
    if scheme not in ("http", "https") or not separator or not rest.strip("/"):
        raise OptionsError("an HTTP handler needs a URL: http://... or https://...")
