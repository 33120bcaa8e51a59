"""Keyring operations on the gossip pools of all federated datacenters.

As in Consul, one operation covers a WAN pool and the LAN pools of its datacenters.
Behind each network area is another WAN pool, even if it has only one datacenter, so the
operation is repeated there. Areas use no gossip key, so their peers can have unrelated
keys or another ACL system. Such a datacenter is named and left unchanged.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future
from collections.abc import Iterable, Iterator
from itertools import starmap

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.calls.watch import await_call
from pyconsul.endpoints.federation.datacenters import (
    FederationContext,
    known_datacenters,
)
from pyconsul.endpoints.federation.key_routes import (
    Federation,
    Route,
    keyring_neighbors,
    next_hop,
    survey,
)
from pyconsul.endpoints.leader.gossip_pools import Pool
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.messages import Reply
from pyconsul.types.operator import (
    KeyringRelayRequest,
    KeyringRequest,
    KeyringResponse,
    Link,
)

_log = logging.getLogger("server.keyring")
_THERE = "Run the command in that datacenter"
_NO_COMMON_KEY = f"it has no gossip key in common with this datacenter. {_THERE}"
_DENIED = f"it does not accept this token. {_THERE}"
_GIVEN_UP = (
    "it is unreachable, and -without names it. Run the command in that datacenter, "
    "and in any that are behind it"
)
_LEFT_OUT = {
    Link.UNJOINED: f"its servers have left the network area or never joined. {_THERE}",
    Link.UNKNOWN: f"it is behind servers that are older than pyconsul 0.10. {_THERE}",
}
_NOT_REMOVED = "the key was not removed from any datacenter"
Responses = list[KeyringResponse]


def has_arrived(args: object) -> bool:
    """Return whether a keyring request is for its receiver, whatever it names.

    Consul sends one request to every other datacenter, and leaves in it the datacenter
    of the client agent (observed).
    """
    return isinstance(args, KeyringRequest) and args.forwarded


def keyring_operation(
    server: FederationContext, args: KeyringRequest, authz: Authorizer
) -> Future[Reply]:
    """``Internal.KeyringOperation``: run a keyring operation in every gossip pool.

    The result for this server's WAN pool comes first. Member failures are reported in
    the results and do not fail the call.
    """
    _authorize(args.operation, authz)

    async def respond() -> Reply:
        if args.local_only or args.forwarded:
            return Reply(await _on_lan_pools(server, args))
        if args.skip_areas:
            return Reply(await _on_wan_pool(server, args))
        return Reply(await _everywhere(server, args))

    return asyncio.create_task(respond())


def keyring_relay(
    server: FederationContext, args: KeyringRelayRequest, authz: Authorizer
) -> Future[Reply]:
    """``Internal.KeyringRelay``: run an operation at the destination of a route."""
    _authorize(args.operation, authz)
    request = KeyringRequest(
        operation=args.operation,
        key=args.key,
        relay_factor=args.relay_factor,
        token=args.token,
    )

    async def respond() -> Reply:
        return Reply(await _along(server, request, tuple(args.route)))

    return asyncio.create_task(respond())


def _authorize(operation: str, authz: Authorizer) -> None:
    if not (authz.keyring_read if operation == "list" else authz.keyring_write)():
        raise PermissionDeniedError


# -- across network areas


async def _everywhere(server: FederationContext, args: KeyringRequest) -> Responses:
    found = await survey(server, args.token)
    routes = {server.options.datacenter: (), **found.routes}
    # A datacenter of a WAN pool that is down does not stop a removal in Consul either.
    absent = [
        _behind_area(args, name, error)
        for name, error in found.errors.items()
        if found.links[name] is Link.AREA
    ]
    if args.operation != "list" and (found.routes or absent):
        lists = await _on_each(server, replace(args, operation="list", key=""), routes)
        for name, reasons in _unaffected(args, lists).items():
            del routes[name], lists[name]
            absent += reasons
        obstacles = _obstacles(args.key, lists, absent)
        if args.operation == "remove" and (errors := list(obstacles)):
            return errors
    responses = _merged((await _on_each(server, args, routes)).values())
    return responses + _unreported(args, responses, (*_left_out(found), *absent))


def _unreported(
    args: KeyringRequest, responses: Responses, absent: Iterable[KeyringResponse]
) -> Responses:
    """Return and log the entries of ``absent`` that add to the ``responses``."""
    named = {response.datacenter for response in responses}
    # After a failed survey, a datacenter's own areas are unknown even if it responds.
    failed = {response.datacenter for response in responses if response.error}
    added = {
        one.datacenter: one
        for one in absent
        if one.datacenter not in (failed if one.error else named)
    }
    for name, response in added.items():
        if response.skipped and args.operation != "list":
            text = 'left out a datacenter: operation=%s datacenter=%s reason="%s"'
            _log.warning(text, args.operation, name, response.skipped)
    return [added[name] for name in sorted(added)]


def _unaffected(
    args: KeyringRequest, lists: dict[str, Responses]
) -> dict[str, Responses]:
    """Return the entries of ``lists`` that a change must not reach, with the reasons.

    The first entry is this server's WAN pool.
    """
    own, *others = lists
    keys = _keys(lists[own])
    if keys and args.operation == "remove":
        keys.add(args.key)
    return {
        name: _unrelated(lists[name]) if _keys(lists[name]) else lists[name]
        for name in others
        if not keys & _keys(lists[name])
    }


def _unrelated(responses: Responses) -> Responses:
    names = dict.fromkeys(response.datacenter for response in responses)
    return [KeyringResponse(datacenter=name, skipped=_NO_COMMON_KEY) for name in names]


def _keys(responses: Responses) -> set[str]:
    return {key for response in responses for key in response.keys or ()}


def _obstacles(
    key: str, lists: dict[str, Responses], absent: Responses
) -> Iterator[KeyringResponse]:
    """Yield an error for each pool that uses a key, or that might still use it.

    If the others removed the key, they could have none in common with that pool, and
    repeating the rotation would not reach it.
    """
    own, *others = lists.values()
    remote = [*_merged(others), *absent]
    for response in (*own, *remote):
        if key in (response.primary_keys or ()):
            error = "Removing the primary key is not allowed"
        elif response.error and response in remote:
            error = f"cannot check whether it still uses the key: {response.error}"
        else:
            continue
        yield replace(response, error=f"{error}; {_NOT_REMOVED}")


def _left_out(found: Federation) -> Iterator[KeyringResponse]:
    for name, link in found.links.items():
        if error := found.errors.get(name):
            yield _failure(name, error)
        elif link in _LEFT_OUT:
            yield KeyringResponse(datacenter=name, skipped=_LEFT_OUT[link])


def _failure(name: str, error: ConsulError) -> KeyringResponse:
    if isinstance(error, PermissionDeniedError):
        return KeyringResponse(datacenter=name, skipped=_DENIED)
    return KeyringResponse(datacenter=name, error=str(error))


def _behind_area(
    args: KeyringRequest, name: str, error: ConsulError
) -> KeyringResponse:
    """Return the entry for an area's peer that has not responded to the survey."""
    failure = _failure(name, error)
    if failure.skipped or args.operation == "list":
        return failure
    if name in args.without:
        return KeyringResponse(datacenter=name, skipped=_GIVEN_UP)
    return replace(failure, error=f"{error} (to leave it out, add -without={name})")


