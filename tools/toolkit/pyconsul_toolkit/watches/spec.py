"""Validate a watch's type and parameters, and build its API request.

The types and error messages match ``consul watch`` 1.10.11. The imports are light, so
that the command runs in a few milliseconds when it has no handler.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from pyconsul_client.errors import OptionsError

AGENT_ONLY = frozenset(("connect_roots", "connect_leaf", "agent_service"))
"""The watch types that are allowed only in an agent's configuration."""

_ALLOWED = {
    "key": frozenset(("key", "stale")),
    "keyprefix": frozenset(("prefix", "stale")),
    "services": frozenset(("stale", "filter", "peer")),
    "nodes": frozenset(("stale", "filter", "peer")),
    "service": frozenset(("service", "tag", "passingonly", "stale", "filter", "peer")),
    "checks": frozenset(("service", "state", "stale", "filter", "peer")),
    "event": frozenset(("name",)),
    "query": frozenset(("query", "stale")),
}
PARAMETERS = frozenset[str]().union(*_ALLOWED.values())


class Spec(NamedTuple):
    """A validated watch: its type, and the path and parameters of its request.

    The path and parameters are not percent-encoded.
    """

    type: str
    path: str
    params: tuple[tuple[str, str], ...]


def make_spec(
    type: str,
    params: Mapping[str, str | Sequence[str]],
    dc: str = "",
    *,
    queries: bool = False,
) -> Spec:
    """Validate the parameters of a watch and return the API request that it needs.

    ``type`` is the watch type, such as ``key``. The type ``query``, which Consul does
    not have, is accepted only if ``queries`` is true. Raises OptionsError, with
    Consul's message, if the watch is invalid.
    """
    if type in AGENT_ONLY:
        raise OptionsError(f"Type {type} is not supported in the CLI tool")
    allowed = _ALLOWED.get(type)
    if allowed is None or (type == "query" and not queries):
        raise OptionsError(f"Unsupported watch type: {type}")
    path, query = _request(type, params)
    unexpected = sorted(name for name in params if name not in allowed)
    if unexpected:
        raise OptionsError(f"Invalid parameters: [{' '.join(unexpected)}]")
    query += [(key, _text(params, key)) for key in ("filter", "peer") if key in params]
    if dc:
        query.append(("dc", dc))
    return Spec(type, path, tuple(query))


def _request(
    type: str, params: Mapping[str, str | Sequence[str]]
) -> tuple[str, list[tuple[str, str]]]:
    match type:
        case "key":
            return f"/v1/kv/{_required(params, 'key')}", []
        case "keyprefix":
            return f"/v1/kv/{_required(params, 'prefix')}", [("recurse", "")]
        case "service":
            tags = params.get("tag", ())
            query = [("tag", tag) for tag in tags]
            if _text(params, "passingonly") == "true":
                query.append(("passing", "1"))
            return f"/v1/health/service/{_required(params, 'service')}", query
        case "checks":
            service, state = _text(params, "service"), _text(params, "state")
            if service and state:
                raise OptionsError("Cannot specify service and state")
            if service:
                return f"/v1/health/checks/{service}", []
            return f"/v1/health/state/{state or 'any'}", []
        case "event":
            name = _text(params, "name")
            return "/v1/event/list", [("name", name)] if name else []
        case "query":
            return f"/v1/query/{_required(params, 'query')}/execute", []
        case _:
            return f"/v1/catalog/{type}", []


def _text(params: Mapping[str, str | Sequence[str]], name: str) -> str:
    value = params.get(name, "")
    return value if isinstance(value, str) else ""


def _required(params: Mapping[str, str | Sequence[str]], name: str) -> str:
    if not (value := _text(params, name)):
        raise OptionsError(f"Must specify a single {name} to watch")
    return value
