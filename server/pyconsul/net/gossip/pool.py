"""Run one Serf gossip pool: its packets, streams, timers and files.

The Serf protocol is a state machine without I/O. This module feeds it network input and
the current time, and executes its outputs, such as packets to send. All methods must be
called from the event loop's thread.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import logging
import math
import random
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from time import monotonic
from typing import Any

from pyconsul.gossip.keyring import Keyring, KeyringError
from pyconsul.gossip.messages import (
    Joined,
    MergeRefused,
    OpenStream,
    SendPacket,
)
from pyconsul.lib.futures import succeed
from pyconsul.lib.timeslice import SlicedWork, after_each_step, await_sliced
from pyconsul.net.gossip.addresses import (
    AddressError,
    JoinTarget,
    join_host_port,
    resolve,
)
from pyconsul.net.gossip.files import open_keyring, save_keyring
from pyconsul.net.gossip.options import PoolEvent, PoolMemory, PoolOptions, QueryResult
from pyconsul.net.gossip.rejections import Rejections
from pyconsul.net.gossip.serf_snapshot import SerfSnapshotWriter
from pyconsul.net.gossip.sockets import GossipTransport, SocketTransport
from pyconsul.net.gossip.streams import StreamExchanges
from pyconsul.serf.core import Serf
from pyconsul.serf.handover import MemberRecord, MemberTransfer, PoolChanges
from pyconsul.serf.keys import KeyResponse
from pyconsul.serf.member import Member, MemberEvent, UserEvent
from pyconsul.serf.outputs import (
    FormerMemberSilent,
    KeysDone,
    LeaveDone,
    NameConflict,
    QueryAck,
    QueryDone,
    QueryEvent,
    QueryReply,
    SnapshotLine,
    StateIgnored,
)
from pyconsul.serf.queries import QueryParams
from pyconsul.serf.snapshot import SnapshotState
from pyconsul.serf.tags import decode_tags
from pyconsul.types.coordinates import Coord
from pyconsul.types.errors import ConsulError, multi_error
from pyconsul_support.meters import NO_METERS

_log = logging.getLogger(__name__)
_LEAVE_SLACK_S = 5.0


class GossipPool:
    """One of the agent's gossip pools; it runs from ``start`` until ``stop``."""

    def __init__(
        self,
        options: PoolOptions,
        on_event: Callable[[PoolEvent], None],
        carrier: GossipTransport | None = None,
    ) -> None:
        """Create the pool; ``carrier`` replaces the default UDP and TCP transport."""
        self.options = options
        self._transport = carrier or SocketTransport(
            options.bind_host, options.port, options.pool_name
        )
        self._on_event = on_event
        self._loop: asyncio.AbstractEventLoop = None  # type: ignore[assignment]
        self._serf: Serf = None  # type: ignore[assignment]
        self._keyring = Keyring(save=self._store_keyring)
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self._tasks: set[asyncio.Task[None]] = set()
        self._streams: StreamExchanges | None = None
        self._processing = False
        self._stopped = False
        self._joins: dict[int, asyncio.Future[str]] = {}
        self._queries: dict[int, tuple[QueryResult, asyncio.Future[None]]] = {}
        self._keys: dict[int, asyncio.Future[KeyResponse]] = {}
        self._left: asyncio.Future[None] | None = None
        self._has_left = False
        self._on_silent: Callable[[str], None] = lambda _: None
        self._snapshot: SerfSnapshotWriter | None = None
        self.former_addresses: list[tuple[str, int]] = []
        """The addresses of the members in the Serf snapshot when the pool started."""
        self.packets_received = 0
        self.rejections = Rejections()
        self.meters = NO_METERS
        """Records the pool's metrics. It must be set before ``start``."""

    # -- lifecycle --------------------------------------------------------

    async def start(self) -> None:
        """Bind the port, load the keyring and Serf snapshot, and start gossiping.

        The pool tries to rejoin the members in the snapshot. Raises ``StartError``.
        """
        options = self.options
        self._keyring.load(
            await asyncio.to_thread(open_keyring, options.keyring_file, options.encrypt)
        )
        streams = self._streams = StreamExchanges(
            options,
            self._keyring,
            self._transport,
            self._tasks,
            self._receive_stream,
            self._stream_done,
            self.rejections,
            self.meters,
        )
        try:
            await self._create_core()
            if self._snapshot is not None:
                await self._snapshot.open()
            await self._transport.open(self._receive_packet, streams.accept)
        except BaseException:
            await self.stop()
            raise
        self._process_outputs()

    async def _create_core(self) -> None:
        """Create the protocol's state, unless it exists. This changes no file."""
        if self._serf:
            return
        options = self.options
        self._loop = asyncio.get_running_loop()
        port = self._transport.bind()
        snapshot = await self._load_snapshot()
        self._serf = Serf(
            options.name,
            options.advertise_host or options.bind_host,
            options.advertise_port or port,
            settings=options.serf_settings(),
            memberlist_settings=options.memberlist_settings(),
            keyring=self._keyring,
            tags=options.tags,
            rng=random.Random(),
            now=monotonic(),
            snapshot=snapshot,
            merge=options.merge,
            meters=self.meters,
        )

    async def stop(self) -> None:
        """Stop immediately without notifying other members. This is idempotent."""
        if self._stopped:
            return
        self._stopped = True
        if self._streams is not None:
            self._streams.stopped = True
        if self._timer is not None:
            self._timer.cancel()
        self._transport.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        waiting: list[asyncio.Future[Any]] = [*self._joins.values()]
        waiting += [*self._keys.values(), *(done for _, done in self._queries.values())]
        if self._left is not None:
            waiting.append(self._left)
        for future in waiting:
            if not future.done():
                future.set_exception(ConsulError("gossip pool is shut down"))
                future.exception()  # Mark it as retrieved; there may be no waiter.
        if self._snapshot is not None:
            await self._snapshot.close()

    async def leave(self) -> None:
        """Leave the pool gracefully. Only ``stop`` can be called afterwards."""
        if self._has_left or self._stopped:
            return
        if self._left is None:
            self._left = self._loop.create_future()
            self._serf.leave(monotonic())
            self._process_outputs()
        settings = self.options.serf
        limit = 2 * settings.broadcast_timeout_s + settings.leave_propagate_delay_s
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit + _LEAVE_SLACK_S):
                await asyncio.shield(self._left)
        self._has_left = True

    @property
    def is_leaving(self) -> bool:
        """Whether a graceful leave has begun, after which no join starts."""
        return self._left is not None

    # -- restarts in place

    def flush_snapshot(self) -> bool:
        """Start writing the Serf snapshot now; return whether it is complete."""
        return self._snapshot is None or self._snapshot.flush()

    @property
    def transfer(self) -> MemberTransfer:
        """The source of the members for this node's next process."""
        return self._serf.transfer

    async def restore_members(self, records: list[MemberRecord]) -> None:
        """Learn of the members of this node's last process, before ``start``."""
        await self._create_core()
        await self._restore(self.transfer.restore(records))

    async def apply_changes(self, changes: PoolChanges) -> None:
        """Complete ``restore_members`` in the handover's pause, before ``start``."""
        await self._restore(self.transfer.apply(changes, monotonic()))

    async def _restore(self, work: SlicedWork[None]) -> None:
        await await_sliced(after_each_step(work, self._process_outputs))
        if self._snapshot is not None:
            self._snapshot.discard_pending()

    def local_state(self) -> bytes:
        """Return the members and clocks as an unencrypted push/pull message."""
        return self._serf.memberlist.local_state()

    async def merge_state(self, message: bytes) -> None:
        """Learn of the members in the ``local_state`` of this node's last process."""
        await await_sliced(self._receive_stream(message))

    def memory(self) -> PoolMemory:
        """Return what this node knows of itself, apart from its files."""
        keys = [] if self.options.keyring_file else self._keyring.keys
        texts = [base64.b64encode(key).decode() for key in keys]
        return PoolMemory(self.coordinate(), self.options.encrypt, texts)

    def restore(self, memory: PoolMemory) -> None:
        """Continue with the ``memory`` of this node's last process.

        A changed ``encrypt`` setting replaces the keys, as in an ordinary start.
        """
        self._serf.delegate.restore_coordinate(memory.coordinate)
        keys = [base64.b64decode(text) for text in memory.keys]
        if keys and memory.encrypt == self.options.encrypt:
            for key in keys:
                self._keyring.add(key)
            self._keyring.use(keys[0])
            for key in {*self._keyring.keys} - {*keys}:
                self._keyring.remove(key)

    # -- calls ------------------------------------------------------------

    async def join(self, addresses: Sequence[str]) -> int:
        """Join the gossip pool through each address, and return the number of hosts
        joined.

        Each join is a push/pull (full state) exchange. If no join succeeds, raise
        ``ConsulError`` with one line per failure.
        """
        # Join in sequence, so each node learns about the nodes joined before it.
        outcomes: list[str] = []
        for text in addresses:
            try:
                targets = await resolve(text, self._default_port)
            except AddressError as error:
                outcomes.append(f"Failed to resolve {text}: {error}")
                continue
            for target in targets:
                if error := await self.join_one(target):
                    error = f"Failed to join {target}: {error}"
                outcomes.append(error)
        failures = [outcome for outcome in outcomes if outcome]
        for failure in failures:
            _log.warning("memberlist: %s", failure)
        joined = len(outcomes) - len(failures)
        if not joined and failures:
            raise ConsulError(multi_error(failures))
        return joined

    async def join_one(self, target: JoinTarget) -> str:
        """Join one host with a push/pull exchange.

        Return the error message, or ``""`` on success.
        """
        if self._stopped:
            raise ConsulError("gossip pool is shut down")
        if self.is_leaving:
            return "this agent is leaving the cluster"
        join_id = self._serf.join(
            (target.host, target.port), monotonic(), node_name=target.node
        )
        error = await self._outcome(self._joins, join_id)
        # The core has already added this prefix to its own errors.
        return error.removeprefix(f"Failed to join {target}: ")

    def reconnect(self, name: str) -> None:
        """Start a push/pull exchange with a known member."""
        if not self._stopped:
            self._serf.reconnect(name, monotonic())
            self._process_outputs()

    def probe_former_members(
        self, hosts: Mapping[str, str], on_silent: Callable[[str], None]
    ) -> None:
        """Probe those of the named hosts that were members only before a restart.

        ``on_silent`` receives the name of each that does not respond. Every call
        replaces the previous one.
        """
        if self._serf and not self._stopped:
            self._on_silent = on_silent
            self._serf.probe_former_members(hosts, monotonic())
            self._process_outputs()

    def members(self) -> list[Member]:
        """Return all members, including those that have failed or left.

        The list is empty until the pool has started. The RPC port opens before then.
        """
        return self._serf.members() if self._serf else []

    def servers(self) -> list[Member]:
        """Return the members that are servers, including failed and left ones."""
        return self._serf.servers() if self._serf else []

    def alive_count(self) -> int:
        """Return the number of members whose status is alive."""
        return self._serf.alive_count if self._serf else 0

    def member(self, name: str) -> Member | None:
        """Return the member with this name, or ``None`` if it is unknown."""
        return self._serf.member(name) if self._serf else None

    def local_member(self) -> Member:
        """Return the member record of the local node."""
        return self._serf.local_member()

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """Replace and broadcast the local node's tags; can raise ``TooLargeError``."""
        self._serf.set_tags(tags, monotonic())
        self._process_outputs()

    def user_event(self, name: str, payload: bytes, coalesce: bool = False) -> None:
        """Broadcast a user event to all members, including this node.

        Raises ``TooLargeError`` if the event exceeds the size limit.
        """
        self._serf.user_event(name, payload, coalesce, monotonic())
        self._process_outputs()

    def force_leave(self, name: str, prune: bool = False) -> None:
        """Mark a failed member as left; ``prune`` removes it from the member list."""
        self._serf.force_leave(name, prune, monotonic())
        self._process_outputs()

    def suspected(self, window_s: float) -> list[str]:
        """Return the members that recently failed this node's probes.

        The result covers the last ``window_s`` seconds.
        """
        return self._serf.memberlist.suspected_since(monotonic() - window_s)

    def tcp_only(self, window_s: float) -> list[str]:
        """Return the members that recently responded to a probe only over TCP."""
        return self._serf.memberlist.tcp_only_since(monotonic() - window_s)

    def heard_while_down(self, window_s: float) -> list[tuple[Member, str]]:
        """Return the members that recently sent a probe while they seemed to be down.

        Each member comes with the host from which the probe was sent.
        """
        since = monotonic() - window_s
        heard = self._serf.memberlist.heard_while_down
        return [
            (member, host)
            for name, (at, host) in reversed(heard.items())
            if (member := self.member(name)) and at >= max(since, member.left_at)
        ]

    async def ping_over_tcp(self, member: Member, timeout_s: float) -> str:
        """Ping a member on a new connection, and return the error or ``""``."""
        return (await self._ping(member, timeout_s))[1]

    async def current_tags(self, member: Member, timeout_s: float) -> Mapping[str, str]:
        """Request a member's tags from the member itself; return none on failure."""
        meta, _ = await self._ping(member, timeout_s)
        return decode_tags(meta) if meta else {}

    async def _ping(self, member: Member, timeout_s: float) -> tuple[bytes, str]:
        assert self._streams is not None
        address = member.host, member.port
        return await self._streams.ping(member.name, address, timeout_s)

    async def query(
        self, params: QueryParams, expected: Iterable[str] = ()
    ) -> QueryResult:
        """Send a Serf query and collect responses until it times out.

        If ``expected`` names members, return as soon as all of them have responded.
        Raises ``TooLargeError`` and ``BadRequestError``.
        """
        query_id = self._serf.query(params, monotonic())
        result, done = QueryResult(awaited=set(expected)), self._loop.create_future()
        self._queries[query_id] = result, done
        self._process_outputs()
        try:
            await done
        finally:
            self._queries.pop(query_id, None)
        return result

    def respond(self, query: QueryEvent, payload: bytes) -> None:
        """Send this node's response to a Serf query.

        Raise ``ConsulError`` if the query has expired or this node has already
        responded.
        """
        self._serf.respond(query, payload, monotonic())
        self._process_outputs()

    async def key_operation(
        self, operation: str, key: str = "", relay_factor: int = 0
    ) -> KeyResponse:
        """Run ``list``, ``install``, ``use`` or ``remove`` on every member's keyring.

        ``key`` is base64-encoded. Raise ``BadRequestError`` for an invalid request.
        Failures on individual nodes are reported in the response.
        """
        key_id = self._serf.key_operation(
            operation, key, monotonic(), relay_factor=relay_factor
        )
        return await self._outcome(self._keys, key_id)

    async def _outcome[T](self, waiting: dict[int, asyncio.Future[T]], key: int) -> T:
        """Run an operation that the core has just started, and wait for its result."""
        done = waiting[key] = self._loop.create_future()
        self._process_outputs()
        try:
            return await done
        finally:
            waiting.pop(key, None)

    def coordinate(self) -> Coord:
        """Return this node's network coordinate."""
        return self._serf.coordinate

    def coordinate_of(self, name: str) -> Coord | None:
        """Return a member's network coordinate, or ``None`` if it is unknown."""
        return self._serf.coordinate_of(name)

    def round_trips_to(self, name: str) -> Sequence[float]:
        """Return the recent RTTs to a member in seconds. Only WAN pools record them."""
        return self._serf.round_trips_to(name)

    def stats(self) -> dict[str, str]:
        """Return the pool's statistics for ``consul info``."""
        return self._serf.stats()

    @property
    def queued_broadcasts(self) -> int:
        """The number of membership messages in memberlist's broadcast queue."""
        return self._serf.memberlist.queued

    @property
    def incoming_streams(self) -> int:
        """The number of inbound stream exchanges in progress."""
        return 0 if self._streams is None else self._streams.incoming

    @property
    def encrypted(self) -> bool:
        """Whether gossip is encrypted."""
        return bool(self._keyring)

    @property
    def encryption_key(self) -> str:
        """The primary gossip encryption key in base64, or "" without encryption."""
        return base64.b64encode(self._keyring.primary or b"").decode("ascii")

    # -- settings ---------------------------------------------------------

    @property
    def _default_port(self) -> int:
        return self.options.port or self.local_member().port

    async def _load_snapshot(self) -> SnapshotState | None:
        options = self.options
        if options.snapshot_file is None:
            return None
        self._snapshot = SerfSnapshotWriter(
            options.snapshot_file,
            self.meters,
            rejoin_after_leave=options.rejoin_after_leave,
        )
        state = await self._snapshot.load()
        self.former_addresses = list(state.addresses.values())
        return state

    # -- outputs and timers -----------------------------------------------

    def _process_outputs(self) -> None:
        """Run Serf's pending actions, such as packet sends, and set its next timer."""
        if self._processing or self._stopped:
            return
        self._processing = True
        try:
            while outputs := self._serf.take_outputs():
                for output in outputs:
                    self._execute(output)
        finally:
            self._processing = False
        if self._streams is not None:  # Before its start, a pool must stay silent.
            self._arm()

    def _execute(self, output: Any) -> None:
        match output:
            case SendPacket():
                self._send(output)
            case OpenStream():
                assert self._streams is not None
                self._spawn(self._streams.exchange(output))
            case MemberEvent() | UserEvent() | QueryEvent():
                try:
                    self._on_event(output)
                except Exception:  # A failing handler must not stop the pool.
                    _log.exception("serf: event handler failed")
            case SnapshotLine():
                if self._snapshot is not None:
                    self._snapshot.append(output.text)
            case Joined():
                if output.id in self._joins:
                    succeed(self._joins[output.id], output.error)
            case MergeRefused():
                _log.warning("memberlist: Rejected a join: %s", output.reason)
                self.rejections.add("conflict", output.reason)
            case StateIgnored():
                _log.warning(
                    "serf: Ignored a push/pull's events, clocks and leaves: %.200s",
                    output.reason,
                )
            case QueryAck():
                if output.id in self._queries:
                    self._queries[output.id][0].acks.append(output.node)
            case QueryReply():
                if output.id in self._queries:
                    result, done = self._queries[output.id]
                    result.responses[output.node] = output.payload
                    if output.node in result.awaited:
                        result.awaited.remove(output.node)
                        if not result.awaited:
                            succeed(done, None)
            case QueryDone():
                if output.id in self._queries:
                    succeed(self._queries[output.id][1], None)
            case KeysDone():
                if output.id in self._keys:
                    succeed(self._keys[output.id], output.response)
            case LeaveDone():
                if self._left is not None:
                    succeed(self._left, None)
            case FormerMemberSilent():
                self._on_silent(output.name)
            case NameConflict():
                conflict = (
                    f"Node name conflict for '{output.name}' both on "
                    f"{join_host_port(*output.known)} and "
                    f"{join_host_port(*output.other)}"
                )
                _log.error("serf: %s", conflict)
                self.rejections.add("conflict", conflict)
            case _:
                pass

    def _arm(self) -> None:
        # Letting a timer fire early is cheaper than resetting it for each packet.
        due = self._serf.next_deadline()
        if math.isinf(due):
            return
        if self._timer is not None:
            if self._timer_due <= due:
                return
            self._timer.cancel()
        # uvloop has millisecond resolution; an early tick only sets the timer again.
        self._timer = self._loop.call_later(max(due - monotonic(), 0.001), self._tick)
        self._timer_due = due

    def _tick(self) -> None:
        self._timer = None
        memberlist = self._serf.memberlist
        began, rounds = monotonic(), memberlist.gossip_rounds
        self._serf.tick(began)
        self._process_outputs()
        if memberlist.gossip_rounds > rounds:
            self.meters.samples("memberlist.gossip").add((monotonic() - began) * 1000)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _store_keyring(self, keys: Sequence[bytes]) -> None:
        # Write synchronously: the key must be saved before it is used or confirmed.
        if self.options.keyring_file is None:
            return
        try:
            save_keyring(self.options.keyring_file, keys)
        except OSError as error:
            text = f"Failed to write keyring file: {error.strerror}"
            _log.error("serf: %s", text)
            raise KeyringError(text) from error

    # -- packets ----------------------------------------------------------

    def _send(self, packet: SendPacket) -> None:
        try:
            self._transport.send(packet.data, packet.address, packet.node)
            self.meters.counter("memberlist.udp.sent").add(len(packet.data))
        except (OSError, ValueError) as error:
            _log.debug("memberlist: send to %s: %s", packet.address, error)

    def _receive_packet(self, data: bytes, source: tuple[str, int]) -> None:
        if self._stopped or not self.options.allows(source[0]):
            return
        self.packets_received += 1
        self.meters.counter("memberlist.udp.received").add(len(data))
        self._serf.receive_packet(data, source, monotonic())
        self._process_outputs()

    # -- streams ----------------------------------------------------------

    def _receive_stream(self, data: bytes) -> SlicedWork[bytes | None]:
        """Pass an inbound TCP message to Serf and return Serf's reply, if any."""
        work = self._serf.receive_stream(data, monotonic())
        return after_each_step(work, self._process_outputs)

    def _stream_done(
        self, stream_id: int, reply: bytes | None, failure: str
    ) -> SlicedWork[None]:
        """Report the reply or failure of an outbound TCP exchange to Serf."""
        if failure and (done := self._joins.get(stream_id)) is not None:
            succeed(done, failure)  # Serf only knows that there was no response.
        work = self._serf.stream_done(stream_id, reply, monotonic())
        return after_each_step(work, self._process_outputs)
