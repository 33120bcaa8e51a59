"""Replicate data from the primary datacenter to a secondary datacenter.

The secondary's leader watches the primary with blocking queries, so changes arrive
promptly. Records that exist only in the secondary are deleted. Each ``Replicator``
defines one type of data, and this module runs the shared loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from asyncio import Future, Task
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Protocol

from msgspec.structs import replace

from pyconsul.calls.watch import Watch, await_call
from pyconsul.endpoints.federation.datacenters import FederationContext
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.mesh_enabled import wait_for_mesh
from pyconsul.lib.operations import Operation
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import CA_ROOTS
from pyconsul.types.errors import ConsulError, peer_lacks_method
from pyconsul.types.messages import QueryOptions, Reply, WriteOptions
from pyconsul.types.operator import (
    REPLICATION_PAUSED,
    ReplicationStatus,
    ReplicatorStatus,
)
from pyconsul_client.backoff import Backoff

_log = logging.getLogger("server")

RETRY_MIN_S, RETRY_MAX_S = 1.0, 8.0
"""The bounds in seconds of the exponential backoff after a replication failure.

A retry is cheap while the primary is down, because the WAN layer tracks and pings
unreachable servers itself.
"""
BEHIND_AFTER_S = 1.0
"""Seconds after which a replicator with unapplied changes is no longer up to date."""
DEFERRED_S, DEFERRED_ROUNDS = 0.1, 10
"""The delay in seconds after a deferred change, and the rounds until it is an error."""
BATCH_BYTES = 128 << 10
"""The total size in bytes of the Raft commands to propose in one batch."""


PrimaryCall = Callable[[str, QueryOptions | WriteOptions], Awaitable[Any]]
"""Calls an RPC method in the primary datacenter and returns the reply's value."""


class PausedError(ConsulError):
    """A new cluster, whose datacenter ID is ``primary_id``, replaced the primary."""

    def __init__(self, primary_id: str) -> None:
        super().__init__(
            f"{REPLICATION_PAUSED}, so this datacenter keeps its replicated data; "
            "restore the primary's snapshot, or, to discard the data, set "
            f"connect.ca_config.cluster_id to {primary_id} on this datacenter's "
            "servers and restart them"
        )
        self.primary_id = primary_id


class PartialReplicationError(ConsulError):
    """Only the changes in ``commands`` can be replicated now."""

    def __init__(self, text: str, commands: Sequence[bytes]) -> None:
        super().__init__(text)
        self.commands = commands


class FilteredByAclError(PartialReplicationError):
    """The replication token may not read some records in the primary datacenter."""


class DeferredError(PartialReplicationError):
    """Some changes must wait for another replicator of the same group."""


class _OutdatedListError(Exception):
    """The primary was restored during a round, so its list might be the empty one's."""


class Replicator(Protocol):
    """Describes how to replicate one type of record from the primary datacenter."""

    @property
    def name(self) -> str:
        """The name shown in logs and in the replication status."""
        ...

    @property
    def list_call(self) -> tuple[str, QueryOptions]:
        """The RPC method and arguments that list all records in the primary."""
        ...

    async def changes(
        self, state: StateStore, remote: Any, ask: PrimaryCall
    ) -> Sequence[bytes]:
        """Return the Raft commands that make the local records match the primary's.

        ``remote`` is the primary datacenter's list of records. If that list has only
        summaries of the records, an implementation fetches the changed records in full
        with ``ask``, a function that makes an RPC call to the primary. Raises
        ``PartialReplicationError`` if only some of the changes can be made.
        """
        ...


