"""The leader's work for one peering: dialing, replication and cleanup."""

from __future__ import annotations

import asyncio
import logging

from pyconsul.endpoints.context import Context
from pyconsul.endpoints.peering.context import Dial
from pyconsul.endpoints.peering.exports import gateway_addresses
from pyconsul.endpoints.peering.feeds import Feeds
from pyconsul.endpoints.peering.importer import Importer
from pyconsul.endpoints.peering.status import PeerStatus
from pyconsul.endpoints.peering.stream import IncomingStream, Stream
from pyconsul.lib.grpc import Status
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks, Timer, wait_for_event
from pyconsul.peering.messages import STREAM_PATH, Open, StreamError
from pyconsul.state.tables.peerings import (
    PEERING_SECRETS,
    PEERINGS,
    TRUST_BUNDLES,
    encode_command,
)
from pyconsul.types.errors import ConsulError
from pyconsul.types.peering.commands import (
    PeeringDelete,
    PeeringTerminate,
    TrustBundleDelete,
)
from pyconsul.types.peering.records import Peering, RemoteInfo, StreamSecrets
from pyconsul_client.backoff import backoff_delay

_log = logging.getLogger("server.peering")
_RETRY_S = 0.25
_ELECTION_ATTEMPT_MAX = 3
"""This limits the delay to one second while the peer's servers elect a leader."""
_RETRY_MAX_S = 16.0
_STABLE_S = 10.0
"""A stream that lasted this long resets the delay between attempts."""
RECONNECT_GRACE_S = 10.0
"""Seconds that a new leader waits for a dialer before it reports a failure."""
_SECOND_STREAM = (
    "another cluster is connected with this peering's secret; if this cluster is a "
    "restored copy, isolate it from the peer"
)


def dial_addresses(server: Context, peering: Peering) -> list[str]:
    """Return the addresses that a dialer tries, in order."""
    gateways: list[str] = gateway_addresses(server.state, wan=False).value or []
    return [*gateways, *peering.dial_addresses]


def stream_secrets(server: Context, peering_id: str) -> StreamSecrets:
    """Return the stream secrets of a peering, which can be empty."""
    secrets = server.state.table(PEERING_SECRETS).find(peering_id)
    return (secrets and secrets.stream) or StreamSecrets()


