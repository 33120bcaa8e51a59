"""Parse and validate watch definitions from configuration files.

The rules and error messages match Consul 1.10.11. This is used for the agent's
``watches`` and for ``pyconsul watch -file``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, cast

import msgspec

from pyconsul_client.errors import OptionsError
from pyconsul_support.formats.durations import parse_seconds
from pyconsul_support.limits import Limit
from pyconsul_support.redaction import SecretStr, hide_secrets
from pyconsul_support.secrecy import MASK, Declared, Secrecy, redact
from pyconsul_support.settings.meanings import NO_LIMIT, UNSET
from pyconsul_support.settings.schema import Block, duration, field, text

from .secrecy import WATCH_SECRECY
from .spec import AGENT_ONLY, make_spec

_OWN_KEYS = frozenset(
    (
        "type",
        "handler",
        "args",
        "handler_type",
        "http_handler_config",
        "datacenter",
        "token",
    )
)
_MOST_WATCHES = Limit(1000, "watches")
"""Watches configured in one process; a configuration with more is rejected."""


class HttpHandler(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an HTTP handler; ``timeout`` is in seconds."""

    path: str
    method: str = "POST"
    timeout: float = 10.0
    header: tuple[tuple[str, str], ...] = ()
    tls_skip_verify: bool = False


class _HttpKeys(Block):
    """The keys of ``http_handler_config`` whose zero is the default, as in Consul."""

    method = field(text, "POST", zero=UNSET)
    timeout = field(duration, "10s", zero=UNSET)


class HandlerTimeouts(Block):
    """The time limits that ``pyconsul watch -handler-timeout`` replaces."""

    command = field(duration, "0s", zero=NO_LIMIT)
    http = field(duration, "10s", zero=NO_LIMIT)


@hide_secrets
class WatchPlan(msgspec.Struct, frozen=True, kw_only=True):
    """A validated watch definition: the API request to watch and the handler to invoke.

    The fields ``path`` and ``params`` describe the request and are not percent-encoded.
    The field ``given`` keeps the watch's parameters as the user wrote them. The handler
    is a command (field ``argv``) or an HTTP request (field ``http``). Without a
    handler, changes are printed.
    """

    type: str
    path: str
    params: tuple[tuple[str, str], ...] = ()
    given: dict[str, Any] = {}
    token: SecretStr = ""
    argv: tuple[str, ...] = ()
    http: HttpHandler | None = None


def read_plans(
    watches: Iterable[Mapping[str, Any]],
    warnings: list[str],
    *,
    handlers: bool = True,
    queries: bool = False,
) -> list[WatchPlan]:
    """Validate the watch definitions ``watches`` and return a ``WatchPlan`` for each.

    Deprecation messages are appended to ``warnings``. If ``handlers`` is true, each
    watch must have a handler. If ``queries`` is true, watches of prepared queries (type
    ``query``) are allowed. Raises OptionsError, with Consul's message, for an invalid
    watch.
    """
    plans = [_read(watch, warnings, handlers, queries) for watch in watches]
    if len(plans) > _MOST_WATCHES:
        raise OptionsError(f"no more than {_MOST_WATCHES} watches can be configured")
    return plans


def _read(
    raw: Mapping[str, Any], warnings: list[str], handlers: bool, queries: bool
) -> WatchPlan:
    argv, http = _handler(raw, warnings, handlers)
    try:
        kind, path, params = _request(raw, queries)
    except OptionsError as error:
        shown = _go_map(raw)
        raise OptionsError(f"Failed to parse watch ({shown}): {error}") from None
    given = {key: value for key, value in raw.items() if key not in _OWN_KEYS}
    if _text(raw, "datacenter"):
        given["datacenter"] = raw["datacenter"]
    return WatchPlan(
        type=kind,
        path=path,
        params=params,
        given=given,
        token=_text(raw, "token"),
        argv=argv,
        http=http,
    )


def _request(
    raw: Mapping[str, Any], queries: bool
) -> tuple[str, str, tuple[tuple[str, str], ...]]:
    kind = _text(raw, "type")
    if not kind:
        raise OptionsError("Watch type must be specified")
    given = {key: value for key, value in raw.items() if key not in _OWN_KEYS}
    datacenter = _text(raw, "datacenter")
    if kind in AGENT_ONLY:
        return kind, *_agent_only(kind, given, datacenter)
    params: dict[str, str | Sequence[str]] = {}
    for key, value in given.items():
        if key == "tag" and isinstance(value, str):
            params[key] = [value]
        elif key == "tag" and isinstance(value, list):
            params[key] = [str(item) for item in cast("list[Any]", value)]
        elif isinstance(value, bool):
            params[key] = "true" if value else "false"
        elif isinstance(value, str):
            params[key] = value
        else:
            raise OptionsError(f"Expecting {key} to be a string")
    spec = make_spec(kind, params, datacenter, queries=queries)
    extra = [("stale", "")] if params.get("stale") == "true" else []
    return kind, spec.path, (*spec.params, *extra)


