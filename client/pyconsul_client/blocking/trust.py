"""The sans-IO rules that decide how far a result can be trusted.

They belong to ``core.py``, which applies them to live queries. They are in their own
module because one-time reads, such as envconsul's first, must not import msgspec.

An empty list from which ACLs removed something is ambiguous. The token might lack a
permission, or it might see only a part by design, and that part is empty. *Probes*,
which are reads that need the same permissions as the list, tell the two apart. The
servers evaluate them, whereas an agent's authorization endpoint uses its ACL cache.
"""

from __future__ import annotations

import enum

from ..advice import (
    ANONYMOUS,
    FILTERED,
    is_empty_body,
    is_single_key,
    is_unknown_token,
    omission,
)
from ..errors import ApiError, HiddenError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence
    from typing import Any

    Params = tuple[tuple[str, str], ...]
    Request = tuple[str, Params]
    """The path, which is not percent-encoded, and the parameters of a read."""
    Reply = tuple[int, Mapping[str, str], bytes]

_KV = "/v1/kv/"
_NODES = "/v1/catalog/nodes"
_SERVICES = "/v1/catalog/services"
_SERVICE_PROBE = "/v1/config/service-defaults/"
"""This read needs only ``service:read``, whether or not the service or entry exists."""
_OF_ONE_SERVICE = (
    "/v1/health/service/",
    "/v1/health/connect/",
    "/v1/health/checks/",
    "/v1/catalog/service/",
    "/v1/catalog/connect/",
)
_SCOPE = ("dc", "ns", "partition")
OWN_TOKEN = "/v1/acl/token/self"
_ANONYMOUS_ID = b"00000000-0000-0000-0000-000000000002"


class Trust(enum.Enum):
    """How far the result of a read can be trusted."""

    COMPLETE = "complete"
    """ACLs hid nothing, so an item that is missing does not exist."""
    PARTIAL = "partly hidden"
    """The items are valid, but an item that is missing might only be hidden."""
    UNKNOWN = "unknown"
    """The read failed or ACLs hid everything, so the result says nothing."""


def trust_of(
    path: str, headers: Mapping[str, str], body: bytes, *, has_token: bool = True
) -> Trust:
    """Return how far a successful list response can be trusted without any probe."""
    kind = omission(headers, body, has_token=has_token, is_key=False)
    if not kind:
        return Trust.COMPLETE
    is_hidden = kind == FILTERED and is_empty(path, body)
    return Trust.UNKNOWN if is_hidden else Trust.PARTIAL


def is_empty(path: str, body: bytes) -> bool:
    """Return whether the response to a read of ``path`` has no items."""
    if _is_prepared_query(path):
        compact = b"".join(body[:4096].split())
        return b'"Nodes":[]' in compact or b'"Nodes":null' in compact
    return is_empty_body(body)


def _is_prepared_query(path: str) -> bool:
    return path.startswith("/v1/query/") and path.endswith("/execute")


def is_named(request: Request) -> bool:
    """Return whether a read lists one KV prefix or one service."""
    path = request[0]
    return path.startswith((_KV, *_OF_ONE_SERVICE)) and not is_single_key(*request)


def is_never_empty(request: Request) -> bool:
    """Return whether a read lists all nodes, or all services including ``consul``."""
    path, params = request
    return path in (_NODES, _SERVICES) and dict(params).keys() <= {"dc", "near"}


def own_token(request: Request) -> Request:
    """Return the read that shows whether a default token applies to ``request``.

    A local token is anonymous in other datacenters.
    """
    return OWN_TOKEN, tuple(pair for pair in request[1] if pair[0] == "dc")


def shows_token(status: int, body: bytes) -> bool:
    """Return whether a reply to ``own_token`` shows that requests are not anonymous."""
    return status == 200 and _ANONYMOUS_ID not in body


def probes_for(request: Request, item: Any = None) -> Sequence[Request]:
    """Return the reads that show whether the token can read an earlier ``item``.

    Without one, they test the prefix or service that the list names, if it names any.
    """
    path, params = request
    if not (item or is_named(request)) or dict(params).get("peer"):
        return []  # Other permissions apply to imported data.
    node = _field(item, "Node")
    node = _field(node, "Node") or node
    nodes = f"/v1/catalog/node/{node}" if node else _NODES
    if path.startswith(_KV):
        key = _field(item, "Key") or item
        paths = [_KV + key if key else f"{path.rstrip('/')}/-"]
    elif path.startswith(_OF_ONE_SERVICE):
        paths = [_SERVICE_PROBE + path.split("/", 4)[4], nodes]
    elif path.startswith("/v1/health/state/") or path == _NODES:
        service = _field(item, "ServiceName", "service_name")
        paths = [_SERVICE_PROBE + service, nodes] if service else [nodes]
    else:
        paths = [_SERVICE_PROBE + item] if path == _SERVICES else []
    scope = tuple(pair for pair in params if pair[0] in _SCOPE)
    return [(probe, scope) for probe in paths]


def unnamed_probes(request: Request, body: bytes) -> Sequence[Request]:
    """Return the probes for an empty list whose request names no prefix or service.

    A token that can read no node has no part of the catalog that could be empty.
    """
    path, params = request
    if path in (_NODES, _SERVICES) or path.startswith("/v1/health/state/"):
        scope = tuple(pair for pair in params if pair[0] in _SCOPE)
        return [] if dict(params).get("peer") else [(_NODES, scope)]
    if _is_prepared_query(path):
        import re

        if named := re.search(rb'"Service": *"([^"\\]+)"', body[:4096]):
            service = named[1].decode(errors="replace")
            return probes_for((f"/v1/health/service/{service}", params))
    return []


def probe_passes(
    status: int, headers: Mapping[str, str], body: bytes, *, has_token: bool = True
) -> bool:
    """Return whether a probe shows read access; raise ApiError if it shows nothing."""
    if status not in (200, 404):
        error = ApiError(status, body[:4096].decode(errors="replace").strip())
        if status == 403 and not is_unknown_token(error):
            return False
        raise error
    if not has_token and body.strip() == b"[]":
        return False  # Filtering is not reported, but every catalog has a node.
    return trust_of("", headers, body) is not Trust.UNKNOWN


def first_probes(request: Request, reply: Reply) -> Sequence[Request]:
    """Return the probes that must pass before a one-time read can be used."""
    is_unknown = trust_of(request[0], *reply[1:]) is Trust.UNKNOWN
    return probes_for(request) if is_unknown else ()


async def require_readable(
    request: Request,
    reply: Reply,
    get: Callable[[Request], Awaitable[Reply]],
    *,
    has_token: bool,
) -> None:
    """Raise HiddenError if the reply to a one-time read is a denied list."""
    status, headers, body = reply
    if status not in (200, 404) or not is_empty(request[0], body):
        return
    kind = omission(headers, body, has_token=has_token, is_key=is_single_key(*request))
    if not (probes := kind and (probes_for(request) or unnamed_probes(request, body))):
        return
    if kind == ANONYMOUS:
        status, _, token = await get(own_token(request))
        if shows_token(status, token):
            return  # The agent would have reported filtering to its default token.
        if is_never_empty(request):
            raise HiddenError
    for probe in probes:
        if not probe_passes(*await get(probe), has_token=kind != ANONYMOUS):
            raise HiddenError


def _field(item: Any, name: str, attribute: str = "") -> Any:
    """Return a field of a JSON object or of a typed record, or ``None``."""
    if hasattr(item, "get"):
        return item.get(name)
    return getattr(item, attribute or name.lower(), None)
