"""Check that source and destination are different clusters and do not form a loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

from pyconsul_client.errors import ApiError

from .errors import SetupError
from .model import PrefixMapping, key_path, overlap
from .store import Store, status_of

LOCAL = "local datacenter cannot be the source datacenter"


async def check_sides(
    pair: PrefixMapping, source: Store, destination: Store, *, addressed: bool
) -> tuple[str, str]:
    """Return the datacenter names of the source and the destination.

    Raises SetupError if they are the same cluster. Pass ``addressed=True`` if the
    source and the destination are reached through different agents.
    """
    into = destination.agent.datacenter or await destination.datacenter()
    given = pair.datacenter
    own = await source.datacenter() if addressed else into
    if destination.lacks_agent_read and not overlap(pair.source, pair.destination):
        # Such a token can copy within one cluster: it is harmless, and set-ups use it.
        return given or own, into
    if not addressed:
        if given == into or not given:
            raise SetupError(LOCAL)
        return given, into
    if given == into and given != own:
        raise SetupError(LOCAL)
    sides = (given or own, into)
    if sides[0] == into:
        here, there = await asyncio.gather(source.leader(), destination.leader())
        if here == there:
            raise SetupError(f"{LOCAL}: source and destination are one cluster")
    return sides


async def check_loop(
    pair: PrefixMapping,
    store: Store,
    datacenters: tuple[str, str],
    status_dir: str,
    *,
    warn: Callable[[str], None],
    own: Collection[str] = (),
    marked: bool = False,
) -> None:
    """Raise SetupError if the source is itself replicated from the destination.

    Every replicator writes a status key under ``status_dir`` at its destination. This
    check looks in the source's KV store (``store``) for the status key of a replicator
    that copies in the opposite direction. The keys in ``own`` are ignored.

    Pass ``marked=True`` if this replicator uses the ``origin`` setting. Opposite
    directions are allowed if both replicators use it, because keys with an origin tag
    are not copied back.
    """
    source, into = datacenters
    try:
        entries = await store.entries(status_dir.strip("/") + "/")
    except ApiError as error:
        if error.status == 403:
            warn(f"{store.agent.name}: loop detection is off: {error}")
            return
        raise
    for entry in entries.entries:
        status = status_of(entry)
        if entry.key in own or (marked and status.origin):
            continue
        # Earlier versions stored no name for a side without ``agent:read``.
        names = status.datacenter, status.into
        if (
            names in ((into, source), (into, ""), ("", source))
            and overlap(key_path(status.destination), pair.source)
            and overlap(key_path(status.source), pair.destination)
        ):
            raise SetupError(
                f'a loop: "{pair.source}" of {source} is itself replicated from '
                f'"{status.source}" of {into}; stop that replicator, and delete its '
                f"status key {entry.key} in {source}"
            )
