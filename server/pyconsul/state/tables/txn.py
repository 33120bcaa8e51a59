"""Transactions, which apply their operations in order and atomically.

``Transactions.run`` collects the results and errors. If there are errors, the caller
must roll back the writes through the ``Journal``. As in Consul, the result of a KV
write omits the key's value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext, suppress

import msgspec

from pyconsul.state.tables.catalog import Catalog
from pyconsul.state.tables.kv import KVTable
from pyconsul.state.tables.sessions import SessionTable
from pyconsul.types.errors import CommandError
from pyconsul.types.gomsgpack import Plain
from pyconsul.types.messages import (
    KV_READS,
    TxnCheckOp,
    TxnKVOp,
    TxnNodeOp,
    TxnOp,
    TxnResponse,
    TxnServiceOp,
)
from pyconsul.types.records import DirEntry, Node, TxnError, TxnResult


def is_read(op: TxnOp) -> bool:
    """Return whether an operation is read-only and so needs no Raft entry."""
    if op.kv is not None:
        return op.kv.verb in KV_READS
    for part in (op.node, op.service, op.check):
        if part is not None:
            return part.verb == "get"
    return op.session is None and op.intention is None


class Transactions:
    """Executes transaction operations against the tables."""

    __slots__ = ("_catalog_of", "_change_intention", "_kv", "_sessions")

    def __init__(
        self,
        kv: KVTable,
        catalog_of: Callable[[str, bool], Catalog],
        sessions: SessionTable,
        change_intention: Callable[[int, Plain], object],
    ) -> None:
        self._kv = kv
        self._catalog_of = catalog_of
        self._sessions = sessions
        self._change_intention = change_intention

    def run(
        self, index: int, ops: Sequence[TxnOp], *, read_only: bool = False
    ) -> TxnResponse:
        """Run a transaction's operations in order and return their results.

        If any operation fails, the response has the errors and no results.
        """
        results: list[TxnResult] = []
        errors: list[TxnError] = []
        for number, op in enumerate(ops):
            try:
                if read_only and not is_read(op):
                    raise _unknown(op)
                results += self._run_op(index, op)
            except CommandError as error:
                errors.append(TxnError(op_index=number, what=str(error)))
        return TxnResponse(results=[] if errors else results, errors=errors)

    def read(self, ops: Sequence[TxnOp]) -> TxnResponse:
        """Run a read-only transaction, in which a write fails with "unknown verb"."""
        return self.run(0, ops, read_only=True)

    def _run_op(self, index: int, op: TxnOp) -> Iterable[TxnResult]:
        if op.kv is not None:
            return self._key_value(index, op.kv)
        if op.node is not None:
            return self._node(index, op.node)
        if op.service is not None:
            return self._service(index, op.service)
        if op.check is not None:
            return self._check(index, op.check)
        if op.session is not None:
            if op.session.verb != "delete":
                raise _unknown(op)
            self._sessions.destroy(index, op.session.session.id)
        if op.intention is not None:
            self._change_intention(index, op.intention)
        return ()

    # -- KV --------------------------------------------------------------

    def _key_value(self, index: int, op: TxnKVOp) -> Iterable[TxnResult]:
        verb, entry = op.verb, op.dir_ent
        key = entry.key
        if verb in KV_READS:
            return self._kv_read(verb, entry)
        if verb == "set":
            return _kv(self._kv.set(index, entry))
        if verb == "cas":
            stored = self._kv.cas(index, entry)
            failure = f'failed to set key "{key}", index is stale'
        elif verb == "lock":
            stored = self._kv.lock(index, entry)
            failure = f'failed to lock key "{key}", lock is already held'
        elif verb == "unlock":
            stored = self._kv.unlock(index, entry)
            failure = (
                f'failed to unlock key "{key}", '
                "lock isn't held, or is held by another session"
            )
        else:
            self._kv_delete(index, verb, entry)
            return ()
        if stored is None:
            raise CommandError(failure)
        return _kv(stored)

    def _kv_delete(self, index: int, verb: str, entry: DirEntry) -> None:
        if verb == "delete":
            self._kv.delete(index, entry.key, entry.stamp)
        elif verb == "delete-tree":
            self._kv.delete_tree(index, entry.key, entry.stamp)
        elif verb != "delete-cas":
            raise CommandError(f'unknown KV verb "{verb}"')
        elif not self._kv.delete_cas(index, entry):
            raise CommandError(f'failed to delete key "{entry.key}", index is stale')

    def _kv_read(self, verb: str, wanted: DirEntry) -> Iterable[TxnResult]:
        key = wanted.key
        if verb == "get-tree":
            rows = self._kv.list(key).value
            return [TxnResult(kv=row.record) for row in rows]
        row = self._kv.find(key)
        if verb == "check-not-exists":
            if row is not None:
                raise CommandError(f'key "{key}" exists')
            return ()
        if row is None:
            if verb == "get-or-empty":
                return [TxnResult(kv=DirEntry(key=key))]
            raise CommandError(
                {
                    "get": f'key "{key}" doesn\'t exist',
                    "check-index": f'failed to check index, key "{key}" doesn\'t exist',
                }.get(verb, f'failed to check session, key "{key}" doesn\'t exist')
            )
        current: DirEntry = row.record
        if verb == "check-index" and current.modify_index != wanted.modify_index:
            raise CommandError(
                f'failed index check for key "{key}", current modify index '
                f"{current.modify_index} != {wanted.modify_index}"
            )
        if verb == "check-session" and current.session != wanted.session:
            raise CommandError(
                f'failed session check for key "{key}", current session '
                f'"{current.session}" != "{wanted.session}"'
            )
        return [TxnResult(kv=current)] if verb.startswith("get") else _kv(current)

    # -- catalog ---------------------------------------------------------

    def _node(self, index: int, op: TxnNodeOp) -> Iterable[TxnResult]:
        node, verb = op.node, op.verb
        catalog = self._catalog_of(node.peer_name, verb in ("set", "cas"))
        if node.id and (verb == "get" or not catalog.rules.txn_finds_nodes_by_name):
            entry = catalog.by_id.get(node.id.lower())
        else:
            # As observed in Consul 1.8, writes find the node by name only.
            entry = catalog.nodes.get(catalog.scope.node_key(node.node))
        current: Node | None = entry.node if entry is not None else None
        _validate(verb, "Node", f'node "{node.node}"', current, node.modify_index)
        if verb == "get":
            return [TxnResult(node=current)]
        if verb in ("set", "cas"):
            with _as_in_consul(catalog, verb):
                return [TxnResult(node=catalog.set_node(index, node))]
            return ()
        if current is not None:
            catalog.delete_node(index, current.node)
        return ()

    def _service(self, index: int, op: TxnServiceOp) -> Iterable[TxnResult]:
        service, verb = op.service, op.verb
        catalog = self._catalog_of(service.peer_name, False)
        service_id = service.id or service.service
        where = f'service "{service_id}" on node "{op.node}"'
        current = catalog.get_service(catalog.scope.node_key(op.node), service_id)
        _validate(verb, "Service", where, current, service.modify_index)
        if verb == "get":
            return [TxnResult(service=current)]
        if verb in ("set", "cas"):
            return [TxnResult(service=catalog.set_service(index, op.node, service))]
        catalog.delete_service(index, op.node, service_id)
        return ()

    def _check(self, index: int, op: TxnCheckOp) -> Iterable[TxnResult]:
        check, verb = op.check, op.verb
        catalog = self._catalog_of(check.peer_name, False)
        check_id = check.check_id or check.name
        where = f'check "{check_id}" on node "{check.node}"'
        current = catalog.get_check(catalog.scope.node_key(check.node), check_id)
        _validate(verb, "Check", where, current, check.modify_index)
        if verb == "get":
            return [TxnResult(check=current)]
        if verb in ("set", "cas"):
            if not check.check_id:
                check = msgspec.structs.replace(check, check_id=check_id)
            with _as_in_consul(catalog, verb):
                return [TxnResult(check=catalog.set_check(index, check))]
            return ()
        catalog.delete_check(index, check.node, check_id)
        return ()


def _as_in_consul(catalog: Catalog, verb: str) -> suppress | nullcontext[None]:
    """Ignore a failed write of a node or check whose index matched, as Consul does."""
    is_ignored = verb == "cas" and catalog.journal.as_consul
    return suppress(CommandError) if is_ignored else nullcontext()


def _validate(verb: str, kind: str, where: str, current: object, index: int) -> None:
    """Raise ``CommandError`` if ``verb`` cannot apply to the record ``current``.

    ``index`` is the expected modify index. A missing record counts as index 0.
    """
    if verb not in ("get", "set", "cas", "delete", "delete-cas"):
        raise CommandError(f'unknown {kind} verb "{verb}"')
    if verb == "get" and current is None:
        raise CommandError(f"{where} doesn't exist")
    stale = getattr(current, "modify_index", 0) != index
    if verb == "cas" and stale:
        raise CommandError(f"failed to set {where}, index is stale")
    if verb == "delete-cas" and (stale or current is None):
        raise CommandError(f"failed to delete {where}, index is stale")


def _kv(entry: DirEntry) -> list[TxnResult]:
    return [TxnResult(kv=msgspec.structs.replace(entry, value=b""))]


def _unknown(op: TxnOp) -> CommandError:
    parts = {"KV": op.kv, "Node": op.node, "Service": op.service, "Check": op.check}
    for name, part in parts.items():
        if part is not None:
            return CommandError(f'unknown {name} verb "{part.verb}"')
    verb = op.session.verb if op.session is not None else ""
    return CommandError(f'unknown Session verb "{verb}"')
