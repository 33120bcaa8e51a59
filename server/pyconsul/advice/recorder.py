"""Record the ACL permissions that requests use, including cached requests.

A cache hit runs no RPC handler, so it is counted afterwards. Each cacheable reply
carries a ``HitCell``, which lists the permissions that the request needed. The cache
entry for the reply subscribes to the ``HitCell``. The recorder can then find the cache
entry and read its hit counter.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.rules import Level
from pyconsul.advice.needs import (
    Need,
    State,
    acting_token,
    needs_table,
)
from pyconsul.advice.store import UseStore
from pyconsul.advice.uses import (
    CONNECTION,
    DAY_S,
    MESH_LOOKUP,
    Fold,
    Subject,
    Use,
    encode_subject,
    parse_kind,
)
from pyconsul.calls.cache import CacheEntry
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.types.messages import Reply

T = TypeVar("T")
_Request = tuple[Subject, Sequence[Need], Authorizer]
_SECRETS_MAX: Final = 20_000
_ATTRIBUTED: Final = frozenset(
    ("Catalog.Deregister", "PreparedQuery.Execute", "PreparedQuery.ExecuteRemote")
)


class HitCell(msgspec.Struct, eq=False):
    """Holds the ACL permissions of a cached reply, so that cache hits can be recorded.

    The object is attached to the reply as if it were a change notification (``Cell``),
    although it never reports a change. Each cache entry that stores the reply therefore
    subscribes to it. The recorder then counts that entry's hits as uses of the
    permissions.
    """

    recorder: Recorder
    token: str
    needs: Sequence[Need]
    authz: Authorizer

    def __repr__(self) -> str:
        return "<HitCell>"  # The token is a secret.

    def subscribe(self, waiter: Any) -> None:
        """Start counting the hits of the cache entry ``waiter`` as uses of ACL
        permissions.

        A subscriber that is not a cache entry is ignored.
        """
        if isinstance(waiter, CacheEntry):
            self.recorder.counted_hits[self, waiter] = waiter.hits

    def unsubscribe(self, waiter: Any) -> None:
        """Stop counting the cache hits of ``waiter``, and record any unrecorded
        hits.
        """
        counted = self.recorder.counted_hits.pop((self, waiter), None)
        if counted is not None and waiter.hits > counted:
            self.record(waiter.hits - counted)

    def record(self, count: int) -> None:
        """Record that ``count`` more requests used the permissions that this reply
        needs.
        """
        self.recorder.record(self.token, self.needs, self.authz, count)


class Recorder:
    """Records in ``store`` which ACL permissions each token's requests use.

    The function ``identify`` takes a token's secret ID. It returns the token's usage
    record (a ``Subject``), or ``None`` if the token is not recorded. Call ``flush``
    regularly to record cache hits and to update the current date.
    """

    def __init__(
        self,
        store: UseStore,
        identify: Callable[[str], Subject | None],
        state: State = None,
        *,
        key_list_policy: bool = False,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.store = store
        self.today = int(clock() // DAY_S)
        self.counted_hits: dict[tuple[HitCell, CacheEntry], int] = {}
        """The hits of each cache entry that have been recorded so far."""
        self.streams: set[HitCell] = set()
        """The open streaming subscriptions, each of which is recorded as one request a
        day.
        """
        self.on_new_use: Callable[[Subject, str, str], None] | None = None
        """A callback for the first time that a token uses a granted permission on a
        name.

        It receives the token's usage record, the permission (such as ``key:read``) and
        the resource's name.
        """
        self._identify = identify
        self._state = state
        self._needs = needs_table(key_list_policy=key_list_policy)
        self._clock = clock
        self._by_secret: dict[str, Subject | None] = {}
        self._batch: list[_Request] = []

    def call(
        self,
        method: str,
        handler: Callable[[Any, Any, Authorizer], T],
        server: Any,
        args: Any,
        authz: Authorizer,
        token: str,
    ) -> T:
        """Call an RPC handler and record the permissions that the request needs."""
        derive = self._needs.get(method)
        if derive is None:
            return self.trace(token, authz, partial(handler, server, args, authz))
        # A write can remove the record that says which permission it needed.
        needs = derive(args, self._state)
        try:
            result = handler(server, args, authz)
        finally:
            subject = self._by_secret.get(token)
            if method in _ATTRIBUTED:
                token, needs, authz = self._attribute(method, args, token, needs, authz)
                self.record(token, needs, authz)
            elif subject is None or authz.last_denied is not None:
                self.record(token, needs, authz)
            else:
                if not self._batch:
                    asyncio.get_running_loop().call_soon(self._record_batch)
                self._batch.append((subject, needs, authz))
        if type(result) is Read and result.cells and needs:
            cell: Any = HitCell(self, token, needs, authz)
            result.cells += (cell,)
        return result

    def _record_batch(self) -> None:
        """Record the allowed requests of the last event loop iteration.

        One loop over many requests is several times as fast as recording each request
        between other work, because the code and the tables stay in the CPU's caches.
        """
        batch, self._batch = self._batch, []
        self._record_allowed(batch, 1)

    def _record_allowed(self, requests: Sequence[_Request], count: int) -> None:
        today = self.today
        for subject, needs, authz in requests:
            for kind, name in needs:
                table = subject.tables.get(kind)
                if table is not None:
                    use = table.names.get(name) or table.find_fold(name)
                    if use is not None and use.last_day == today:
                        use.count += count
                        continue
                self.add(subject, authz, kind, name, Use(count, today))

    def _attribute(
        self,
        method: str,
        args: Any,
        token: str,
        needs: Sequence[Need],
        authz: Authorizer,
    ) -> tuple[str, Sequence[Need], Authorizer]:
        """Decide which token and permissions to record for a request.

        Return ``(token, needs, authz)``, normally unchanged. There are two exceptions:

        - A prepared query that stores its own token is recorded under the stored token.
        - A deregistration can be recorded as ``node:write`` instead of ``needs``. This
          happens if the token already uses ``node:write`` on the node, or lacks
          ``needs``.
        """
        if method != "Catalog.Deregister":
            acting = acting_token(args, self._state)
            return (acting, needs, ALLOW_ALL) if acting else (token, needs, authz)
        # Agents remove any service of their node with node:write.
        self._record_batch()
        subject = self._find(token)
        nodes = subject and subject.tables.get("node:write")
        if (nodes and args.node in nodes.names) or not all(
            _allows(authz, kind, name, is_fold=False) for kind, name in needs
        ):
            needs = (("node:write", args.node),)
        return token, needs, authz

    def trace(self, token: str, authz: Authorizer, handle: Callable[[], T]) -> T:
        """Call the function ``handle``, and record the ACL permissions that it checks.

        The checks are observed on the authorizer ``authz`` and recorded as uses by
        ``token``. Return the result of ``handle``.
        """
        checks: list[tuple[str, Level, str]] = []
        outer, authz.trace = authz.trace, checks
        try:
            result = handle()
        finally:
            authz.trace = outer
            needs = [
                (f"{resource}:{level.name.lower()}", name)
                for resource, level, name in dict.fromkeys(checks)
            ]
            self.record(token, needs, authz)
        if type(result) is Read and result.cells and needs:
            cell: Any = HitCell(self, token, needs, authz)
            result.cells += (cell,)
        return result

    def cell(self, method: str, args: Any, authz: Authorizer = ALLOW_ALL) -> HitCell:
        """Return a ``HitCell`` that holds the ACL permissions that an RPC read needs.

        Call its ``record`` method to count reads that ran no RPC handler, such as cache
        hits.
        """
        derive = self._needs.get(method)
        needs = derive(args, self._state) if derive else ()
        return HitCell(self, args.token, needs, authz)

    def open_stream(self, method: str, args: Any, authz: Authorizer) -> HitCell:
        """Record the ACL permissions that a streaming subscription uses.

        They are recorded again every day, until the caller removes the returned object
        from ``streams``.
        """
        cell = self.cell(method, args, authz)
        cell.record(1)
        self.streams.add(cell)
        return cell

    def on_reply(self, method: str, args: Any, reply: Reply, hits: int) -> None:
        """Record the ACL permissions that a reply from the agent cache needs.

        ``hits`` is the number of requests to count now. If ``reply`` is cacheable, a
        ``HitCell`` is attached to it, so that later hits on responses that are built
        from it are also counted.
        """
        cells = reply.cells
        cell = cells[-1] if cells else None
        if type(cell) is not HitCell or cell.recorder is not self:
            cell = self.cell(method, args)
            if cells:
                reply.cells = (*cells, cell)
        if hits:
            cell.record(hits)

    def record(
        self,
        token: str,
        needs: Sequence[Need],
        authz: Authorizer = ALLOW_ALL,
        count: int = 1,
    ) -> None:
        """Record that ``count`` requests with ``token`` needed the permissions in
        ``needs``.

        Permissions that ``authz`` does not grant are recorded as denied.
        """
        subject = self._by_secret.get(token)
        if subject is None and (not needs or (subject := self._find(token)) is None):
            return
        if authz.last_denied is None:
            self._record_allowed(((subject, needs, authz),), count)
            return
        for kind, name in needs:
            self.add(subject, authz, kind, name, Use(count, self.today))

    def record_connection(self, token: str, source: str, destination: str) -> None:
        """Record that intentions allowed a mesh connection."""
        self.record(token, ((CONNECTION, f"{source}/{destination}"),))

    def add(
        self, subject: Subject, authz: Authorizer, kind: str, name: str, use: Use
    ) -> None:
        """Record that a token needed the permission ``kind`` on the resource ``name``.

        ``subject`` is the token's usage record, and ``authz`` is its authorizer.
        ``use`` holds the number of requests and their days. A permission that the token
        lacks is recorded as denied.

        ``kind`` can also stand for a mesh connection or a mesh lookup. A connection is
        ignored unless the token may write the destination service. A lookup is ignored
        unless the token may read the service.
        """
        if kind == CONNECTION:
            is_allowed = authz.decide("service", name.partition("/")[2]).level
            if is_allowed is Level.WRITE:
                self.store.add(subject, kind, name, use)
            return
        if kind == MESH_LOOKUP:
            if authz.decide("service", name).level:
                self.store.add(subject, kind, name, use)
            return
        if name.startswith(HIDDEN_PREFIX) and parse_kind(kind).resource == "key":
            kind, name = f"operator:{'write' if 'write' in kind else 'read'}", ""
        if not _allows(authz, kind, name, is_fold=isinstance(use, Fold)):
            self.store.add(subject, "!" + kind.removeprefix("!"), name, use)
        elif self.store.add(subject, kind, name, use) and self.on_new_use:
            self.on_new_use(subject, kind, name)

    def _find(self, token: str) -> Subject | None:
        if token not in self._by_secret:
            if len(self._by_secret) >= _SECRETS_MAX:
                self._by_secret.clear()
            self._by_secret[token] = self._identify(token)
        return self._by_secret[token]

    def remove(self, key: str) -> Subject:
        """Remove one token's usage record from the store and return it."""
        self._record_batch()
        self._by_secret.clear()
        return self.store.remove(key)

    def prune_and_encode(self) -> SlicedWork[list[bytes]]:
        """Delete expired usage data, and return each token's usage record as
        msgpack.
        """
        self._by_secret.clear()  # A secret can belong to a new token by now.
        encoded: list[bytes] = []
        for key, subject in list(self.store.subjects.items()):
            self._record_batch()
            self.store.prune(subject, self.today)
            if subject.size():
                encoded.append(encode_subject(subject))
            else:
                self.remove(key)
            yield
        return encoded

    def flush(self) -> SlicedWork[None]:
        """Record the cache hits since the last call, and update the current date.

        On a new day, each open streaming subscription is recorded again.
        """
        self._record_batch()
        counted_hits = self.counted_hits
        for at, key in enumerate(list(counted_hits)):
            cell, entry = key
            counted = counted_hits.get(key, entry.hits)
            if entry.hits > counted:
                counted_hits[key] = entry.hits
                cell.record(entry.hits - counted)
            if at % 64 == 63:
                yield
        today = int(self._clock() // DAY_S)
        if today != self.today:
            self.today = today
            for cell in list(self.streams):
                cell.record(1)
                yield


def _allows(authz: Authorizer, text: str, name: str, *, is_fold: bool) -> bool:
    kind = parse_kind(text)
    if is_fold or (kind.prefix and kind.filters):
        return True  # The advice is limited to the part that the token may use.
    if kind.prefix and kind.level is Level.WRITE:
        return authz.decide_prefix(kind.resource, name).level is Level.WRITE
    return authz.decide(kind.resource, name).level >= kind.level
