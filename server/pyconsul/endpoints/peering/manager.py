"""The leader routine that keeps one ``Peer`` for each stored peering."""

from __future__ import annotations

import asyncio
import hmac

from msgspec.structs import replace

from pyconsul.endpoints.context import Context
from pyconsul.endpoints.peering.context import Dial, IncomingLink, Link, Receiver
from pyconsul.endpoints.peering.feeds import Feeds
from pyconsul.endpoints.peering.peer import Peer, stream_secrets
from pyconsul.endpoints.peering.stream import IncomingStream
from pyconsul.lib.grpc import Status
from pyconsul.lib.tasks import Tasks
from pyconsul.peering.messages import Open, StreamError
from pyconsul.peering.tokens import check_remote
from pyconsul.state.tables.peerings import BY_ID, PEERINGS, encode_command
from pyconsul.types.errors import ConsulError
from pyconsul.types.peering.commands import PeeringWrite, SecretsWrite
from pyconsul.types.peering.records import Peering, RemoteInfo, Secret, StreamStatus

_NOT_LEADER = "cannot establish a peering stream on a follower node"


def is_secret(given: str, stored: str) -> bool:
    """Compare secrets in constant time; an empty secret matches nothing."""
    return bool(stored) and hmac.compare_digest(ascii(given), ascii(stored))


async def _no_network(
    address: str, peering: Peering, path: str, receiver: Receiver, /
) -> Link:
    raise StreamError(Status.UNAVAILABLE, "this server cannot dial peers")


class PeeringManager:
    """Runs the peering streams while this server is the leader."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self.dial: Dial = _no_network
        """Starts calls to peers. The agent assigns it before Raft starts."""
        self.lock = asyncio.Lock()
        """Held from reading a peering or a trust bundle until its change commits."""
        self.requests = Tasks()
        """The writes in progress, which end by themselves if leadership is lost."""
        self.feeds = Feeds(server)
        self._peers: dict[str, Peer] = {}
        self._tasks = Tasks()
        self._changed = asyncio.Event()
        self._is_running = False

    def start(self) -> None:
        """Start to follow the stored peerings."""
        self.stop()
        if self._server.options.peering_enabled:
            self._is_running = True
            self._tasks.start(self._run())

    def stop(self) -> None:
        """End all streams."""
        self._is_running = False
        self._tasks.cancel()
        while self._peers:
            self._peers.popitem()[1].stop("the server is no longer the leader")
        self.feeds.close()

    def fire(self) -> None:
        """Handle a write to the peerings."""
        self._changed.set()

    def describe(self, peering: Peering) -> Peering:
        """Return a stored peering with the state of its stream."""
        if (peer := self._peers.get(peering.id)) is None:
            return replace(peering, stream_status=StreamStatus())
        return peer.status.describe(peering)

    async def _run(self) -> None:
        cells = self._server.state.table(PEERINGS).list().cells
        try:
            while True:
                self._changed.clear()
                for cell in cells:
                    cell.subscribe(self)
                self._reconcile()
                await self._changed.wait()
        finally:
            if not self._is_running:  # A restarted task has the same subscription.
                for cell in cells:
                    cell.unsubscribe(self)

    def _reconcile(self) -> None:
        stored = {p.id: p for p in self._server.state.table(PEERINGS).all()}
        for peering_id in self._peers.keys() - stored.keys():
            self._peers.pop(peering_id).stop("the peering was deleted")
        for peering in stored.values():
            if (peer := self._peers.get(peering.id)) is None:
                self._peers[peering.id] = Peer(
                    self._server, peering, self.feeds, self.dial, self.lock
                )
            elif peer.peering is not peering:
                peer.update(peering)

    # -- incoming streams

    def accept(self, link: IncomingLink) -> IncomingStream:
        """Serve an incoming call of ``StreamResources``."""
        stream = IncomingStream(link)
        self.requests.start(self._admit(stream))
        return stream

    async def _admit(self, stream: IncomingStream) -> None:
        try:
            self._check_leader()
            opening = await stream.read_open()
            peering = await self._authenticate(opening)
            self._check_leader()
            self._reconcile()
            peer = self._peers.get(peering.id)
            if peer is None or not peer.peering.is_active:
                stream.terminate(Status.ABORTED)
                return
            stream.secret = opening.secret
            peer.accept(stream)
        except StreamError as error:
            stream.abort(error.status, str(error))
        except ConsulError as error:
            stream.abort(Status.UNAVAILABLE, str(error))

    def _check_leader(self) -> None:
        if not self._is_running:
            raise StreamError(Status.FAILED_PRECONDITION, _NOT_LEADER)

    def _find(self, peering_id: str) -> Peering:
        for peering in self._server.state.table(PEERINGS).where(BY_ID, peering_id):
            if not peering.is_dialer:
                return peering
        text = f"initial subscription for unknown PeerID: {peering_id[:64]}"
        raise StreamError(Status.INVALID_ARGUMENT, text)

    async def _authenticate(self, opening: Open) -> Peering:
        """Check the stream secret, and make it the active one if it is pending."""
        peering = self._find(opening.peer_id)
        if peering.deleted_at:  # Its secrets are gone, and the dialer must learn why.
            return peering
        secrets = stream_secrets(self._server, peering.id)
        if is_secret(opening.secret, secrets.active):
            return peering
        if not is_secret(opening.secret, secrets.pending):
            raise StreamError(Status.PERMISSION_DENIED, "invalid peering stream secret")
        remote = opening.remote or RemoteInfo()
        check_remote(remote)
        promote = SecretsWrite(
            peering_id=peering.id, promote=Secret(secret=opening.secret)
        )
        async with self.lock:
            peering = replace(self._find(peering.id), remote=remote)
            command = PeeringWrite(peering=peering, secrets=promote)
            await self._server.log.propose(encode_command(command))
        return peering
