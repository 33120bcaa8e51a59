"""Handler for ``/v1/operator/keyring``: gossip encryption keys."""

from __future__ import annotations

from typing import Any

import msgspec

from pyconsul.acl.permissions import (
    requires,
)
from pyconsul.http.bodies.decoding import BOOL, STRING, UINT, Shape, decode
from pyconsul.http.bodies.encoding import json_response, sorted_map
from pyconsul.http.reads import parse_bool
from pyconsul.http.routing import HandlerResult, Request, Response, Routes, token_of
from pyconsul.lib.futures import then
from pyconsul.types.errors import BadRequestError, ConsulError, multi_error
from pyconsul.types.messages import Reply
from pyconsul.types.operator import KeyringRequest, KeyringResponse

_RELAYS_MAX = 5
"""
Shared parameters: relay-factor
?relay-factor: The number of additional members, from 0 to 5, that relay each response
    to a keyring operation.
"""
_KEY = Shape(
    {"Key": STRING, "Token": STRING, "RelayFactor": UINT, "LocalOnly": BOOL},
    go_type="agent.keyringArgs",
)
_OPERATIONS = {"GET": "list", "POST": "install", "PUT": "use", "DELETE": "remove"}


def add_routes(routes: Routes) -> None:
    """Add the keyring route."""
    routes.add(
        "operator/keyring",
        GET=keyring,
        POST=keyring,
        PUT=keyring,
        DELETE=keyring,
        acl=requires("keyring:read"),
        write_acl=requires("keyring:write"),
    )
    """
    GET /v1/operator/keyring
    Lists the [gossip encryption keys](how-to/secure/gossip-encryption.md) of all pools,
    with the number of members that have each key. It fails if a datacenter is
    unreachable.
    ?local-only: `true` queries only this datacenter.
    ?without: Datacenters that may be unreachable, separated by commas, or `*` for all.
        Their entries then have an `Error`.
    Shared: relay-factor
    Example: /v1/operator/keyring

    POST /v1/operator/keyring
    Installs the key in the body's `Key` on all members. If a change [leaves out a
    datacenter](how-to/operate/network-areas.md#rotate-the-gossip-key) behind a network
    area, the response is an array with its `Datacenter`, and the reason in `Skipped`.
    ?local-only: Must not be `true`, because a change applies to all datacenters.
    ?without: Datacenters behind network areas to leave out if they are unreachable,
        separated by commas.
    Shared: relay-factor
    Example: /v1/operator/keyring {"Key": "$NEW_KEY"}

    PUT /v1/operator/keyring
    Makes an installed key the primary key, which encrypts messages.
    ?local-only: Must not be `true`, because a change applies to all datacenters.
    ?without: Datacenters behind network areas to leave out if they are unreachable,
        separated by commas.
    Shared: relay-factor
    Example: /v1/operator/keyring {"Key": "$INSTALLED_KEY"}

    DELETE /v1/operator/keyring
    Removes a key from all members. The primary key cannot be removed.
    ?local-only: Must not be `true`, because a change applies to all datacenters.
    ?without: Datacenters behind network areas to leave out if they are unreachable,
        separated by commas.
    Shared: relay-factor
    Example: /v1/operator/keyring {"Key": "$OLD_KEY"}
    """


def keyring(request: Request) -> HandlerResult:
    """List the gossip keys of all pools, or install, activate or remove a key."""
    operation = _OPERATIONS["GET" if request.method == "HEAD" else request.method]
    key = ""
    if operation != "list":
        prefix = "Request decode failed: "
        key = decode(request.body, _KEY, prefix).get("Key", "")
    relays = _relay_factor(request.query.get("relay-factor"))
    local_only = _local_only(request.query.get("local-only"))
    if local_only and operation != "list":
        raise BadRequestError(
            "Invalid use of local-only: local-only can only be set for list requests"
        )
    without = [name for name in request.query.get("without").split(",") if name]
    args = KeyringRequest(
        operation=operation,
        key=key,
        relay_factor=relays,
        local_only=local_only,
        without=[] if operation == "list" else without,
        token=token_of(request),
    )

    def done(reply: Reply) -> Response:
        responses: list[KeyringResponse] = reply.value
        own = request.app.options.datacenter
        required = [
            response
            for response in responses
            if operation != "list"
            or {"*", response.datacenter}.isdisjoint(without)
            or not _is_remote_unreachable(response, own)
        ]
        if errors := problems(required, own):
            errors += [
                f"{response.datacenter} was left out: {response.skipped}"
                for response in responses
                if response.skipped
            ]
            raise ConsulError(multi_error(errors))
        if operation == "list":
            return json_response(
                request, [_pool_dict(response) for response in responses]
            )
        skipped = [
            {"Datacenter": response.datacenter, "Skipped": response.skipped}
            for response in responses
            if response.skipped
        ]
        return json_response(request, skipped) if skipped else Response()

    return then(request.app.caller.call("Internal.KeyringOperation", args), done)


def _is_remote_unreachable(response: KeyringResponse, own: str) -> bool:
    """Return whether a keyring operation failed only due to an unreachable datacenter.

    ``response`` is the result for one gossip pool. ``own`` is the name of the local
    datacenter.
    """
    if response.wan:
        return bool(response.keys) and not response.messages
    return response.datacenter != own and not response.num_nodes


def _local_only(text: str) -> bool:
    value = parse_bool(text) if text else False
    if value is None:
        raise BadRequestError(
            "Error parsing local-only: strconv.ParseBool: "
            f'parsing "{text}": invalid syntax'
        )
    return value


def _relay_factor(text: str) -> int:
    if not text:
        return 0
    digits = text[1:] if text[0] in "+-" else text
    if not (digits.isascii() and digits.isdigit()):
        raise BadRequestError(
            "Error parsing relay factor: strconv.Atoi: "
            f'parsing "{text}": invalid syntax'
        )
    if text[0] != "-" and int(digits[:9]) <= _RELAYS_MAX and len(digits) <= 9:
        return int(digits)
    raise BadRequestError(
        f"Invalid relay-factor: Relay factor must be in range: [0, {_RELAYS_MAX}]"
    )


def problems(responses: list[KeyringResponse], own: str = "") -> list[str]:
    """Return the error messages in the responses to a keyring operation.

    For each gossip pool, the error of the pool as a whole comes first, followed by the
    errors of its individual members. The WAN pools of other datacenters than ``own``
    are labelled with their names.
    """
    errors: list[str] = []
    for response in responses:
        pool = f"{response.datacenter} ({'WAN' if response.wan else 'LAN'})"
        if response.wan and own in ("", response.datacenter):
            pool = "WAN"
        if response.segment:
            pool += f" [{response.segment}]"
        if response.error:
            errors.append(f"{pool} error: {response.error}")
        messages = sorted((response.messages or {}).items())
        errors += [f"{node}: {text}" for node, text in messages]
    return errors


def _pool_dict(response: KeyringResponse) -> dict[str, Any]:
    fields: dict[str, Any] = msgspec.to_builtins(response)
    for name in ("Keys", "PrimaryKeys"):
        fields[name] = sorted_map(fields[name] or {})
    for name in ("Messages", "Error", "Skipped"):
        if not fields[name]:
            del fields[name]
    return fields
