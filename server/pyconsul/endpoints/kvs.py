"""The ``KVS`` endpoints, which read and write the key/value store.

Network areas are stored through these methods, in internal keys under ``.pyconsul/``,
so that they also work under a Consul leader. Access to internal keys requires
``operator`` permissions. The HTTP API, the UI and transactions reject internal keys for
every token.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.kv.paging import Page
from pyconsul.endpoints.kv.summaries import read_locked, read_outline
from pyconsul.endpoints.kv.writes import stamp_of, stamped, ttl_problem
from pyconsul.endpoints.record_lengths import check_kv_write
from pyconsul.endpoints.txn import hidden_write_under, preserve_hidden_keys
from pyconsul.lib.futures import then_shielded
from pyconsul.lib.timeslice import LazyFilter, LazyValue
from pyconsul.state import commands
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.types.errors import BadRequestError, ConsulError, PermissionDeniedError
from pyconsul.types.messages import (
    KV_WRITES,
    KeyListRequest,
    KeyRequest,
    KVSRequest,
    Reply,
    TxnKVOp,
    TxnOp,
    TxnRequest,
)

_BATCH = 200  # items filtered per slice


def may_read(authz: Authorizer, key: str) -> bool:
    """Return whether the token may read a key; internal keys need ``operator:read``."""
    return (
        authz.operator_read() if key.startswith(HIDDEN_PREFIX) else authz.key_read(key)
    )


def may_write(authz: Authorizer, key: str) -> bool:
    """Return whether the token may write a key (``operator:write`` if internal)."""
    return (
        authz.operator_write()
        if key.startswith(HIDDEN_PREFIX)
        else authz.key_write(key)
    )


def _check_list(server: Context, prefix: str, authz: Authorizer) -> None:
    """Check that the token has the ``list`` permission for a KV prefix.

    The permission is required only if ``enable_key_list_policy`` is set.
    """
    if server.options.acl.key_list_policy and not authz.key_list(prefix):
        raise PermissionDeniedError


def get(server: Context, args: KeyRequest, authz: Authorizer) -> Read:
    """``KVS.Get``: return a key's row, or ``None``."""
    if not may_read(authz, args.key):
        raise PermissionDeniedError
    return server.state.kv_get(args.key)


def list_entries(server: Context, args: KeyRequest, authz: Authorizer) -> Read:
    """``KVS.List``: return the rows of the readable keys under a prefix."""
    _check_list(server, args.key, authz)
    if args.only_locked_by:
        return read_locked(server.state, authz, args.key, args.only_locked_by)
    if args.limit or args.after:
        return Page(server.state, authz, args.key, args.after, args.limit).read()
    read = server.state.kv_list(args.key)
    if not authz.allows_all or args.key.startswith(HIDDEN_PREFIX):
        _filter_read(read, lambda row: may_read(authz, row.record.key))
    return read


def list_keys(server: Context, args: KeyListRequest, authz: Authorizer) -> Read:
    """``KVS.ListKeys``: return key names under a prefix, truncated at a separator."""
    _check_list(server, args.prefix, authz)
    if args.only_outline is not None:
        return read_outline(server.state, authz, args.prefix, args.only_outline)
    if args.limit or args.after:
        return Page(
            server.state, authz, args.prefix, args.after, args.limit, args.seperator
        ).read()
    is_internal = args.prefix.startswith(HIDDEN_PREFIX)
    if args.seperator and not (authz.allows_all or is_internal):
        # A truncated name is visible if the token can read any key below it.
        return Page(server.state, authz, args.prefix, "", None, args.seperator).read()
    read = server.state.kv_keys(args.prefix, args.seperator)
    if not authz.allows_all or is_internal:
        _filter_read(read, lambda key: may_read(authz, key))
    return read


def _filter_read(read: Read, predicate: Callable[[Any], bool]) -> None:
    """Keep only the items of a KV query result that satisfy ``predicate``.

    The list in ``read.value`` is replaced. A long list is filtered incrementally, so
    that it does not block the event loop.
    """
    items: list[Any] | LazyValue[list[Any]] = read.value
    if not isinstance(items, LazyValue) and len(items) <= _BATCH:
        read.value = list(filter(predicate, items))
    else:
        read.value = LazyFilter(items, predicate, _BATCH)
        read.filtered = True  # The server corrects this when the filter has run.


def apply(
    server: Context, args: KVSRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``KVS.Apply``: perform one KV write and return whether it took effect."""
    entry = args.dir_ent
    if args.op not in KV_WRITES:
        raise ConsulError(f"unknown KVS operation: {args.op}")
    if not entry.key and args.op != "delete-tree":
        raise ConsulError("Must provide key")
    is_internal = entry.key.startswith(HIDDEN_PREFIX)
    if args.op == "delete-tree" and not is_internal:
        allowed = authz.key_write_prefix(entry.key)
    else:
        allowed = may_write(authz, entry.key)
    if not allowed:
        raise PermissionDeniedError
    check_kv_write(server.state, args.op, entry.key)
    if args.op == "lock" and server.lock_delays.is_delayed(entry.key):
        return Reply(False)
    if entry.ttl and (problem := ttl_problem(args.op, entry.ttl)):
        raise BadRequestError(problem)
    entry = stamped(server, entry, stamp_of(server, args.token))
    is_final = entry is args.dir_ent and not args.token
    command = commands.encode_kvs(
        args if is_final else replace(args, dir_ent=entry, token="")
    )
    if args.op == "delete-tree":
        if (earlier := hidden_write_under(server, entry.key)) is not None:
            return then_shielded(earlier, lambda _: apply(server, args, authz))
        if preserved := preserve_hidden_keys(server, entry.key):
            tree = TxnOp(kv=TxnKVOp(verb=args.op, dir_ent=entry))
            request = TxnRequest(datacenter=args.datacenter, ops=[tree, *preserved])
            command = commands.encode_txn(request)
    proposed = server.log.propose(command)
    if is_internal:
        server.pending.internal_key_write = proposed
    return then_shielded(proposed, _applied, refusal="raft apply failed: ")


def _applied(result: Any) -> Reply:
    return Reply(result is not False)


HANDLERS = {
    "KVS.Apply": apply,
    "KVS.Get": get,
    "KVS.List": list_entries,
    "KVS.ListKeys": list_keys,
}
