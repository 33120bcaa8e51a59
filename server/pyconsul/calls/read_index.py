"""Let a follower serve reads itself when its state is identical to the leader's.

This applies to reads in the default consistency mode. The follower sends one small
``Status.RaftStats`` call for all reads that are waiting. The reply says whether the
leader holds its lease and which log index the leader has applied. If the leader has the
lease and the follower has applied exactly the same index, the follower answers the
reads from its own state. This is Raft's read index (Ongaro 2014, 6.4), with the leader
lease in place of a quorum check.

If the indexes differ, the leader has no lease, or the call fails, each read is
forwarded to the leader, with the usual waiting and retries.

A follower can be ahead of a leader that has a slow disk. Such a follower must forward
reads too, because the leader could return an older value to the next reader.
"""

from __future__ import annotations

import asyncio
from asyncio import Future, TimerHandle
from collections.abc import Callable
from functools import partial
from typing import Any

from pyconsul.lib.futures import link_futures
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul.types.operator import RaftStats

STATS_METHOD = "Status.RaftStats"
LEADER_LAST_CONTACT = "0"
"""The ``RaftStats.last_contact`` value that only an up-to-date leader reports.

Such a leader holds its lease and has applied its whole log.
"""

INDEX_TIMEOUT_S = 1.0
"""Seconds to wait for the leader to report its applied index."""

ReadHandler = Callable[[str, Any], "Reply | Future[Reply]"]

_Read = tuple[str, Any, "Future[Reply]"]


class ReadIndexBatcher:
    """Checks the leader's applied index once for a batch of reads on a follower.

    The constructor takes four functions:

    - ``ask`` sends one RPC call to the leader, or returns ``None`` if no leader is
      known.
    - ``here`` serves a read from this server's state store.
    - ``otherwise`` forwards a read to the leader.
    - ``applied`` returns the index of the last log entry that this server applied.
    """

    def __init__(
        self,
        ask: Callable[[str, Any], Future[Reply] | None],
        here: ReadHandler,
        otherwise: ReadHandler,
        applied: Callable[[], int],
    ) -> None:
        self._call_leader = ask
        self._serve_locally = here
        self._forward = otherwise
        self._applied = applied
        self._queued: list[_Read] = []
        self._in_flight: Future[Reply] | None = None
        self._timer: TimerHandle | None = None

    def call(self, method: str, args: Any) -> Future[Reply]:
        """Queue a non-blocking read and return the future of its reply."""
        future: Future[Reply] = asyncio.get_running_loop().create_future()
        # The leader may have served the in-flight check before this read began.
        self._queued.append((method, args, future))
        if self._in_flight is None:
            self._check_index()
        return future

    def cancel_check(self) -> None:
        """Cancel the pending RPC that asks the leader for its applied Raft index.

        This method is called when the leader changes.
        """
        if self._in_flight is not None:
            self._in_flight.cancel()

    def _check_index(self) -> None:
        reads, self._queued = self._queued, []
        check = self._call_leader(STATS_METHOD, EmptyRequest())
        if check is None:
            self._serve(reads, self._forward)
            return
        self._in_flight = check
        # One lost check must not stall all reads.
        self._timer = check.get_loop().call_later(INDEX_TIMEOUT_S, check.cancel)
        check.add_done_callback(partial(self._on_index, reads))

    def _on_index(self, reads: list[_Read], done: Future[Reply]) -> None:
        self._in_flight = None
        if self._timer is not None:
            self._timer.cancel()
        if self._queued:
            self._check_index()
        equal = False
        if not done.cancelled() and done.exception() is None:
            stats: RaftStats = done.result().value
            equal = (
                stats.last_contact == LEADER_LAST_CONTACT
                and stats.last_index == self._applied()
            )
        self._serve(reads, self._serve_locally if equal else self._forward)

    @staticmethod
    def _serve(reads: list[_Read], serve: ReadHandler) -> None:
        for method, args, future in reads:
            if future.done():
                continue  # The caller cancelled.
            try:
                reply = serve(method, args)
            except Exception as error:
                future.set_exception(error)
                continue
            if isinstance(reply, Reply):
                future.set_result(reply)
            else:
                link_futures(reply, future)