def _agent_only(
    kind: str, given: Mapping[str, Any], datacenter: str
) -> tuple[str, tuple[tuple[str, str], ...]]:
    name = {"connect_leaf": "service", "agent_service": "service_id"}.get(kind, "")
    unexpected = sorted(key for key in given if key != name)
    if unexpected:
        raise OptionsError(f"Invalid parameters: [{' '.join(unexpected)}]")
    value = given.get(name)
    if name and (not isinstance(value, str) or not value):
        what = "service ID" if kind == "agent_service" else "service"
        raise OptionsError(f"Must specify a single {what} to watch")
    path = {
        "connect_roots": "/v1/agent/connect/ca/roots",
        "connect_leaf": f"/v1/agent/connect/ca/leaf/{value}",
        "agent_service": f"/v1/agent/service/{value}",
    }[kind]
    return path, (("dc", datacenter),) if datacenter else ()


def _handler(
    raw: Mapping[str, Any], warnings: list[str], required: bool
) -> tuple[tuple[str, ...], HttpHandler | None]:
    kind = raw.get("handler_type", "")
    handler, args = raw.get("handler"), raw.get("args")
    given = [value for value in (handler, args) if value is not None]
    if kind == "http":
        given.append(kind)
    if len(given) > 1:
        raise OptionsError("Only one watch handler allowed")
    if kind == "http":
        return (), _http(raw.get("http_handler_config"))
    if kind not in ("", "script"):
        raise OptionsError(f"Unsupported watch handler type: {kind}")
    if handler is not None:
        if not isinstance(handler, str):
            raise OptionsError("Watch handler must be a string")
        from pyconsul_client.process import (
            shell_argv,  # Imported late because it loads anyio.
        )

        warnings.append(
            "The 'handler' field in watches has been deprecated and replaced with "
            "the 'args' field. See https://www.consul.io/docs/agent/watches.html"
        )
        return tuple(shell_argv(handler)), None
    if isinstance(args, str):
        args = [args]
    if args is not None:
        words = cast("list[Any]", args) if isinstance(args, list) else None
        if words is None or not all(isinstance(word, str) for word in words):
            raise OptionsError("Watch args must be a list of strings")
        if words:
            return tuple(words), None
    if not required and args is None:
        return (), None
    raise OptionsError("Must define a watch handler")


def _http(raw: Any) -> HttpHandler:
    if not isinstance(raw, dict):
        raise OptionsError(
            "Handler type 'http' requires 'http_handler_config' to be set"
        )
    given = cast("dict[str, Any]", raw)
    unknown = sorted(given.keys() - set(HttpHandler.__struct_fields__))
    if unknown:
        raise OptionsError(
            f"Failed to parse 'http_handler_config': unknown keys: {unknown}"
        )
    path = given.get("path", "")
    if not isinstance(path, str) or not path:
        raise OptionsError("Requires 'path' to be set")
    try:
        seconds = parse_seconds(str(given.get("timeout", 0)))
    except ValueError as error:
        raise OptionsError(
            f"Failed to parse 'http_handler_config': timeout: {error}"
        ) from None
    headers = given.get("header", {})
    if not isinstance(headers, dict):
        raise OptionsError(
            "Failed to parse 'http_handler_config': header: expected a map"
        )
    pairs = [
        (name, str(value))
        for name, values in cast("dict[str, Any]", headers).items()
        for value in (
            cast("list[Any]", values) if isinstance(values, list) else [values]
        )
    ]
    keys = _HttpKeys({"method": str(given.get("method") or ""), "timeout": seconds})
    return HttpHandler(
        path=path,
        method=keys.method.upper(),
        timeout=keys.timeout,
        header=tuple(pairs),
        tls_skip_verify=given.get("tls_skip_verify") is True,
    )


def _text(raw: Mapping[str, Any], name: str) -> str:
    value = raw.get(name, "")
    return value if isinstance(value, str) else ""


def _go_map(raw: Any, declared: Declared = WATCH_SECRECY) -> str:
    """Format a watch, or a part of it, in Go syntax and without secrets.

    The value of an unknown key is hidden, because it might be a misspelled token.
    """
    if isinstance(raw, bool):
        return "true" if raw else "false"
    if isinstance(raw, Mapping) and isinstance(declared, Mapping):
        given = cast("Mapping[str, Any]", raw)
        inner = ", ".join(
            f'"{name}":{_go_map(given[name], declared.get(name))}'
            for name in sorted(given)
        )
        return f"map[string]interface {{}}{{{inner}}}"
    if declared is Secrecy.COMMAND:
        raw = redact(raw, declared)
    elif declared is not Secrecy.PUBLIC:
        return f'"{MASK}"'
    if isinstance(raw, list):
        items = (_go_map(item, Secrecy.PUBLIC) for item in cast("list[Any]", raw))
        return f"[]interface {{}}{{{', '.join(items)}}}"
    if isinstance(raw, int | float):
        return str(raw)
    return f'"{raw if isinstance(raw, str) else MASK}"'
