"""Worker threads for the cryptography of TLS handshakes.

A handshake takes milliseconds of CPU time, and OpenSSL releases the GIL meanwhile, so
threads let an agent use several cores when many clients connect at the same time.

An agent has one thread for other servers, one pool for client agents, and one for HTTPS
and gRPC. A pool has one thread less than the usable cores, from one to eight.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

from pyconsul_support.platform.host import usable_cores

Offload = Callable[[Callable[[], bool]], "asyncio.Future[bool]"]
"""Runs one step of a handshake in another thread."""

_THREADS_MAX = 8
"""More threads would finish handshakes faster than one event loop can serve them."""
_CPU_QUOTA = Path("/sys/fs/cgroup/cpu.max")


def handshake_threads() -> int:
    """Return the size of a pool, which leaves one core for the event loop."""
    cores = usable_cores()
    # Threads that use up a container's CPU quota would also pause Raft and gossip.
    with contextlib.suppress(OSError, ValueError):  # No quota is written as "max".
        quota, period = map(int, _CPU_QUOTA.read_text().split())
        cores = min(cores, quota // period)
    return max(1, min(cores - 1, _THREADS_MAX))


def advance_handshake(tls: ssl.SSLObject) -> bool:
    """Process the received bytes, and return whether the handshake is complete."""
    try:
        tls.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True


def offload(step: Callable[[], bool]) -> asyncio.Future[bool]:
    """Run a step in the pool that HTTPS, gRPC and the built-in proxy share.

    The RPC port has its own pools, so that API clients cannot delay Raft or agents.
    """
    return asyncio.get_running_loop().run_in_executor(_shared_pool(), step)


@cache
def _shared_pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(handshake_threads(), "tls-handshakes")
