"""Shell completion of values: files, fixed words, or names fetched from the agent.

Requests to the agent have a short timeout, and any error results in no suggestions.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, cast

from click.shell_completion import (
    BashComplete,
    CompletionItem,
    FishComplete,
    ShellComplete,
    ZshComplete,
    add_completion_class,
)

from .errors import ClientError
from .oneshot import request
from .options import from_flags, resolve

if TYPE_CHECKING:
    import click

    from .commandline import Flags
    from .options import Options

TIMEOUT_S = 1.0
"""Timeout in seconds for a completion request to the agent."""
SUGGESTIONS_MAX = 500
"""Maximum number of completion suggestions.

More would not be useful, because shells ask for confirmation before showing even a
hundred.
"""
_FILES = {"files": "file", "folders": "dir"}
_PATHS = {
    "datacenters": "/v1/catalog/datacenters",
    "nodes": "/v1/catalog/nodes",
    "services": "/v1/catalog/services",
}

_TOOL_FLAGS = {
    "address": "consul_addr",
    "token": "consul_token",
    "token_file": "consul_token_file",
    "ca_file": "consul_ssl_ca_cert",
    "ca_path": "consul_ssl_ca_path",
    "client_cert": "consul_ssl_cert",
    "client_key": "consul_ssl_key",
    "server_name": "consul_ssl_server_name",
}


class _WithFlags(ShellComplete):
    """A shell completion class that prefixes suggested values with ``-flag=``.

    Shells treat ``-flag=`` as part of the word that is being completed.
    """

    def get_completions(self, args: list[str], incomplete: str) -> list[CompletionItem]:
        items = super().get_completions(args, incomplete)
        flag, equals, _ = incomplete.partition("=")
        if equals and flag.startswith("-"):
            for item in items:
                item.value = f"{flag}={item.value}"
        return items


def register_completion_classes() -> None:
    """Register completion classes that support ``-flag=value`` in every shell."""
    for shell in (BashComplete, ZshComplete, FishComplete):
        add_completion_class(type(shell.__name__, (_WithFlags, shell), {}))


def suggest(
    offers: str | tuple[str, ...], ctx: click.Context, incomplete: str
) -> list[CompletionItem]:
    """Return the shell completions for the partly typed argument ``incomplete``.

    ``offers`` is either a tuple of candidate words or a string that says what to
    complete: files, folders, keys, nodes, services or datacenters.
    """
    if offers in _FILES:
        return [CompletionItem(incomplete, type=_FILES[str(offers)])]
    try:
        words = (
            _fetch_names(offers, ctx, incomplete) if isinstance(offers, str) else offers
        )
    except ClientError, OSError, ValueError, TypeError, KeyError:
        return []
    matches = [word for word in words if word.startswith(incomplete)]
    return [CompletionItem(word) for word in matches[:SUGGESTIONS_MAX]]


def _fetch_names(what: str, ctx: click.Context, incomplete: str) -> list[str]:
    options = _connection(ctx)
    if what == "keys":
        return _keys(options, incomplete)
    body = _get(_PATHS[what], options)
    if what == "nodes":
        return [node["Node"] for node in cast("list[dict[str, str]]", body)]
    return sorted(cast("list[str]", body))


def _connection(ctx: click.Context) -> Options:
    """Return the agent connection options from the command line being completed."""
    if "http_addr" in ctx.params:
        return from_flags(cast("Flags", ctx))
    given: dict[str, Any] = {
        name: ctx.params.get(flag) or "" for name, flag in _TOOL_FLAGS.items()
    }
    return resolve(**given)


def _keys(options: Options, prefix: str) -> list[str]:
    """Return completions: the keys and sub-prefixes directly under a KV prefix.

    If the only match is a sub-prefix, return its children instead, because a shell
    would treat a single suggestion as the complete argument.
    """
    while True:
        path = f"/v1/kv/{_quoted(prefix)}?keys&separator=/"
        keys = cast("list[str]", _get(path, options))
        if len(keys) != 1 or not keys[0].endswith("/") or keys[0] == prefix:
            return keys
        prefix = keys[0]


def _get(path: str, options: Options) -> object:
    if options.datacenter:
        mark = "&" if "?" in path else "?"
        path += f"{mark}dc={_quoted(options.datacenter)}"
    status, _, body = request("GET", path, options=options, timeout=TIMEOUT_S)
    return json.loads(body) if status == 200 else []


def _quoted(text: str) -> str:
    from urllib.parse import quote

    return quote(text)
