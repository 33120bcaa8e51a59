"""``SyncClient``, the entry point for synchronous programs."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Self

from ..errors import ApiError, LockLostError
from ..locks import Candidate, LockRules
from ..queries import Query
from ..view import Rules
from .generated import GeneratedClient
from .handles import HeldLock, SyncLock, SyncView


class SyncClient(GeneratedClient):
    """A synchronous client with the same arguments and calls as ``Client``.

    All threads can share one client, and it keeps working in a forked child. Its first
    call starts a daemon thread. It has no ``service``, ``transport`` or ``connect``.
    Every call also accepts ``timeout``, which overrides the client's.
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop all views and close all connections. A later call reconnects.

        Running calls, locks and registrations continue until they end.
        """
        self._portal.close()

    def view[T](
        self,
        query: Query[T],
        on_change: Callable[[T], object] | None = None,
        *,
        rules: Rules | None = None,
    ) -> SyncView[T]:
        """Start a view of a query from ``queries``, without waiting for its result.

        ``on_change`` gets the first result and the newest result after each change. It
        runs in a worker thread, one call at a time, and its exceptions are logged.
        """
        return SyncView(self._portal, query, on_change, rules)

    def lead[T](
        self,
        key: str,
        work: Callable[[HeldLock], T],
        value: bytes | str = b"",
        *,
        name: str = "",
        rules: LockRules | None = None,
    ) -> T:
        """Wait to become the leader for ``key``, and return the result of ``work``.

        ``work`` runs in the calling thread, and must call the lock's ``check``
        regularly. If leadership is lost, it is called again once that is regained.
        """
        candidate = Candidate()
        election = SyncLock(
            self._portal,
            lambda c: candidate.track(c.lock(key, value, name=name, rules=rules)),
        )
        while True:
            try:
                with election as lock:
                    return work(lock)
            except LockLostError:
                continue
            except ApiError as error:
                if not candidate.survives(error):
                    raise
                time.sleep(candidate.RETRY_S)
