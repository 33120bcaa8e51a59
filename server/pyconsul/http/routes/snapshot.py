"""Handlers for ``/v1/snapshot``: saving and restoring the whole state.

Archives are streamed. An upload is spooled to an anonymous temporary file.
"""

from __future__ import annotations

import asyncio
import io
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import BinaryIO

from pyconsul.acl.permissions import (
    ACL_WRITE,
)
from pyconsul.acl.rules import Level
from pyconsul.http.reads import meta_headers, read_options
from pyconsul.http.routes.acl_common import with_acl_access
from pyconsul.http.routing import (
    HandlerResult,
    Request,
    Response,
    Routes,
    StreamSink,
    token_of,
)
from pyconsul.http.streaming import streamed
from pyconsul.lib.futures import shield
from pyconsul.lib.tempfiles import dispose
from pyconsul.types.messages import Reply
from pyconsul.types.snapshots import (
    RESTORE,
    SAVE,
    SavedSnapshot,
    SnapshotRequest,
    SnapshotService,
)

ARCHIVE_LIMIT = 64 << 30
"""Maximum size of an uploaded snapshot in bytes."""

_GZIP = b"Content-Type: application/x-gzip\r\n"
_MS = 1_000_000
_log = logging.getLogger(__name__)


def add_routes(routes: Routes, port: SnapshotService) -> None:
    """Add the ``/v1/snapshot`` route, which saves and restores through ``port``."""
    handlers = _Handlers(port)
    routes.add(
        "snapshot",
        body_limit=ARCHIVE_LIMIT,
        spooled=True,
        GET=handlers.save,
        PUT=handlers.restore,
        acl=ACL_WRITE,
    )
    """
    GET /v1/snapshot
    Streams a [snapshot](how-to/operate/backup-and-restore.md) of the servers' state as
    a gzip archive.
    ?stale: Allows any server to respond, even without a leader.
    Shared: dc
    Example: /v1/snapshot
    Output: backup.snap

    PUT /v1/snapshot
    Replaces the servers' entire state with the snapshot in the body.
    Shared: dc
    Example: /v1/snapshot @backup.snap
    """
    routes.add("snapshot/server", GET=handlers.save_from_server, acl=ACL_WRITE)
    """
    GET /v1/snapshot/server
    Streams a stale snapshot of one server of the local datacenter, for
    `pyconsul migrate status`. Consul lacks this endpoint.
    ?address: The server's RPC address.
    Example: /v1/snapshot/server?address=$SERVER_ADDRESS
    Output: server.snap
    """


def _request(request: Request, op: int) -> SnapshotRequest:
    options = read_options(request)
    return SnapshotRequest(
        # Consul servers require an explicit datacenter name in this RPC.
        datacenter=options.get("datacenter") or request.app.options.datacenter,
        token=token_of(request),
        allow_stale=options.get("allow_stale", False),
        op=op,
    )


class _Handlers:
    def __init__(self, port: SnapshotService) -> None:
        self._port = port
        self._tasks: set[asyncio.Task[None]] = set()

    def save(self, request: Request) -> HandlerResult:
        """Stream a snapshot archive of the cluster state to the client."""
        return asyncio.get_running_loop().create_task(
            self._save(partial(self._port.save, _request(request, SAVE)))
        )

    def save_from_server(self, request: Request) -> HandlerResult:
        """Stream a snapshot archive of the state that one server has applied."""
        wanted = SnapshotRequest(
            datacenter=request.app.options.datacenter,
            token=token_of(request),
            allow_stale=True,
        )
        save = partial(self._port.save_from, request.query.get("address"), wanted)
        return with_acl_access(
            request,
            Level.WRITE,
            lambda: asyncio.get_running_loop().create_task(self._save(save)),
        )

    async def _save(self, save: Callable[[], Awaitable[SavedSnapshot]]) -> Response:
        saved = await save()
        meta = saved.reply
        reply = Reply(
            None,
            index=meta.index,
            known_leader=meta.known_leader,
            last_contact_ms=meta.last_contact // _MS,
        )

        stream = streamed(partial(_copy, saved))
        return Response(200, b"", _GZIP, meta_headers(reply), stream=stream)

    def restore(self, request: Request) -> HandlerResult:
        """Restore the state from the snapshot archive in the request body."""
        wanted = _request(request, RESTORE)
        upload, request.upload = request.upload, None
        restoring = self._restore(wanted, io.BytesIO() if upload is None else upload)
        return asyncio.get_running_loop().create_task(restoring)

    async def _restore(self, wanted: SnapshotRequest, upload: BinaryIO) -> Response:
        # Finish the restore even if the client disconnects.
        task = asyncio.get_running_loop().create_task(self._apply(wanted, upload))
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        await shield(task)
        return Response(200)

    async def _apply(self, wanted: SnapshotRequest, upload: BinaryIO) -> None:
        try:
            upload.seek(0)
            await self._port.restore(wanted, upload)
        finally:
            dispose(upload)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.warning("http: a restore failed: %s", error)


async def _copy(saved: SavedSnapshot, sink: StreamSink) -> None:
    try:
        while piece := await saved.read():
            sink.write(piece)
            await sink.drain()
    finally:
        saved.close()
