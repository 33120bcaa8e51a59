"""The leadership transfer before a planned stop, which avoids an election timeout."""

from __future__ import annotations

import asyncio
import logging

from pyconsul.net.raft.driver import RaftDriver
from pyconsul.raft.node import Role
from pyconsul.types.errors import ConsulError

_log = logging.getLogger(__name__)
_POLL_S = 0.01
_ELECTION_S = 0.5
"""Seconds to wait for the result of an election that this server has started."""


async def hand_over(driver: RaftDriver, timeout_s: float) -> bool:
    """Give up the leadership, and reject it from now on.

    Return whether this server was the leader and another server has taken over.
    """
    if driver.core is None:
        return False
    driver.core.depart()
    try:
        async with asyncio.timeout(timeout_s):
            await _finish_election(driver)
            if not _successors(driver):
                return False
            await _transfer(driver)
    except (ConsulError, TimeoutError) as error:
        reason = str(error) or "no voter took over in time"
        _log.warning('failed to transfer leadership: error="%s"', reason)
        return False
    _log.info("transferred the leadership: to=%s", driver.leader_address)
    return True


async def _finish_election(driver: RaftDriver) -> None:
    """Wait for a transfer to this server to finish, so that it can be passed on."""
    core = driver.core
    assert core is not None
    for _ in range(int(_ELECTION_S / _POLL_S)):
        is_elected = core.leadership is not None and not core.leadership.is_only_voter
        if core.role is not Role.CANDIDATE and (not is_elected or core.caught_up()):
            return
        await asyncio.sleep(_POLL_S)


async def _transfer(driver: RaftDriver) -> None:
    core = driver.core
    assert core is not None
    # In an idle cluster, only a new entry shows which voters can still write.
    barrier = driver.barrier()
    try:
        while core.leader_id in ("", core.id):
            if (lead := core.leadership) is not None:
                if not (successors := lead.successors()):
                    raise ConsulError("no other voter is available")
                if barrier.done() and lead.transfer_target not in successors:
                    driver.transfer_leadership(successors[0])
            await asyncio.sleep(_POLL_S)
    finally:
        if not barrier.cancel():
            barrier.exception()  # It fails if a transfer was already in progress.


def _successors(driver: RaftDriver) -> list[str]:
    lead = driver.core and driver.core.leadership
    return lead.successors() if lead else []
