"""Leader election among replicator instances, using a lock at the destination.

Each transaction of the leader verifies with ``check-session`` that the leader still
holds the lock. An instance that lost the lock, for example while it was paused, can
therefore no longer write.
"""

from __future__ import annotations

import copy
import hashlib
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from pyconsul_support.runtime.logger import ToolLogger

from .base_job import BaseJob
from .batches import Fence
from .model import LEADER_DIR, PrefixMapping

if TYPE_CHECKING:
    from pyconsul_client.locks import Lock
    from pyconsul_client.options import Options

DEFAULT_TTL_S = 10.0


class Election(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the leader election."""

    key: str
    """The lock key; instances that share it do the same work."""
    ttl: float = DEFAULT_TTL_S
    """The session TTL, 10 to 86400 seconds; another instance takes over within two
    TTLs.
    """
    retries: int | None = None
    """Consecutive errors tolerated while waiting for the lock; ``None`` for no
    limit.
    """


def default_key(pairs: Sequence[PrefixMapping]) -> str:
    """Return the default KV key of the lock that replicators use to elect a leader.

    The key is derived from the prefix mappings ``pairs``, so replicators with the same
    mappings compete for the same lock.
    """
    text = "\n".join(sorted(f"{pair.datacenter} {pair.status_name}" for pair in pairs))
    name = hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()
    return f"{LEADER_DIR}/{name}"


def stand_down(jobs: Sequence[BaseJob]) -> None:
    """Mark jobs as neither leading nor standing by, until the election is joined."""
    for job in jobs:
        counters = job.counters
        counters.leading = False
        counters.failure = "has not joined the leader election"
        counters.tolerated_until = counters.last_success = 0.0
        # The next leader reports these.
        counters.problem = ""
        counters.refused_deletes = counters.open_conflicts = 0
        counters.unwritable_keys = counters.seen_index = 0


async def lead(
    election: Election,
    options: Options,
    datacenter: str,
    jobs: Sequence[BaseJob],
    journal: ToolLogger,
    work: Callable[[], Awaitable[int]],
) -> int:
    """Take part in the leader election, and call ``work`` while this replicator leads.

    ``work`` runs the replication ``jobs`` and returns an exit status, which this
    function returns. It is called again each time that leadership is regained. Raises
    ClientError if the election key exists but is not a lock key.
    """
    # Imported lazily, so that runs without an election do not load the lock library.
    from pyconsul_client.client import Client
    from pyconsul_client.locks import Lock as MakeLock
    from pyconsul_client.locks import LockRules
    from pyconsul_client.locks import lead as while_leading

    from .candidacy import Candidacy, CandidateMutex, CandidateTransport

    where = copy.copy(options)
    where.datacenter = datacenter
    identity = f"{socket.gethostname()} {os.getpid()}"
    # Fencing stops the previous leader's writes, so no lock delay is needed.
    rules = LockRules(ttl=election.ttl, lock_delay=0.0, retries=election.retries)

    candidacy = Candidacy(election.key, jobs, journal)
    transport = CandidateTransport(where, candidacy)

    async with Client(options=where, transport=transport) as client:

        def make_lock() -> Lock:
            mutex = CandidateMutex(client.kv, identity.encode(), candidacy)
            return MakeLock(client.session, mutex, name="replicate", rules=rules)

        async def leading(lock: Lock) -> int:
            journal.info(f"acquired leadership at {election.key}")
            for job in jobs:
                job.destination.fence = Fence(election.key, lock.session)
                job.counters.leading = True
                job.counters.source_changed(0)  # The lag is unknown until a pass ends.
            try:
                return await work()
            finally:
                stand_down(jobs)
                if not lock.held:
                    journal.warn(f"lost leadership at {election.key}")

        journal.info(f"waiting for leadership at {election.key}")
        return await while_leading(make_lock, leading)