def _merged(results: Iterable[Responses]) -> Responses:
    """Concatenate the results, without the repetitions of a split WAN pool."""
    unique: dict[tuple[bool, str, str], KeyringResponse] = {}
    for response in (response for responses in results for response in responses):
        pool = response.wan, response.datacenter, response.segment
        if pool not in unique or (response.num_nodes and not unique[pool].num_nodes):
            unique[pool] = response
    return list(unique.values())


async def _on_each(
    server: FederationContext, args: KeyringRequest, routes: dict[str, Route]
) -> dict[str, Responses]:
    async def run(name: str, route: Route) -> Responses:
        try:
            responses = await _along(server, args, route)
        except ConsulError as error:
            return [_failure(name, error)]
        if route and args.operation == "list" and not _keys(responses):
            return _unrelated(responses)  # Its gossip is not encrypted.
        return responses

    results = await asyncio.gather(*starmap(run, routes.items()))
    return dict(zip(routes, results, strict=True))


async def _along(
    server: FederationContext, args: KeyringRequest, route: Route
) -> Responses:
    """Run an operation on the WAN pool of a route's destination."""
    if not route:
        return await _on_wan_pool(server, args)
    if len(route) == 1:
        # Earlier versions also support this call, and never continue through areas.
        request = replace(args, datacenter=route[0], skip_areas=True)
        return (await await_call(server, "Internal.KeyringOperation", request)).value
    relayed = replace(
        next_hop(route, args.token),
        operation=args.operation,
        key=args.key,
        relay_factor=args.relay_factor,
    )
    return (await await_call(server, "Internal.KeyringRelay", relayed)).value


# -- within one WAN pool


async def _on_wan_pool(server: FederationContext, args: KeyringRequest) -> Responses:
    """Run an operation on the WAN pool, and on the LAN pools of its datacenters."""
    responses: Responses = []
    if (wan := server.cluster.wan) is not None:
        own = KeyringResponse(datacenter=server.options.datacenter, wan=True)
        responses.append(await _on_pool(args, wan, own))
    responses += await _on_lan_pools(server, args)
    others = known_datacenters(server, areas=False)[1:]
    there = [_on_datacenter(server, args, name) for name in others]
    for remote in await asyncio.gather(*there):
        responses += remote
    return responses


async def _on_lan_pools(server: FederationContext, args: KeyringRequest) -> Responses:
    own = KeyringResponse(datacenter=server.options.datacenter)
    return [
        await _on_pool(args, pool, replace(own, segment=segment))
        for segment, pool in server.cluster.segments.pools.items()
    ]


async def _on_datacenter(
    server: FederationContext, args: KeyringRequest, name: str
) -> Responses:
    """Run a keyring operation in another datacenter and return its responses.

    If the RPC call fails, the result is a single response that holds the error.
    """
    request = replace(args, datacenter=name, forwarded=True)
    try:
        sent = server.forward_to_datacenter("Internal.KeyringOperation", request)
        reply = sent if isinstance(sent, Reply) else await sent
    except ConsulError as error:
        return [KeyringResponse(datacenter=name, error=str(error))]
    return reply.value


async def _on_pool(
    args: KeyringRequest, pool: Pool, response: KeyringResponse
) -> KeyringResponse:
    """Run a keyring operation in one gossip pool and return the result.

    The result is a copy of ``response`` with the pool's keys, messages, node count and
    error filled in.
    """
    try:
        result = await pool.key_operation(args.operation, args.key, args.relay_factor)
    except ConsulError as error:
        return replace(response, error=str(error))
    return replace(
        response,
        messages=dict(result.messages),
        keys=dict(result.keys),
        primary_keys=dict(result.primary_keys),
        num_nodes=result.num_nodes,
        error=result.error,
    )


HANDLERS = {
    "Internal.Neighbors": keyring_neighbors,
    "Internal.KeyringOperation": keyring_operation,
    "Internal.KeyringRelay": keyring_relay,
}