class Peer:
    """Replicates with one peer while the peering is active, and then cleans up."""

    def __init__(
        self,
        server: Context,
        peering: Peering,
        feeds: Feeds,
        dial: Dial,
        lock: asyncio.Lock,
    ) -> None:
        self._server = server
        self._feeds = feeds
        self._dial = dial
        self._lock = lock
        self.peering = peering
        self.status = PeerStatus(peering.name, server.now)
        self._importer = Importer(server, self.status, lock)
        self._stream: Stream | None = None
        self._secret = ""
        self._redial = asyncio.Event()
        self._tasks = Tasks()
        self._start(has_replicated=False)

    def _start(self, *, has_replicated: bool) -> None:
        if not self.peering.is_active:
            self._tasks.start(self._clean_up(has_replicated))
            return
        self._tasks.start(self._import())
        is_dialer = self.peering.is_dialer
        self._tasks.start(self._keep_dialing() if is_dialer else self._expect_dialer())

    def update(self, peering: Peering) -> None:
        """Follow a change of the stored peering."""
        old, self.peering = self.peering, peering
        if (old.is_active, old.deleted_at) != (peering.is_active, peering.deleted_at):
            if self._stream is not None and peering.deleted_at:
                self._stream.terminate()
            self.stop("the peering has ended")
            self.status = PeerStatus(peering.name, self._server.now)
            self._importer = Importer(self._server, self.status, self._lock)
            self._start(has_replicated=True)
        elif peering.is_dialer and self._secret != self._active_secret():
            if self._stream is not None:
                self._stream.abort(Status.CANCELED, "the peering has a new secret")
            self._redial.set()

    def stop(self, reason: str) -> None:
        """End the stream and all tasks."""
        if (stream := self._stream) is not None:
            self._stream = None
            stream.abort(Status.FAILED_PRECONDITION, reason)
        self._tasks.cancel()
        self.status.stream.forget()

    def _active_secret(self) -> str:
        return stream_secrets(self._server, self.peering.id).active

    async def _import(self) -> None:
        imports = Operation(
            "peering-import",
            "",
            f"peer={self.peering.name}",
            reveals="peering node service",
        )
        recovery = Timer()
        while True:
            try:
                await self._importer.run()
            except Exception as error:
                if not isinstance(error, ConsulError):
                    _log.exception("import failed: peer=%s", self.peering.name)
                imports.failed(error)
                # The importer only returns with an error, so silence is its success.
                recovery.start(_RETRY_MAX_S + _STABLE_S, imports.succeeded)
                self._importer.clear()
                if self._stream is not None:  # The next stream sends everything again.
                    self._stream.abort(Status.UNAVAILABLE, f"import failed: {error}")

    async def _replicate(self, stream: Stream) -> None:
        """Run a stream in place of the current one; raises ``StreamError``."""
        if self._stream is not None:
            self._stream.abort(Status.ABORTED, "a newer stream replaced this one")
        self._stream = stream
        self._importer.clear()
        try:
            await stream.replicate(self._feeds, self._importer, self.status)
            command = PeeringTerminate(id=self.peering.id)
            self._stream = None
            stream.abort(Status.OK, "")
            _log.info("the peer deleted the peering: peer=%s", self.peering.name)
            await self._server.log.propose(encode_command(command))
        except Exception as error:
            if not isinstance(error, StreamError | ConsulError):
                _log.exception("stream failed: peer=%s", self.peering.name)
            status = error.status if isinstance(error, StreamError) else Status.INTERNAL
            stream.abort(status, str(error))
            if self._stream in (stream, None):
                self._stream = None
                if stream.has_received:
                    self.status.fail(str(error))
            raise StreamError(status, str(error)) from None

    # -- the acceptor

    def accept(self, stream: IncomingStream) -> None:
        """Replicate over an authenticated stream, unless its dialer is connected."""
        task = self._tasks.start(self._serve(stream))
        task.add_done_callback(lambda _: stream.abort(Status.UNAVAILABLE, ""))

    async def _serve(self, stream: IncomingStream) -> None:
        if (current := await self._live_stream(stream.secret)) is not None:
            stream.abort(Status.ALREADY_EXISTS, _SECOND_STREAM)
            if not current.has_rival:
                current.has_rival = True
                _log.warning(
                    "rejected a second stream, which might be from a restored copy of "
                    "the peer: peer=%s",
                    self.peering.name,
                )
            return
        stream.session.accept(self._server.now())
        stream.link.admit()
        try:
            await self._replicate(stream)
        except StreamError:
            return  # The status has the reason, and the dialer reconnects.

    async def _live_stream(self, secret: str) -> IncomingStream | None:
        """Return the open stream if it has this secret and its dialer responds.

        A restored copy of the dialer has the same secret. Another secret comes from a
        new peering token, which replaces the dialer on purpose.
        """
        dead = None
        # Another stream can replace the dead one during the ping.
        while isinstance(current := self._stream, IncomingStream):
            if current is dead or current.secret != secret:
                break
            if await current.is_alive():
                return current
            dead = current
        return None

    async def _expect_dialer(self) -> None:
        if self._active_secret() and self.peering.peer_ca_pems:
            await asyncio.sleep(RECONNECT_GRACE_S)
            if not (self.status.is_connected or self.status.last_error):
                self.status.fail("the peer has not connected to the current leader")

    # -- the dialer

    async def _keep_dialing(self) -> None:
        attempt = 1
        while True:
            self._redial.clear()
            self._secret = self._active_secret()
            if not self._secret:
                await self._redial.wait()
                continue
            failures: dict[str, StreamError] = {}
            for address in dial_addresses(self._server, self.peering):
                stream, started_at = Stream(), self._server.now()
                try:
                    await self._call(address, stream)
                except StreamError as error:
                    failures[address] = error
                if stream.has_received:
                    if self._server.now() - started_at > _STABLE_S:
                        attempt = 1
                    # A short stream can also end because a leader has failed.
                    if any(e.status == Status.UNAVAILABLE for e in failures.values()):
                        attempt = min(attempt, _ELECTION_ATTEMPT_MAX)
                    break
            else:
                self.status.fail("; ".join(f"{a}: {e}" for a, e in failures.items()))
            if any(e.status == Status.FAILED_PRECONDITION for e in failures.values()):
                attempt = min(attempt, _ELECTION_ATTEMPT_MAX)
            delay_s = backoff_delay(attempt, _RETRY_S, _RETRY_MAX_S)
            await wait_for_event(self._redial, delay_s)
            attempt += 1

    async def _call(self, address: str, stream: Stream) -> None:
        stream.link = await self._dial(address, self.peering, STREAM_PATH, stream)
        stream.link.admit()  # TLS has verified the server.
        opening = Open(
            peer_id=self.peering.peer_id,
            secret=self._secret,
            remote=RemoteInfo(datacenter=self._server.options.datacenter),
        )
        stream.session.dial(opening, self._server.now())
        await self._replicate(stream)

    # -- deletion

    async def _clean_up(self, has_replicated: bool) -> None:
        """Remove the imported data, and the record if it was deleted here."""
        log, state, name = self._server.log, self._server.state, self.peering.name

        async def remove() -> None:
            # This command also waits for the imports that were already proposed.
            if has_replicated or state.table(TRUST_BUNDLES).find(name.lower()):
                await log.propose(encode_command(TrustBundleDelete(name=name)))
            await self._importer.retain([])
            if state.table(PEERINGS).find(name.lower()) and self.peering.deleted_at:
                await log.propose(encode_command(PeeringDelete(name=name)))

        cleanup = Operation(
            "peering-cleanup",
            "peering cleanup failed",
            f"peer={name}",
            log=_log,
            reveals="peering service",
        )
        await cleanup.retry(remove, lambda n: backoff_delay(n, _RETRY_S, _RETRY_MAX_S))
