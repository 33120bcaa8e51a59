"""The ``Area`` endpoints, which manage network areas and list their members.

Areas are stored as KV entries under ``.pyconsul/``, which listings hide. Consul servers
in the same cluster do not support areas, but they store and replicate these keys like
any other. Each key ends with the peer datacenter's name, so there is one area per peer.
The addresses that an area remembers have a separate key, so that the leader's updates
never conflict with an operator's change of the area.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import uuid
from asyncio import Future
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

import msgspec
from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.calls.watch import await_call
from pyconsul.endpoints.federation.datacenters import FederationContext, rtt_between
from pyconsul.endpoints.leader.gossip_pools import Pool
from pyconsul.lib.futures import then
from pyconsul.serf.consul import server_info, wan_name
from pyconsul.serf.member import Member
from pyconsul.state import identity
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import SYSTEM_METADATA
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.types.areas import (
    Area,
    AreaJoinRequest,
    AreaMember,
    AreaQuery,
    AreaRequest,
)
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
    NotFoundError,
    PermissionDeniedError,
)
from pyconsul.types.messages import KeyRequest, KVSRequest, Reply, Row
from pyconsul.types.records import DirEntry

_log = logging.getLogger("server.areas")
PREFIX = HIDDEN_PREFIX + "areas/"
SERVERS_PREFIX = HIDDEN_PREFIX + "area-servers/"
"""The prefix of the keys that list the peer's RPC addresses, by area ID."""
_DATACENTER = re.compile(r"[a-z0-9_-]+")


def read_areas(rows: Iterable[Row]) -> list[Area]:
    """Decode areas from KV rows, logging and skipping invalid values."""
    areas: list[Area] = []
    for row in rows:
        entry: DirEntry = row.record
        try:
            area = msgspec.json.decode(entry.value, type=Area)
        except msgspec.MsgspecError as error:
            _log.warning(
                'ignoring invalid network area record: key=%s error="%s"',
                entry.key,
                error,
            )
            continue
        areas.append(replace(area, modify_index=entry.modify_index))
    return areas


def stored_areas(state: StateStore) -> list[Area]:
    """Return the areas in a server's own state."""
    return read_areas(state.kv_list(PREFIX).value)


def remembered_servers(state: StateStore, area_id: str) -> list[str]:
    """Return the last known RPC addresses of the servers in an area's peer."""
    row = state.get_key(SERVERS_PREFIX + area_id)
    return row.record.value.decode(errors="replace").split() if row else []


def has_learned_servers(state: StateStore, area_id: str) -> bool:
    """Return whether this cluster wrote those addresses, and did not restore them."""
    row = state.get_key(SERVERS_PREFIX + area_id)
    return row is not None and row.record.modify_index > _restore_index(state)


def has_created(state: StateStore, area: Area) -> bool:
    """Return whether this cluster created an area, and did not restore it."""
    row = state.get_key(PREFIX + area.peer_datacenter)
    # An update of UseTLS rewrites the record, but does not confirm its RetryJoin.
    return row is not None and row.record.create_index > _restore_index(state)


def _restore_index(state: StateStore) -> int:
    restore = state.table(SYSTEM_METADATA).find(identity.RESTORE_ID)
    return restore["ModifyIndex"] if restore else 0


def area_entry(area: Area) -> DirEntry:
    """Return the KV entry that replaces an area's record by check-and-set."""
    return DirEntry(
        key=PREFIX + area.peer_datacenter,
        value=msgspec.json.encode(replace(area, modify_index=0)),
        modify_index=area.modify_index,
    )


def list_areas(
    server: FederationContext, args: AreaQuery, authz: Authorizer
) -> Reply | Future[Reply]:
    """``Area.List``: return all network areas, or only the area with a given ID.

    Raises ``NotFoundError`` if the requested ID is unknown.
    """
    _check_operator(authz)
    options = {
        name: getattr(args, name)
        for name in KeyRequest.__struct_fields__
        if hasattr(args, name)
    }
    # A Consul leader would treat an empty datacenter name as a remote datacenter.
    options |= {"datacenter": server.options.datacenter, "key": PREFIX}
    rows = server.call("KVS.List", KeyRequest(**options))

    def decode(reply: Reply) -> Reply:
        areas = read_areas(reply.value)
        if args.id:
            areas = [area for area in areas if area.id == args.id]
            if not areas:
                raise _unknown(args.id)
        return Reply(
            areas,
            reply.index,
            reply.cells,
            cacheable=reply.cacheable,
            known_leader=reply.known_leader,
            last_contact_ms=reply.last_contact_ms,
            consistency=reply.consistency,
        )

    return then(rows, decode)


