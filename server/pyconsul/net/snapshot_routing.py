"""Serve snapshot saves and restores locally, or route them to the right server.

Every record of an archive is validated before a restore changes anything, because
restoring an unknown record type would stop the server.
"""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from pyconsul.acl.denials import require_acl_access
from pyconsul.acl.resolver import is_anonymous
from pyconsul.acl.rules import Level
from pyconsul.calls.watch import await_call
from pyconsul.endpoints.server import Server
from pyconsul.lib.tempfiles import dispose, scratch, temporary
from pyconsul.net.raft.driver import RaftDriver
from pyconsul.net.raft.snapshots import write_slices
from pyconsul.net.rpc.client_snapshots import STALE_RESTORE, require_server
from pyconsul.net.rpc.snapshots import CHUNK_BYTES, FileSnapshot, SnapshotClient
from pyconsul.raft.messages import Configuration
from pyconsul.state.features import all_features, features_in_snapshot
from pyconsul.state.snapshot import (
    with_restore_id,
    with_undone_period,
    without_skipped_records,
)
from pyconsul.state.snapshot_archive import (
    ArchiveError,
    SnapshotMeta,
    encode_peers,
    read_archive_file,
    write_archive_file,
)
from pyconsul.state.snapshot_inspect import check_state
from pyconsul.state.snapshot_report import SnapshotReport, report_state
from pyconsul.state.tables.declared import TOKENS
from pyconsul.types.acl import ACLTokenGetRequest
from pyconsul.types.errors import (
    AclNotFoundError,
    ConsulError,
    NoLeaderError,
    NoPathToDatacenterError,
)
from pyconsul.types.gomsgpack import MsgpackError, pack
from pyconsul.types.kv.history import UndonePeriod
from pyconsul.types.snapshots import SavedSnapshot, SnapshotReply, SnapshotRequest

_log = logging.getLogger("server.snapshot")
_LEADER_POLL_S = 0.05
_MS = 1_000_000