class Replication:
    """The leader routine that runs all replicators in a secondary datacenter."""

    def __init__(
        self,
        server: FederationContext,
        groups: Sequence[Sequence[Replicator]],
        mesh: Sequence[Replicator] = (),
        check_primary: Callable[[PrimaryCall], Awaitable[object]] | None = None,
    ) -> None:
        """Create the replication routine from groups of replicators.

        Within a group, a replicator starts only after the previous replicator has
        succeeded once. The order matters because later records refer to earlier
        records, as roles refer to policies. They also apply their changes one at a
        time, so that each can check those references against the local state.

        The ``mesh`` replicators run only while the service mesh is enabled.
        Nothing is replicated while ``check_primary`` raises ``ConsulError``. It returns
        the primary's identity, or ``None`` if that is unknown.
        """
        self._server = server
        self._check_primary = check_primary
        self._groups = groups
        self._mesh = mesh
        self._optional: set[str] = set()
        """The mesh replicators whose failure is not reported in the status.

        If the mesh is enabled only by default, the primary might have it disabled, or
        the replication token might lack its permissions. Neither is a fault of a
        cluster that has never used the mesh.
        """
        self._identities: dict[str, object] = {}
        """The primary's identity before the latest call of each list method."""
        self.paused_for = ""
        """The ID of the new primary during a pause."""
        self._token = ""
        self._tasks: list[Task[None]] = []
        self._retry_now = asyncio.Event()
        self.progress: dict[str, ReplicatorStatus] = {}
        """The replication status, by replicator name."""

    def start(self) -> None:
        """Start one task per replicator, unless this is the primary datacenter."""
        self.stop()
        options = self._server.options
        if options.primary_datacenter in ("", options.datacenter):
            return
        loop = asyncio.get_running_loop()
        for row in self._groups:
            earlier: asyncio.Event | None = None
            lock = asyncio.Lock()
            for replicator in row:
                begun = ReplicatorStatus(name=replicator.name, since=time.time_ns())
                self.progress[replicator.name] = begun
                done = asyncio.Event()
                self._tasks.append(
                    loop.create_task(
                        self._run_replicator(replicator, earlier, done, lock)
                    )
                )
                earlier = done
        self._tasks += [loop.create_task(self._run_mesh(task)) for task in self._mesh]

    async def _run_mesh(self, replicator: Replicator) -> None:
        await wait_for_mesh(self._server)
        name = replicator.name
        has_ca = bool(self._server.state.table(CA_ROOTS).all())
        if self._server.options.connect.by_default and not has_ca:
            self._optional.add(name)
        self.progress[name] = ReplicatorStatus(name=name, since=time.time_ns())
        await self._run_replicator(replicator, None, asyncio.Event(), asyncio.Lock())

    def use_token(self, secret: str) -> None:
        """Set the replication token, restarting replication if the token changed."""
        if secret == self._token:
            return
        self._token = secret
        if self._tasks:
            self.start()

    def retry_now(self) -> None:
        """Retry failed replication now, because a primary server became reachable."""
        self._retry_now.set()
        self._retry_now.clear()

    def stop(self) -> None:
        """Cancel all replication tasks and clear their status."""
        for task in self._tasks:
            task.cancel()
        self._tasks.clear()
        self.progress.clear()
        self._optional.clear()
        self.paused_for = ""

    def is_up_to_date(self, name: str) -> bool:
        """Return whether the named replicator's last replication attempt succeeded."""
        copy = self.progress.get(name)
        return copy is not None and copy.up_to_date

    def status(self) -> ReplicationStatus:
        """Return the status of all replicators, which run only on the leader."""
        options = self._server.options
        return ReplicationStatus(
            primary_datacenter=options.primary_datacenter or options.datacenter,
            copies=[
                entry
                for entry in self.progress.values()
                if entry.name not in self._optional
            ],
        )

    def _record_status(self, name: str, index: int, error: str = "") -> None:
        """Update the status of the replicator ``name`` after one replication attempt.

        An empty ``error`` means that the attempt succeeded.
        """
        before = self.progress[name]
        unchanged = before.up_to_date == (not error)
        now = time.time_ns()
        self.progress[name] = ReplicatorStatus(
            name=name,
            index=index,
            up_to_date=not error,
            since=before.since if unchanged else now,
            error=error,
            last_success=before.last_success if error else now,
            last_error=now if error else before.last_error,
        )

    async def _run_replicator(
        self,
        replicator: Replicator,
        earlier: asyncio.Event | None,
        done: asyncio.Event,
        lock: asyncio.Lock,
    ) -> None:
        if earlier is not None:
            await earlier.wait()
        method, request = replicator.list_call
        rounds = Operation(
            "replication",
            "replication failed, will retry",
            f'what="{replicator.name}"',
            log=_log,
            reveals="acl service",
        )
        watch = Watch(
            self,
            method,
            self._for_primary(request),
            on_error=partial(self._record_failure, replicator.name, rounds),
            backoff=Backoff(RETRY_MIN_S, RETRY_MAX_S),
            wake=self._retry_now,
        )
        deferred_rounds = 0
        async for reply in watch:
            behind = asyncio.get_running_loop().call_later(
                BEHIND_AFTER_S, self._record_behind, replicator.name
            )
            try:
                async with lock:
                    await self._replicate(replicator, reply.value)
            except _OutdatedListError:
                watch.poll(0)
            except DeferredError as error:
                done.set()  # A deletion waits for the later replicators.
                deferred_rounds += 1
                if deferred_rounds < DEFERRED_ROUNDS:
                    watch.poll(DEFERRED_S)
                else:
                    watch.fail(error)
            except Exception as error:
                watch.fail(error)  # The next round also repairs local changes.
            else:
                deferred_rounds = 0
                self._record_status(replicator.name, watch.index)
                rounds.succeeded()
                self._optional.discard(replicator.name)
                done.set()
            finally:
                behind.cancel()

    def call(self, method: str, args: QueryOptions) -> Future[Reply]:
        """Run one query of a replicator's watch."""
        return asyncio.ensure_future(self._list(method, args))

    async def _list(self, method: str, args: QueryOptions) -> Reply:
        if args.min_query_index:
            reply = await await_call(self._server, method, args)
            if reply.index > args.min_query_index:
                return reply
            # At a restore, Consul repeats its old reply, and then has a lower index.
            args = replace(args, min_query_index=0, max_query_time=0)
        # The check after the read is not enough, because a restore can come between the
        # two. A blocking query directly follows the previous round's check.
        self._identities[method] = await self._identify_primary()
        return await await_call(self._server, method, args)

    async def _identify_primary(self) -> object:
        try:
            identity = self._check_primary and await self._check_primary(self._ask)
        except PausedError as error:
            self.paused_for = error.primary_id
            raise
        self.paused_for = ""
        return identity

    async def _ask(self, method: str, args: QueryOptions | WriteOptions) -> Any:
        return (await await_call(self._server, method, self._for_primary(args))).value

    def _record_behind(self, name: str) -> None:
        """Set the status of the replicator ``name`` to "not up to date".

        This method is called when applying the primary datacenter's changes takes too
        long.
        """
        before = self.progress.get(name)
        if before is not None and before.up_to_date:
            self.progress[name] = replace(
                before, up_to_date=False, since=time.time_ns()
            )

    def _record_failure(self, name: str, rounds: Operation, error: ConsulError) -> None:
        text = str(error)
        if peer_lacks_method(error):
            text = "the primary datacenter's servers are too old to replicate this data"
        elif not self._token and self._server.options.acl.enabled:
            text += " (without a token: set acl.tokens.replication)"
        before = self.progress[name]
        if text != before.error and name in self._optional:
            _log.info(
                'service mesh data is not replicated: what="%s" reason="%s"', name, text
            )
        elif name not in self._optional:
            rounds.failed(text)
        self._record_status(name, before.index, text)

    async def _replicate(self, replicator: Replicator, remote: Any) -> None:
        """Make this datacenter's records of one type match the primary datacenter's
        records.

        ``replicator`` handles that record type, and ``remote`` is the primary's list of
        records.
        """
        server = self._server
        incomplete: PartialReplicationError | None = None
        try:
            commands = await replicator.changes(server.state, remote, self._ask)
        except PartialReplicationError as error:
            incomplete, commands = error, error.commands
        method, identity = replicator.list_call[0], await self._identify_primary()
        if identity and self._identities[method] not in (None, identity):
            raise _OutdatedListError
        self._identities[method] = identity
        batch: list[Future[object]] = []
        size = 0
        for number, command in enumerate(commands, 1):
            batch.append(server.log.propose(server.older_servers.marked(command)))
            size += len(command)
            if size >= BATCH_BYTES or number == len(commands):
                results = await asyncio.gather(*batch, return_exceptions=True)
                batch, size = [], 0
                for result in results:
                    if isinstance(result, BaseException):
                        raise result
        if commands:
            _log.info(
                'replicated: what="%s" changes=%d', replicator.name, len(commands)
            )
        if incomplete is not None:
            raise incomplete

    def _for_primary[Args: QueryOptions | WriteOptions](self, args: Args) -> Args:
        """Return a copy of a request for the primary, with the replication token.

        The request does not allow stale reads. With stale reads, a server that is
        partitioned from its leader would serve old data indefinitely, and replication
        would seem to be up to date.
        """
        primary = self._server.options.primary_datacenter
        return replace(args, datacenter=primary, token=self._token)


class ReplicationContext(ClusterContext, Protocol):
    """A server context that can replicate from the primary datacenter."""

    replication: Replication