async def _apply(server: FederationContext, args: AreaRequest) -> Reply:
    """``Area.Apply``: create, update or delete an area and return its ID."""
    area = args.area
    if args.op == "create":
        _check_peer(area.peer_datacenter, server.options.datacenter)
        area = replace(area, id=str(uuid.uuid4()), modify_index=0)
        if args.default_tls:
            area = replace(area, use_tls=server.cluster.areas.requires_tls)
        if not await _write(server, "cas", area, args.token):
            raise ConsulError(
                f'Area with peer datacenter "{area.peer_datacenter}" already exists'
            )
        return Reply(area.id)
    stored = await _stored(server, area.id, args.token)
    _check_undeclared(server, stored.peer_datacenter, args)
    if args.op == "delete":
        done = await _write(server, "delete-cas", stored, args.token)
    else:
        changed = replace(stored, use_tls=area.use_tls)
        done = await _write(server, "cas", changed, args.token)
    if not done:
        raise ConsulError("The area was changed at the same time, please try again")
    return Reply(stored.id)


def _check_undeclared(server: FederationContext, peer: str, args: AreaRequest) -> None:
    """Reject a change that the leader would undo to match the configuration."""
    declared = server.cluster.areas.declared.get(peer)
    if declared is None:
        return
    if args.op == "delete":
        fix = "Remove it from 'areas' on every server, reload them, and then delete it"
    elif declared.use_tls not in (None, args.area.use_tls):
        fix = "Change its use_tls in 'areas' on every server, and reload them"
    else:
        return
    raise BadRequestError(
        f'The area with peer datacenter "{peer}" is declared in the configuration of '
        f'server "{server.options.node_name}". {fix}'
    )


def _check_peer(peer: str, own: str) -> None:
    if not peer:
        raise BadRequestError("Invalid area: PeerDatacenter must be set")
    if peer == own:
        raise ConsulError("Cannot create an area with the local datacenter")
    if not _DATACENTER.fullmatch(peer):
        raise BadRequestError(
            "Invalid area: PeerDatacenter can only contain lowercase alphanumeric, "
            f'- or _ characters. received: "{peer}"'
        )


async def _stored(server: FederationContext, area_id: str, token: str) -> Area:
    args = AreaQuery(id=area_id, token=token)
    if not area_id:
        raise BadRequestError("Invalid area: the ID is missing")
    reply = await await_call(server, "Area.List", args)
    return reply.value[0]


async def _write(server: FederationContext, op: str, area: Area, token: str) -> bool:
    """Write or delete an area with check-and-set, and return whether it succeeded."""
    entry = area_entry(area)
    args = KVSRequest(
        datacenter=server.options.datacenter, op=op, dir_ent=entry, token=token
    )
    reply = await await_call(server, "KVS.Apply", args)
    return reply.value


async def _join(server: FederationContext, args: AreaJoinRequest) -> Reply:
    """``Area.Join``: join the area's gossip pool and return a result per address."""
    area = await _stored(server, args.id, args.token)
    if not args.addresses:
        raise BadRequestError("Invalid area: no address to join")
    return Reply(await server.cluster.areas.join(area.id, args.addresses))


async def _members(server: FederationContext, args: AreaQuery) -> Reply:
    """``Area.Members``: return the servers in a network area.

    The local datacenter's servers come before the peer datacenter's servers. The
    servers of each datacenter are sorted by name.
    """
    area = await _stored(server, args.id, args.token)
    pool = await server.cluster.areas.pool(area.id)
    options = server.options
    own = wan_name(options.node_name, options.datacenter)
    members = sorted(
        pool.members(),
        key=lambda member: (member.tags.get("dc") != options.datacenter, member.name),
    )
    return Reply([_member(pool, own, member) for member in members])


def _member(pool: Pool, own: str, member: Member) -> AreaMember:
    seconds = 0.0 if member.name == own else rtt_between(pool, own, member.name)
    info = server_info(member)
    return AreaMember(
        id=member.tags.get("id", ""),
        name=member.name,
        addr=member.host,
        port=member.port,
        datacenter=member.tags.get("dc", ""),
        role="server",
        build=member.tags.get("build", "").partition(":")[0],
        protocol=info.version if info else 0,
        status=member.status.name.lower(),
        rtt=-1 if math.isinf(seconds) else round(seconds * 1e9),
    )


def _unknown(area_id: str) -> NotFoundError:
    return NotFoundError(f'No area with ID "{area_id}"')


def _check_operator(authz: Authorizer, *, changes: bool = False) -> None:
    if not (authz.operator_write() if changes else authz.operator_read()):
        raise PermissionDeniedError


def _task(
    work: Callable[[Any, Any], Coroutine[Any, Any, Reply]], *, changes: bool = False
) -> Callable[[Any, Any, Authorizer], Future[Reply]]:
    """Wrap the coroutine function ``work`` in an RPC handler that checks ACLs.

    The handler requires ``operator:write`` if ``changes`` is true, and
    ``operator:read`` otherwise. It runs ``work`` in a new task and returns that task.
    """

    def method(server: Any, args: Any, authz: Authorizer) -> Future[Reply]:
        _check_operator(authz, changes=changes)
        return asyncio.get_running_loop().create_task(work(server, args))

    return method


HANDLERS = {
    "Area.Apply": _task(_apply, changes=True),
    "Area.Join": _task(_join, changes=True),
    "Area.List": list_areas,
    "Area.Members": _task(_members),
}