class ServerSnapshots:
    """Saves and restores snapshots on a server, forwarding to the leader if needed.

    ``folder`` is the directory for temporary files. ``hold_s`` is how many seconds a
    request waits for a leader. The attribute ``remote_server`` is a function that
    returns the RPC address of a server in another datacenter, or ``""`` if there is
    none, and ``remote_client`` connects to that server. ``client`` is only for this
    datacenter, because an address can belong to a server in each of several.
    """

    def __init__(
        self,
        server: Server,
        driver: RaftDriver,
        client: SnapshotClient,
        *,
        folder: Path | None = None,
        hold_s: float = 7.0,
    ) -> None:
        self.remote_server: Callable[[str], str] = lambda _: ""
        self.remote_client = client
        self._server = server
        self._driver = driver
        self._client = client
        self._directory = folder
        self._hold_s = hold_s
        self._restoring = asyncio.Lock()

    async def save(self, request: SnapshotRequest) -> SavedSnapshot:
        """Create a snapshot archive, or fetch it from the leader or a remote server."""
        stale = request.allow_stale and self._driver.has_leader_contact
        if address := self._datacenter(request):
            return await self.remote_client.save(address, request)
        if not stale and (address := await self._leader()):
            return await self._client.save(address, request)
        self._check(request)
        if not stale:
            await self._driver.verify_leader()
        meta, snapshot = self._driver.applied_state()
        # KV history knows the values up to this time after a restore.
        taken_ms = self._server.clock.now_ns() // _MS - self._driver.staleness_ms()
        archive = temporary(self._directory)
        try:
            with scratch(self._directory) as state:
                await write_slices(state.write, snapshot)
                head = _archive_meta(
                    meta.index,
                    meta.term,
                    meta.configuration,
                    meta.configuration_index,
                    taken_ms,
                )
                await asyncio.to_thread(write_archive_file, head, state, archive)
            return FileSnapshot(self._reply(meta.index), archive)
        except OSError as error:
            dispose(archive)
            raise ConsulError(f"failed to create snapshot file: {error}") from error
        except BaseException:
            dispose(archive)
            raise

    async def save_from(self, address: str, request: SnapshotRequest) -> SavedSnapshot:
        """Request a snapshot from one Raft peer, which can be this server."""
        require_server(address, [s.address for s in self._driver.configuration.servers])
        return await self._client.save(address, request)

    async def admit_upload(self, request: SnapshotRequest) -> None:
        """Check the token before an archive is stored; raises ``ConsulError``.

        Another datacenter authorizes its own restores, so the token only has to exist
        there.
        """
        resolver, token = self._server.resolver, request.token
        try:
            if (lookup := resolver.prepare(token)) is not None:
                await lookup
            require_acl_access(resolver, token, Level.WRITE)
        except ConsulError:
            if is_anonymous(token) or not self._datacenter(request):
                raise
            args = ACLTokenGetRequest(
                datacenter=request.datacenter,
                token=token,
                token_id=token,
                token_id_type="secret",
            )
            reply = await await_call(self._server, "ACL.TokenRead", args)
            if reply.value.token is None:
                raise AclNotFoundError from None

    async def restore(
        self, request: SnapshotRequest, archive: BinaryIO
    ) -> SnapshotReply:
        """Validate and restore a snapshot archive.

        The request is forwarded if it is for another datacenter or this server is not
        the leader.
        """
        if request.allow_stale:
            raise ConsulError(STALE_RESTORE)
        if address := self._datacenter(request):
            return await self.remote_client.restore(address, request, archive)
        if address := await self._leader():
            return await self._client.restore(address, request, archive)
        self._check(request)
        async with self._restoring:
            return await self._restore(archive)

    async def _restore(self, archive: BinaryIO) -> SnapshotReply:
        with scratch(self._directory) as state:
            try:
                meta = await asyncio.to_thread(read_archive_file, archive, state)
                report = await asyncio.to_thread(report_state, _pieces(state))
                self._admit(report)
                await asyncio.to_thread(check_state, _pieces(state))
                await self._admit_features(state)
            except ArchiveError as error:
                raise ConsulError(str(error)) from None
            except MsgpackError as error:
                raise ConsulError(f"failed to restore snapshot: {error}") from None
            except OSError as error:
                raise ConsulError(f"failed to read snapshot file: {error}") from error
            _log.info("restoring a snapshot: index=%d size=%d", meta.index, meta.size)
            secrets = self._token_secrets()
            async with self._server.restoring():
                offset = self._server.clock.now_ns() - time.monotonic_ns()
                chunks = self._with_restore_records(state, meta, offset)
                if report.has_skipped_records:
                    chunks = without_skipped_records(chunks)
                await self._driver.user_restore(chunks, meta.index)
            _log.info("restored a snapshot: index=%d", meta.index)
            if lost := len(secrets - self._token_secrets()):
                _log.warning(
                    "the restore deleted ACL tokens that are not in the snapshot; give "
                    "the agents that use them other tokens with "
                    '"pyconsul acl set-agent-token": count=%d',
                    lost,
                )
        return self._reply(self._driver.last_log_index)

    def _with_restore_records(
        self, state: BinaryIO, meta: SnapshotMeta, clock_offset: int
    ) -> Iterator[bytes]:
        """Yield the state with its restore ID and undone period, to change atomically.

        Raft starts this generator in a thread once it accepts no more writes, so the
        period includes the last of them.
        """
        index = max(self._driver.last_log_index, meta.index) + 1
        now = time.monotonic_ns() + clock_offset
        chunks = with_restore_id(_pieces(state), str(uuid.uuid4()), index)
        period = UndonePeriod(meta.index, meta.taken_at, now, index)
        yield from with_undone_period(chunks, period)

    def _admit(self, report: SnapshotReport) -> None:
        """Raise ``ConsulError`` if this cluster cannot restore a snapshot.

        ``report`` lists the snapshot's unsupported data. The restore is also rejected
        if a server is too old to read the snapshot's records.
        """
        reasons = list(report.rejections)
        older = self._server.older_servers.find(report.readable_since)
        if older is not None:
            major, minor = report.readable_since
            reasons.append(
                f'server "{older.name}" cannot read the records of Consul {major}.'
                f"{minor} and later in the snapshot; upgrade or remove that server "
                "first"
            )
        if reasons:
            raise ConsulError(f"failed to restore snapshot: {'; '.join(reasons)}")
        for what, count in report.denying.items():
            _log.warning("snapshot data denies traffic: data=%r count=%d", what, count)
        for what, count in report.without_effect.items():
            _log.warning("snapshot data has no effect: data=%r count=%d", what, count)

    async def _admit_features(self, state: BinaryIO) -> None:
        """Raise ``ConsulError`` if a server lacks a feature whose data is restored."""
        older = self._server.older_servers
        if not any(map(older.without, all_features())):
            return
        for feature in await asyncio.to_thread(features_in_snapshot, _pieces(state)):
            if (server := older.without(feature)) is not None:
                raise ConsulError(
                    f'failed to restore snapshot: server "{server.name}" would lose '
                    f"{feature.loss}; upgrade or remove that server first"
                )

    def _token_secrets(self) -> set[str]:
        rows = self._server.state.table(TOKENS).rows.values()
        return {row.record.secret_id for row in rows}

    def _check(self, request: SnapshotRequest) -> None:
        require_acl_access(self._server.resolver, request.token, Level.WRITE)
        if (advice := self._server.advice) is not None:
            advice.recorder.record(request.token, (("acl:write", ""),))

    def _datacenter(self, request: SnapshotRequest) -> str:
        """Return the RPC address of a server in the request's datacenter.

        Return ``""`` if the request is for the local datacenter.
        """
        wanted = request.datacenter
        if not wanted or wanted == self._server.options.datacenter:
            return ""
        address = self.remote_server(wanted)
        if not address:
            raise NoPathToDatacenterError
        return address

    async def _leader(self) -> str:
        """Wait for a leader and return its address, or ``""`` if it is this server.

        Raise ``NoLeaderError`` if no leader is known within ``hold_s`` seconds.
        """
        deadline = time.monotonic() + self._hold_s
        while True:
            if self._driver.is_leader:
                return ""
            address = self._driver.leader_address
            if address and address != self._server.address:
                return address
            if time.monotonic() >= deadline:
                raise NoLeaderError
            await asyncio.sleep(_LEADER_POLL_S)

    def _reply(self, index: int) -> SnapshotReply:
        return SnapshotReply(
            index=index,
            known_leader=bool(self._driver.leader_address)
            and not self._driver.is_lagging,
            last_contact=self._driver.staleness_ms() * _MS,
        )


def _archive_meta(
    index: int,
    term: int,
    configuration: Configuration,
    configuration_index: int,
    taken_ms: int,
) -> SnapshotMeta:
    servers = [
        {"Suffrage": int(server.suffrage), "ID": server.id, "Address": server.address}
        for server in configuration.servers
    ]
    peers = pack([server.address for server in configuration.servers])
    return SnapshotMeta(
        id=f"{term}-{index}-{taken_ms}",
        index=index,
        term=term,
        peers=encode_peers(peers),
        configuration={"Servers": servers},
        configuration_index=configuration_index,
    )


def _pieces(file: BinaryIO) -> Iterator[bytes]:
    """Yield a file's content in chunks, starting from its beginning."""
    file.seek(0)
    while piece := file.read(CHUNK_BYTES):
        yield piece
