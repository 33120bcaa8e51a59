"""The ``Txn`` endpoints, which apply several operations atomically in one log entry."""

from __future__ import annotations

from asyncio import Future
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.denials import denial_text, identify_token, names_in
from pyconsul.acl.record_writes import RecordWrites
from pyconsul.endpoints.catalog import (
    ANY_ADDRESSES,
    NAME_WITH_ID,
    NAMELESS_CHECK,
    PEER_WRITE,
    can_read_check,
    check_type,
    node_problem,
    ports_problem,
    with_defaults,
)
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.kv.writes import stamp_of, stamped, ttl_problem
from pyconsul.endpoints.newer_fields import storable_check
from pyconsul.endpoints.record_lengths import check_kv_write, check_operation
from pyconsul.endpoints.txn_repeats import RepeatedWrites
from pyconsul.lib.futures import then_shielded
from pyconsul.state import commands
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.types.errors import BadRequestError, ConsulError, InternalKeyError
from pyconsul.types.messages import (
    KV_READS,
    KV_WRITES,
    Reply,
    TxnKVOp,
    TxnOp,
    TxnReadRequest,
    TxnRequest,
    TxnResponse,
    TxnServiceOp,
)
from pyconsul.types.records import Stamp, TxnError, TxnResult

_SETS = frozenset(("set", "cas"))
_DELETES = frozenset(("delete", "delete-cas"))


