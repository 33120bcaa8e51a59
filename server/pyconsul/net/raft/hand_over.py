"""The leadership transfer before a planned stop, which avoids an election timeout."""

from __future__ import annotations

import asyncio
import logging

from pyconsul.net.raft.driver import RaftDriver
from pyconsul.types.errors import ConsulError

_log = logging.getLogger(__name__)
_POLL_S = 0.01


async def hand_over(driver: RaftDriver, timeout_s: float) -> bool:
    """Transfer leadership, and return whether another server has become the leader."""
    if not _successors(driver):
        return False
    try:
        async with asyncio.timeout(timeout_s):
            await _transfer(driver)
    except (ConsulError, TimeoutError) as error:
        reason = str(error) or "no voter took over in time"
        _log.warning('failed to transfer leadership: error="%s"', reason)
        return False
    _log.info("transferred the leadership: to=%s", driver.leader_address)
    return True


async def _transfer(driver: RaftDriver) -> None:
    core = driver.core
    assert core is not None
    # In an idle cluster, only a new entry shows which voters can still write.
    barrier = driver.barrier()
    try:
        while core.leader_id in ("", core.id):
            if (lead := core.leadership) is not None:
                if not (successors := lead.successors()):
                    raise ConsulError("no other voter is reachable")
                if barrier.done() and lead.transfer_target not in successors:
                    driver.transfer_leadership(successors[0])
            await asyncio.sleep(_POLL_S)
    finally:
        if not barrier.cancel():
            barrier.exception()  # It fails if a transfer was already in progress.


def _successors(driver: RaftDriver) -> list[str]:
    lead = driver.core and driver.core.leadership
    return lead.successors() if lead else []
