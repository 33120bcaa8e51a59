"""Authorize catalog registrations and deregistrations and propose them to Raft.

Both the RPC endpoints and the leader's member reconciliation use these functions.
"""

from __future__ import annotations

from asyncio import Future

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.record_writes import RecordWrites
from pyconsul.endpoints.context import Context
from pyconsul.state import commands
from pyconsul.types.catalog_keys import node_key
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.types.messages import DeregisterRequest, RegisterRequest


def propose_register(
    server: Context, request: RegisterRequest, authz: Authorizer
) -> Future[object]:
    """Authorize an already validated registration and propose it to Raft.

    Returns the future of the proposal. Raises ``PermissionDeniedError``.
    """
    if not server.options.acl.enabled and authz.allows_all:
        return _propose(server, request)
    writes, node = RecordWrites(authz, server.pending), request.node
    exists = writes.node_exists(node)
    if not ((exists and request.skip_node_update) or writes.set_node(node, request.id)):
        if not (exists and _repeats_node(server, request)):
            raise PermissionDeniedError
        # Repeating the stored node needs no permission, so it must not undo a write
        # that is in flight or change how the name is spelled.
        request = replace(request, skip_node_update=True)
    checks = [request.check] if request.check is not None else []
    if not (
        (request.service is None or writes.set_service(node, request.service))
        and all(
            writes.set_check(node, check) for check in checks + (request.checks or [])
        )
    ):
        raise PermissionDeniedError
    proposal = _propose(server, request)
    return server.pending.track(proposal, writes.claims)


def _propose(server: Context, request: RegisterRequest) -> Future[object]:
    if request.service is not None:
        request = replace(request, service=server.virtual_ips.tag(request.service))
    command = commands.encode_register(request)
    return server.log.propose(server.older_servers.marked(command))


def _repeats_node(server: Context, request: RegisterRequest) -> bool:
    node = server.state.get_node(node_key(request.node))
    return (
        node is not None
        and node.id == request.id
        and node.address == request.address
        and (node.tagged_addresses or {}) == (request.tagged_addresses or {})
        and (node.meta or {}) == (request.node_meta or {})
        and (node.locality or None) == (request.locality or None)
    )


def propose_deregister(
    server: Context, request: DeregisterRequest, authz: Authorizer
) -> Future[object]:
    """Authorize a deregistration and propose it to Raft.

    Returns the future of the proposal. Raises ``PermissionDeniedError``. As in Consul,
    ``node:write`` also permits removing any service or check of the node.
    """
    writes, node = RecordWrites(authz, server.pending), request.node
    if request.service_id:
        allowed = writes.node(node) or writes.service(node, request.service_id)
        writes.note_service_deletion(node, request.service_id)
    elif request.check_id:
        allowed = writes.node(node) or writes.check(node, request.check_id)
    else:
        allowed = writes.delete_node(node)
    if not allowed:
        raise PermissionDeniedError
    proposal = server.log.propose(commands.encode_deregister(request))
    return server.pending.track(proposal, writes.claims)