def apply(
    server: Context, args: TxnRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``Txn.Apply``: apply a transaction atomically and return its results.

    If any operation fails, nothing is applied and the response lists the errors.
    """
    stamp = stamp_of(server, args.token)
    ops = [_normalise(server, op, stamp) for op in args.ops]
    writes = RecordWrites(authz, server.pending)
    errors = _precheck(server, ops, args.token, authz, writes)
    if errors:
        return Reply(TxnResponse(errors=errors))
    verbs = {op.kv.verb if op.kv else "" for op in ops}
    preserved: list[TxnOp] = []
    for op in ops if "delete-tree" in verbs else ():
        if op.kv and op.kv.verb == "delete-tree":
            if (earlier := hidden_write_under(server, op.kv.dir_ent.key)) is not None:
                return then_shielded(earlier, lambda _: apply(server, args, authz))
            preserved += preserve_hidden_keys(server, op.kv.dir_ent.key)
    # Write access to a key includes read access, so most results need no check.
    only_writes_keys = verbs <= KV_WRITES
    if not only_writes_keys:
        ops = [
            op if op.service is None else _with_virtual_ip(server, op.service)
            for op in ops
        ]
    ops += preserved
    older = server.older_servers
    repeated = RepeatedWrites(ops) if "" in verbs and older.has_consul else None
    request = replace(args, ops=repeated.ops if repeated else ops, token="")
    command = commands.encode_txn(request)
    if repeated:
        command = older.marked(command)

    def applied(result: Any) -> Reply:
        if not isinstance(result, TxnResponse):
            raise ConsulError(f"unexpected transaction result: {result!r}")
        if repeated:
            result = repeated.original(result)
        if preserved and not result.errors:
            result = replace(result, results=result.results[: -len(preserved)])
        return Reply(result if only_writes_keys else _readable(result, authz))

    proposal = server.pending.track(server.log.propose(command), writes.claims)
    return then_shielded(proposal, applied)


def _with_virtual_ip(server: Context, op: TxnServiceOp) -> TxnOp:
    if op.verb in _SETS:
        op = replace(op, service=server.virtual_ips.tag(op.service))
    return TxnOp(service=op)


def hidden_write_under(server: Context, prefix: str) -> Future[object] | None:
    """Return the future of an uncommitted write to an internal key under ``prefix``.

    Internal keys are the KV keys that start with ``.pyconsul/``. Returns ``None`` if
    there is no such write. A recursive delete of ``prefix`` must wait for this future,
    because the delete would otherwise undo the write.
    """
    proposal = server.pending.internal_key_write
    if proposal is None or proposal.done() or not HIDDEN_PREFIX.startswith(prefix):
        return None
    return proposal


def preserve_hidden_keys(server: Context, prefix: str) -> list[TxnOp]:
    """Return transaction operations that keep internal KV keys through a recursive
    delete.

    Each operation sets one ``.pyconsul/`` key under ``prefix`` to its current value.
    The caller places the operations after the delete of ``prefix`` in the same
    transaction.
    """
    return [
        TxnOp(kv=TxnKVOp(verb="set", dir_ent=entry))
        for entry in server.state.hidden_keys(prefix)
    ]


def read(server: Context, args: TxnReadRequest, authz: Authorizer) -> Reply:
    """``Txn.Read``: run a read-only transaction without writing to the Raft log."""
    writes = RecordWrites(authz, server.pending)
    errors = _precheck(server, args.ops, args.token, authz, writes)
    if errors:
        # As in Consul, a rejected transaction has no query metadata.
        return Reply(TxnResponse(errors=errors), known_leader=False)
    return Reply(_readable(server.state.txn_read(args.ops), authz))


def _normalise(server: Context, op: TxnOp, stamp: Stamp | None) -> TxnOp:
    """Return a transaction operation in the form that is written to the Raft log.

    Services and checks get the same defaults as in ``Catalog.Register``.

    If ``op`` sets several of its ``kv``, ``node``, ``service`` and ``check`` fields,
    only the first is kept. ACLs are checked only for that field, and a Consul server
    might otherwise apply one of the unauthorized fields.
    """
    if op.kv is not None:
        kv = op.kv
        entry = stamped(server, kv.dir_ent, stamp)
        return TxnOp(kv=kv if entry is kv.dir_ent else replace(kv, dir_ent=entry))
    if op.node is not None:
        return TxnOp(node=op.node)
    if op.service is not None:
        service = with_defaults(op.service.service)
        return TxnOp(service=replace(op.service, service=service))
    if op.check is not None:
        check = storable_check(server.older_servers, op.check.check)
        check = replace(
            check,
            check_id=check.check_id or check.name,
            type=check.type or check_type(check.definition),
        )
        if op.check.verb in _SETS and not check.status:
            check = replace(check, status="critical")
        return TxnOp(check=replace(op.check, check=check))
    return op


def _precheck(
    server: Context,
    ops: list[TxnOp],
    token: str,
    authz: Authorizer,
    writes: RecordWrites,
) -> list[TxnError]:
    """Check a transaction's operations and return the errors that prevent running it.

    An operation fails if the ACL token does not permit it, if it is invalid, or if a
    lock-delay blocks it. ``writes`` checks the permissions for catalog writes, taking
    the transaction's earlier operations into account.
    """
    errors: list[TxnError] = []
    for at, op in enumerate(ops):
        authz.last_denied = None
        # A token that allows everything is checked too, to collect its claims.
        # It can still lack mesh:write, which Envoy overrides need.
        kv = op.kv
        is_allowed = (
            _allowed(op, authz, writes) if kv is None else _kv_allowed(kv, authz)
        )
        if not (is_allowed or (authz.allows_all and authz.last_denied is None)):
            denial = denial_text(authz, names_in(op))
            what = identify_token(denial, server.resolver, token)
        else:
            what = _problem(server, op) if kv is None else _kv_problem(server, kv)
        if what:
            errors.append(TxnError(op_index=at, what=what))
    return errors


def _kv_allowed(op: TxnKVOp, authz: Authorizer) -> bool:
    verb, key = op.verb, op.dir_ent.key
    if verb in {"get", "get-or-empty", "get-tree"}:
        return True  # Unreadable keys are filtered from the results.
    if verb in {"check-index", "check-session"}:
        return authz.key_read(key)
    if verb == "delete-tree":
        return authz.key_write_prefix(key)
    return authz.key_write(key)


def _kv_problem(server: Context, op: TxnKVOp) -> str:
    verb, key, ttl = op.verb, op.dir_ent.key, op.dir_ent.ttl
    try:
        check_kv_write(server.state, verb, key)
    except BadRequestError as error:
        return str(error)
    # Only delete-tree accepts an empty key, which means all keys.
    if not key and verb != "delete-tree":
        return "Must provide key"
    if verb not in KV_WRITES and verb not in KV_READS:
        return f"unknown KV operation: {verb}"
    if key.startswith(HIDDEN_PREFIX):
        return str(InternalKeyError(HIDDEN_PREFIX))
    if verb == "lock" and server.lock_delays.is_delayed(key):
        return f'failed to lock key "{key}" due to lock delay'
    return ttl_problem(verb, ttl) if ttl else ""


def _problem(server: Context, op: TxnOp) -> str:
    try:
        check_operation(server.state, op)
    except BadRequestError as error:
        return str(error)
    if op.peer_name:
        return PEER_WRITE
    # A Consul server exits when it applies an unknown verb, and again at each start.
    for name, part in (("Node", op.node), ("Service", op.service), ("Check", op.check)):
        if part is not None and part.verb not in ("get", *_SETS, *_DELETES):
            return f'unknown {name} verb "{part.verb}"'
    if op.node is not None and op.node.verb != "get":
        return node_problem(op.node.node.node, op.node.node.id)
    if op.service is not None and op.service.verb != "get":
        # Consul was observed to require the name even for a delete by ID.
        service = op.service.service
        if not service.service:
            return NAME_WITH_ID
        if service.address in ANY_ADDRESSES:
            return "Invalid service address"
        if op.service.verb in _SETS:
            return ports_problem(service)
    if op.check is not None and op.check.verb in _SETS:
        return "" if op.check.check.check_id or op.check.check.name else NAMELESS_CHECK
    if op.intention is not None:
        return "Intentions cannot be changed in a transaction"
    if op.session is not None and op.session.verb != "delete":
        return f'unknown Session verb "{op.session.verb}"'
    return ""


def _allowed(op: TxnOp, authz: Authorizer, writes: RecordWrites) -> bool:
    if op.node is not None:
        verb, node = op.node.verb, op.node.node
        if verb in _DELETES:
            return writes.delete_node(node.node)
        return verb == "get" or writes.set_node(node.node, node.id)
    if op.service is not None:
        verb, node, service = op.service.verb, op.service.node, op.service.service
        if verb in _DELETES:
            writes.note_service_deletion(node, service.id)
            return authz.service_write(service.service) and writes.service(
                node, service.id, must_exist=False
            )
        return verb == "get" or writes.set_service(node, service)
    if op.check is not None:
        verb, check = op.check.verb, op.check.check
        # Observed: Consul 1.10 requires node:write for any check without a ServiceName.
        if verb != "get" and not (check.service_name or writes.node(check.node)):
            return False
        if verb in _DELETES:
            return writes.check_owner(check.node, check.service_id) and writes.check(
                check.node, check.check_id, must_exist=False
            )
        return verb == "get" or writes.set_check(check.node, check)
    return False


def _readable(response: TxnResponse, authz: Authorizer) -> TxnResponse:
    if authz.allows_all:
        return response
    visible = [result for result in response.results if _can_read(result, authz)]
    return replace(response, results=visible)


def _can_read(result: TxnResult, authz: Authorizer) -> bool:
    if result.kv is not None:
        return authz.key_read(result.kv.key)
    if result.node is not None:
        return authz.node_read(result.node.node)
    if result.service is not None:
        return authz.service_read(result.service.service)
    return result.check is None or can_read_check(authz, result.check)


HANDLERS = {"Txn.Apply": apply, "Txn.Read": read}
