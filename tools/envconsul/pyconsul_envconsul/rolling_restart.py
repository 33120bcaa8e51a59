"""Rolling restarts: limit how many hosts restart their child at the same time.

A separate thread waits for a slot in a KV semaphore, while the child keeps running with
its old environment. The slot is held until the new child has started, and a while
longer so that it can become ready.
"""

from __future__ import annotations

import threading

TYPE_CHECKING = False
if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    import anyio

    from .config import Config

RETRY = 5.0
"""Seconds to wait before retrying after an error."""
JOIN = 5.0
"""Seconds that envconsul waits at exit for the semaphore slot to be released.

After this timeout, the slot is freed only when its session expires.
"""


class RestartSlot:
    """Acquires a semaphore slot that permits this host to restart its child.

    The constructor takes two callbacks. ``on_granted`` is called when the slot is
    acquired. ``on_over`` is called when the slot has been released or lost, or could
    not be acquired. Both run in a background thread, and neither is called after this
    object has been stopped.
    """

    def __init__(
        self,
        config: Config,
        on_granted: Callable[[], None],
        on_over: Callable[[], None],
    ) -> None:
        self._config = config
        self._on_granted = on_granted
        self._on_over = on_over
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._scope: anyio.CancelScope | None = None
        self._done: anyio.Event | None = None
        self._stopped = False
        self._holds = True
        self.granted = False
        """Whether the slot has been acquired."""
        self._thread = threading.Thread(target=self._run, name="turn", daemon=True)

    def start(self) -> None:
        """Start waiting for the slot."""
        self._thread.start()

    def finish(self, *, hold: bool = True) -> None:
        """Release the semaphore slot that permitted this host to restart its child.

        If ``hold`` is true, the release is delayed by the ``restart_hold`` setting, so
        that the new child can become ready. Otherwise, the slot is released
        immediately.
        """
        self._holds = hold
        with self._lock:
            if self._loop is not None and self._done is not None:
                self._loop.call_soon_threadsafe(self._done.set)

    def stop(self) -> None:
        """Release the slot or stop waiting for it; no callback runs afterwards."""
        with self._lock:
            self._stopped = True
            if self._loop is not None and self._scope is not None:
                self._loop.call_soon_threadsafe(self._scope.cancel)
        self._thread.join(JOIN)

    def _run(self) -> None:
        try:
            import anyio

            anyio.run(self._main)
        except Exception as error:
            # For example, invalid TLS files. Log the error and leave the child running.
            self._config.logger.error(f"waiting to restart: {error}")
        with self._lock:
            self._loop = None
        if not self._stopped:
            self._on_over()

    async def _main(self) -> None:
        import asyncio

        import anyio

        with anyio.CancelScope() as scope:
            with self._lock:
                if self._stopped:
                    return
                self._done = anyio.Event()
                self._loop, self._scope = asyncio.get_running_loop(), scope
            await self._acquire_and_hold(self._done)

    async def _acquire_and_hold(self, done: anyio.Event) -> None:
        import anyio

        from pyconsul_client.client import Client
        from pyconsul_client.errors import ClientError, LockLostError

        config = self._config
        async with Client(options=config.options) as client:
            while True:
                slot = client.semaphore(
                    config.restart_lock, config.restart_limit, name="envconsul"
                )
                try:
                    async with slot:
                        self.granted = True
                        self._on_granted()
                        await done.wait()
                        if self._holds:
                            await anyio.sleep(config.restart_hold)
                    return
                except LockLostError as error:
                    config.logger.warn(f"{config.restart_lock}: {error}")
                    return
                except ClientError as error:
                    config.logger.warn(
                        f"{config.restart_lock}: {error} (retry in {RETRY:g}s)"
                    )
                    await anyio.sleep(RETRY)
