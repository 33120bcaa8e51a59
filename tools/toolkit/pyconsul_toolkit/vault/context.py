"""The settings and connection that all parts of the Vault client share."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Literal

from pyconsul_client.backoff import Backoff

from ..common import RETRY_MIN_S
from ..vault_settings import VaultSettings
from .connection import Connection

Log = Callable[[Literal["debug", "info", "warn"], str], None]


@dataclass(slots=True)
class Context:
    """The Vault client's shared settings, connection, logger and random generator.

    A configuration reload replaces the settings and the connection.
    """

    settings: VaultSettings
    connection: Connection
    log: Log
    random: Random = field(default_factory=Random)
    throttled_at: float = -math.inf
    """When a rate limit was last logged."""
    is_lookup_denied: bool = False
    """Whether the denial of a lease's lookup has been logged."""

    def backoff(self) -> Backoff:
        """Return a new ``Backoff`` that computes the delays between retries to Vault.

        It uses the ``vault { retry }`` delays but allows unlimited retries, because
        each tool decides for itself when to give up.
        """
        retry = self.settings.retry
        return Backoff(
            max(retry.backoff, RETRY_MIN_S),
            max(retry.max_backoff, RETRY_MIN_S),
            self.random.random,
        )


async def wait_until(deadline: float, wake: asyncio.Event) -> None:
    """Wait until the monotonic time ``deadline`` or until ``wake`` is set."""
    # uvloop's timers have a resolution of 1 ms and can fire that much too early.
    delay = None if deadline == math.inf else deadline - time.monotonic() + 0.002
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(delay):
            await wake.wait()
