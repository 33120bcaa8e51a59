"""KVS: the key-value store."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable
from typing import Any

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.txn import preserve_hidden_keys
from pyconsul.lib.futures import then_shielded
from pyconsul.lib.timeslice import LazyValue, SlicedWork
from pyconsul.state import commands
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.kv import HIDDEN
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.messages import (
    KeyListRequest,
    KeyRequest,
    KVSRequest,
    Reply,
    TxnKVOp,
    TxnOp,
    TxnRequest,
)

_BATCH = 200  # items judged at once
_OPERATIONS = frozenset(
    ("set", "cas", "lock", "unlock", "delete", "delete-cas", "delete-tree")
)


def may_read(who: Authorizer, key: str) -> bool:
    """Tell whether a key may be read; what the servers keep there is the operators'."""
    return who.operator_read() if key.startswith(HIDDEN) else who.key_read(key)


def may_write(who: Authorizer, key: str) -> bool:
    """Tell whether a key may be written."""
    return who.operator_write() if key.startswith(HIDDEN) else who.key_write(key)


def _may_list(server: Context, prefix: str, who: Authorizer) -> None:
    """Raise ``PermissionDeniedError`` where lists need a right of their own."""
    if server.options.acl.key_lists and not who.key_list(prefix):
        raise PermissionDeniedError


def get(server: Context, args: KeyRequest, who: Authorizer) -> Read:
    """``KVS.Get``: the key's row, or ``None``; O(1)."""
    if not may_read(who, args.key):
        raise PermissionDeniedError
    return server.state.kv_get(args.key)


def list_entries(server: Context, args: KeyRequest, who: Authorizer) -> Read:
    """``KVS.List``: rows of the keys below ``args.key`` that may be read."""
    _may_list(server, args.key, who)
    read = server.state.kv_list(args.key)
    if not who.allows_all or args.key.startswith(HIDDEN):
        _keep(read, lambda row: may_read(who, row.record.key))
    return read


def list_keys(server: Context, args: KeyListRequest, who: Authorizer) -> Read:
    """``KVS.ListKeys``: keys below the prefix, cut at the separator."""
    _may_list(server, args.prefix, who)
    read = server.state.kv_keys(args.prefix, args.seperator)
    if not who.allows_all:
        _keep(read, lambda key: may_read(who, key))
    return read


def _keep(read: Read, chosen: Callable[[Any], bool]) -> None:
    """Keep some of a read's items; of many by turns."""
    items: list[Any] | LazyValue[list[Any]] = read.value
    if not isinstance(items, LazyValue) and len(items) <= _BATCH:
        read.value = list(filter(chosen, items))
    else:
        read.value = LazyValue(_choose(items, chosen))


def _choose(
    items: list[Any] | LazyValue[list[Any]], chosen: Callable[[Any], bool]
) -> SlicedWork[list[Any]]:
    if isinstance(items, LazyValue):
        items = yield from items.work
    found: list[Any] = []
    for at in range(0, len(items), _BATCH):
        found += filter(chosen, items[at : at + _BATCH])
        yield
    return found


def apply(server: Context, args: KVSRequest, who: Authorizer) -> Reply | Future[Reply]:
    """``KVS.Apply``: one write; the value says whether it took effect."""
    entry = args.dir_ent
    if args.op not in _OPERATIONS:
        raise ConsulError(f"unknown KVS operation: {args.op}")
    if not entry.key and args.op != "delete-tree":
        raise ConsulError("Must provide key")
    if args.op == "delete-tree":
        allowed = who.key_write_prefix(entry.key)
    else:
        allowed = may_write(who, entry.key)
    if not allowed:
        raise PermissionDeniedError
    if args.op == "lock" and server.lock_delays.delays(entry.key):
        return Reply(False)
    command = commands.encode_kvs(args)
    if args.op == "delete-tree" and (spared := preserve_hidden_keys(server, entry.key)):
        tree = TxnOp(kv=TxnKVOp(verb=args.op, dir_ent=entry))
        request = TxnRequest(datacenter=args.datacenter, ops=[tree, *spared])
        command = commands.encode_txn(request)
    proposed = server.log.propose(command)
    return then_shielded(proposed, _applied, refusal="raft apply failed: ")


def _applied(result: Any) -> Reply:
    return Reply(result is not False)


READS = {
    "KVS.Get": get,
    "KVS.List": list_entries,
    "KVS.ListKeys": list_keys,
}
WRITES = {"KVS.Apply": apply}
