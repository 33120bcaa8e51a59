"""The public interface of a server's Raft: proposals, reads, membership, lifecycle.

A client that disconnects cancels only its own future. If the disk fails, pending
proposals fail with the disk error, Raft stops, and the ``on_failure`` callbacks run.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterable
from contextvars import copy_context
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from pyconsul.lib.futures import EagerFuture, then
from pyconsul.net.disk.store import LogStore
from pyconsul.net.raft.pump import RaftPump, Transport
from pyconsul.net.raft.recovery import end_recovery
from pyconsul.net.raft.snapshots import (
    Fsm,
    FsmSnapshot,
    SnapshotLimits,
)
from pyconsul.net.raft.startup import StartupState, make_core, open_store
from pyconsul.net.raft.status import info_section
from pyconsul.raft.messages import (
    Configuration,
    ConfigurationError,
    NotLeaderError,
    Settings,
    SnapshotMeta,
)
from pyconsul.raft.wire import MAX_COMMAND_BYTES
from pyconsul.types.errors import ConsulError, NoLeaderError


class RaftDriver(RaftPump):
    """Runs Raft on one server; ``docs/design/raft.md`` describes the design.

    If the ``bootstrap`` argument is true, a server with an empty log forms a
    single-voter cluster. Otherwise it waits for a leader or for a call to
    ``bootstrap()``. ``peers_file`` is the path of ``raft/peers.json`` if outage
    recovery is enabled.
    """

    def __init__(
        self,
        store: LogStore,
        fsm: Fsm,
        node_id: str,
        address: str,
        *,
        bootstrap: bool = True,
        peers_file: Path | None = None,
        transport: Transport | None = None,
        settings: Settings | None = None,
        snapshot_limits: SnapshotLimits | None = None,
        rng: random.Random | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        limits = snapshot_limits or SnapshotLimits()
        super().__init__(store, fsm, node_id, transport, limits, clock)
        self.address = address
        self._has_caught_up = False
        if peers_file is not None:
            self._on_recovery_stored = partial(end_recovery, peers_file.parent)
        self._startup = StartupState(
            node_id=node_id,
            address=address,
            bootstrap=bootstrap,
            peers_file=peers_file,
            settings=settings or Settings(),
            rng=rng or random.Random(),
        )

    def limit_snapshots(self, limits: SnapshotLimits) -> None:
        """Apply new Raft snapshot settings after a configuration reload."""
        self._snapshots.limits = limits

    # --- lifecycle ---

    def disable_bootstrap(self) -> None:
        """Make ``start`` leave an empty log empty, so that a leader can fill it."""
        self._startup = replace(self._startup, bootstrap=False)

    async def start(self) -> None:
        """Open the store, restore the newest snapshot and start Raft.

        Raises ``CorruptLogError`` or ``StartError``. The entries after the snapshot are
        applied once they are committed, which is immediate for a single voter.
        """
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()
        self.watch_disk_space()
        try:
            recovered = await open_store(self.store, self._startup, self.durably)
            if recovered.snapshot is not None:
                # Gossip is already running, so blocking the loop would raise suspicion.
                take = await self._snapshots.prepare_restore(recovered.snapshot)
                self._snapshots.replace_state(take, recovered.snapshot.index)
        except BaseException:
            await asyncio.to_thread(self.store.close)
            raise
        now = self._clock()
        self.core = make_core(self.store, recovered, self._startup, now)
        self.core.tick(now)
        self._pump()

    async def stop(self) -> None:
        """Finish the writes in progress, fail pending futures and close the store."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        await self._tasks.stop()
        await self._snapshots.stop()
        if self._transport is not None:
            self._transport.reset_inbound()
        self._halt(ConsulError("raft is shutting down"))
        await asyncio.get_running_loop().run_in_executor(None, self.store.close)

    # --- public API ---

    def propose(self, command: bytes) -> asyncio.Future[object]:
        """Replicate a command; the future resolves to the FSM's result.

        The future fails with ``NoLeaderError``, with the ``ConsulError`` that the FSM
        returned, or with a ``ConsulError`` that explains why the outcome is unknown.
        """
        future = EagerFuture(self._loop)
        if (broken := self._failed or self._stalled) is not None:
            future.set_exception(broken)
        elif not self.is_leader:
            future.set_exception(NoLeaderError())
        elif MAX_COMMAND_BYTES.is_below(len(command)):
            future.set_exception(
                ConsulError(
                    f"command of {len(command)} bytes exceeds the limit of "
                    f"{MAX_COMMAND_BYTES} bytes of a Raft entry"
                )
            )
        else:
            self.waiting.batch.append(command)
            self.waiting.batch_futures.append(future)
            if not self._pump_scheduled:
                self._pump_scheduled = True
                self._loop.call_soon(self._pump)
        return future

    def verify_leader(self) -> asyncio.Future[None]:
        """Return a future that resolves once this server has confirmed that it is the
        leader.

        Consistent reads wait for this future. It fails with ``NoLeaderError`` if this
        server is not the leader.
        """
        future: asyncio.Future[None] = self._loop.create_future()
        core = self.core
        if self._failed is not None:
            future.set_exception(self._failed)
            return future
        if core is None:
            future.set_exception(NoLeaderError())
            return future
        core.tick(self._clock())
        if core.can_read_without_quorum():
            future.set_result(None)
            return future
        try:
            self.waiting.add_read(future, core.read_index)
        except NotLeaderError:
            future.set_exception(NoLeaderError())
        self.schedule()
        return future

    def change_membership(
        self, change: Callable[[Configuration], Configuration]
    ) -> asyncio.Future[object]:
        """Propose a membership change that affects one server.

        ``change`` maps the current configuration to the new configuration, for example
        ``lambda c: c.without(server_id)``. The future resolves once the change is
        applied. Raft allows one change at a time, so this waits for an earlier one.
        """
        core = self.core
        if (
            core is not None
            and core.leadership is not None
            and core.configuration_index > core.log.committed
        ):
            return then(self.barrier(), lambda _: self.change_membership(change))
        return self._propose_now(
            lambda core: core.change_configuration(change(core.configuration))
        )

    def bootstrap(self, configuration: Configuration) -> None:
        """Bootstrap a cluster on an empty log; raise ``ConsulError`` on failure.

        Every server that bootstraps must be given the same configuration.
        """
        core = self.core
        if core is None or self._failed is not None:
            raise self._failed or ConsulError("raft is not started")
        core.tick(self._clock())
        try:
            core.bootstrap(configuration)
        except ConfigurationError as error:
            raise ConsulError(str(error)) from error
        self.schedule()

    @property
    def can_log_recovery(self) -> bool:
        """Whether ``recover_like`` can still have an effect."""
        core, recovery = self.core, self._startup.recovery
        return bool(core and recovery and core.can_log_recovery(recovery.skipped_term))

    def recover_like(self, server_id: str) -> None:
        """Log a recovery as the older release of this member does."""
        core, recovery = self.core, self._startup.recovery
        if core and recovery and self.configuration.get(server_id):
            core.log_recovery(recovery.skipped_term)
            self.schedule()

    @property
    def has_state(self) -> bool:
        """Whether this server has any log, snapshot or term."""
        core = self.core
        return core is not None and bool(
            core.log.last_index or core.log.snapshot_index or core.term
        )

    @property
    def has_leader_contact(self) -> bool:
        """Whether a leader has brought this server's state up to date since startup.

        Until then, a stale read on a new or restarted server would wrongly report that
        existing data is missing.
        """
        if not self._has_caught_up and self.core is not None:
            self._has_caught_up = self.core.staleness(self._clock()) is not None
        return self._has_caught_up

    def staleness_ms(self) -> int:
        """Return the milliseconds since this server's state was last current.

        Stale reads report this as ``LastContact``. It is 0 on the leader, and
        meaningless unless ``has_leader_contact`` is true.
        """
        staleness_s = self.core.staleness(self._clock()) if self.core else None
        return int(staleness_s * 1000) if staleness_s else 0

    @property
    def is_lagging(self) -> bool:
        """Whether this server's state is too old for it to count as following a leader.

        Causes include a full disk, slow applies, a snapshot transfer and an outage.
        """
        return self._lag.is_lagging

    @property
    def on_lag_change(self) -> list[Callable[[], None]]:
        """Callbacks that run when ``is_lagging`` changes."""
        return self._lag.on_change

    @property
    def restored_index(self) -> int:
        """The index of the last snapshot that replaced the state, or 0."""
        return self._snapshots.restored_index

    @property
    def applied_index(self) -> int:
        """The index up to which the FSM has applied the log.

        It is 0 while a snapshot replaces the state.
        """
        return 0 if self.core is None else self.core.state_index()

    def transfer_leadership(self, target: str = "") -> str:
        """Start transferring leadership to a voter and return that voter's server ID.

        An empty ``target`` selects the voter with the most complete log. Raises
        ``ConsulError``.
        """
        core = self.core
        if core is None:
            raise NoLeaderError
        self._flush_batch(core)
        core.tick(self._clock())
        try:
            chosen = core.transfer_leadership(target)
        except NotLeaderError:
            raise NoLeaderError from None
        except ConfigurationError as error:
            raise ConsulError(str(error)) from error
        self.schedule()
        return chosen

    @property
    def term(self) -> int:
        """The current Raft term, or 0 before ``start``."""
        return self.core.term if self.core else 0

    @property
    def last_log_index(self) -> int:
        """The index of the last entry, committed or not."""
        return self.core.log.last_index if self.core else 0

    @property
    def configuration(self) -> Configuration:
        """The latest cluster membership, committed or not."""
        return self.core.configuration if self.core else Configuration()

    def has_lease(self) -> bool:
        """Return whether this server is the leader and its leader lease is still valid.

        Reads in the default consistency mode require the lease.
        """
        core = self.core
        return self.is_leader and core is not None and core.has_lease(self._clock())

    def peers(self) -> list[str]:
        """Return the addresses of all servers of the cluster."""
        return [s.address for s in self.configuration.servers]

    def last_contact_ms(self) -> int:
        """Return the milliseconds since the last leader contact, or 0 on the leader."""
        core = self.core
        if core is None or core.leadership is not None:
            return 0
        contact = core.last_leader_contact
        return 0 if contact is None else int((self._clock() - contact) * 1000)

    def stats(self) -> dict[str, str]:
        """Return the ``raft`` section of ``consul info``."""
        core = self.core
        if core is None:
            return {"state": "Shutdown"}
        return info_section(
            core,
            contact_ms=self.last_contact_ms(),
            pending=len(self._applying) - self._apply_at,
            stopped=self._failed is not None,
        )

    # --- snapshots ---

    async def snapshot(self) -> None:
        """Take a snapshot of all entries applied so far."""
        await self._snapshots.take_snapshot()

    async def discard_log(self) -> None:
        """Replace the applied entries with a snapshot, which new servers install."""
        await self._snapshots.discard_log()

    @property
    def on_restored(self) -> list[Callable[[], None]]:
        """Callbacks that run after a snapshot has replaced the FSM state.

        The snapshot comes either from the leader or from an operator's restore.
        """
        return self._snapshots.on_restored

    def applied_state(self) -> tuple[SnapshotMeta, FsmSnapshot]:
        """Return the snapshot metadata and a point-in-time view of the applied state.

        Raises ``NoLeaderError`` before the first entry is applied.
        """
        meta = self.core.applied_meta() if self.core is not None else None
        if meta is None:
            raise NoLeaderError
        return meta, self.fsm.snapshot()

    async def user_restore(self, chunks: Iterable[bytes], index: int) -> None:
        """Replace the cluster state with a snapshot archive (``PUT /v1/snapshot``).

        ``chunks`` yields the content of the archive's ``state.bin``, and ``index`` is
        the archive's Raft index. The restored state gets an index after all logged
        entries, and followers receive it as a Raft snapshot. Raises ``NoLeaderError``
        or ``ConsulError``.
        """
        await self._snapshots.user_restore(chunks, index)
