"""A host's requests to the KV store."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from contextlib import suppress

from pyconsul_client.advice import is_denied
from pyconsul_client.caller import Read
from pyconsul_client.errors import ApiError, ClientError
from pyconsul_client.lock_keys import CONSISTENT
from pyconsul_client.records import KVPair

from ..agent_link import AgentLink
from .messages import Recall, Verify
from .shared.groups import overlaps
from .shared.keys import ClientBackend, earlier_keys
from .shared.ledger import Ledger, Shared, shared_keys
from .shared.records import HostRecord, decode_host, state_key
from .shared.stamps import Inputs, KeySource, is_remote, key_source, stamp_of_pairs

CONCURRENT_READS = 16
SESSION_ID_LENGTH = 36


class Store:
    """Reads and writes the keys of the rollout at ``prefix``. Raises ClientError."""

    def __init__(self, link: AgentLink, prefix: str) -> None:
        self._link = link
        self._prefix = prefix

    async def read(
        self, index: int = 0, *, is_stale: bool = False
    ) -> tuple[Shared, int]:
        """Return the shared keys and their index, once it is above ``index``."""
        how = Read(consistent=not is_stale, stale=is_stale, index=index)
        found = await self._link.client.kv.list(shared_keys(self._prefix), how)
        if not found.value:  # ACLs empty a listing, but deny the read of a key.
            how = Read(stale=True) if is_stale else CONSISTENT
            await self._link.client.kv.get(state_key(self._prefix), how)
        return Shared.of(self._prefix, found.value), max(found.index, 1)

    async def read_for_start(self) -> tuple[Shared, int]:
        """Like ``read``, but use any server if there is no leader.

        A tool without a rollout also starts with stale data. Every write is a
        check-and-set, so a stale result cannot undo anything.
        """
        try:
            return await self.read()
        except ApiError as error:
            if not error.retryable:
                raise
        return await self.read(is_stale=True)

    async def write(self, shared: Shared) -> bool:
        """Store the shared keys; return ``False`` if another write came first."""
        return await ClientBackend(self._link.client).store(self._prefix, shared)

    async def sessions(self) -> set[str]:
        """Return the live sessions."""
        folder = f"{self._prefix}/"
        keys = (await self._link.client.kv.keys(folder, "/", CONSISTENT)).value
        names = (key.removeprefix(folder) for key in keys)
        return {name for name in names if len(name) == SESSION_ID_LENGTH}

    async def records(self) -> tuple[set[str], dict[str, HostRecord]]:
        """Return the live sessions, and the record of each that belongs to a host."""
        prefix = self._prefix
        pairs = (await self._link.client.kv.list(f"{prefix}/", CONSISTENT)).value
        hosts = ((pair.session, decode_host(prefix, pair)) for pair in pairs)
        records = {session: record for session, record in hosts if record}
        return {pair.session for pair in pairs if pair.session}, records

    async def has_stamps(self, request: Verify) -> bool:
        """Return whether the leader has the stamps of the request's KV sources.

        The state that the host has last read counts for an unreachable datacenter.
        """
        remote = {n: each for n, each in request.inputs.items() if is_remote(n)}
        local = {n: each for n, each in request.inputs.items() if n not in remote}
        try:
            if not await self._has_stamps(remote, request.members):
                return False
        except ClientError as error:
            if is_denied(error):
                raise
        return await self._has_stamps(local, request.members)

    async def _has_stamps(self, inputs: Inputs, groups: Mapping[str, Inputs]) -> bool:
        single = {name: each for name, each in inputs.items() if name not in groups}
        for name, members in groups.items():
            if name not in inputs or (group := key_source(name)) is None:
                continue
            try:
                found = _by_member(await self._current(group), members)
            except ApiError as error:
                if not is_denied(error):  # ACLs can allow reads and deny listings.
                    raise
                single |= members
                continue
            for member, each in members.items():
                if each.mark and each.mark.stamp != stamp_of_pairs(found[member]):
                    return False
        return await self._has_each_stamp(single)

    async def _has_each_stamp(self, inputs: Inputs) -> bool:
        expected = [
            (source, each.mark.stamp)
            for name, each in inputs.items()
            if (source := key_source(name)) and each.mark
        ]
        for start in range(0, len(expected), CONCURRENT_READS):
            batch = expected[start : start + CONCURRENT_READS]
            reads = (self._current(source) for source, _ in batch)
            results = await asyncio.gather(*reads, return_exceptions=True)
            for found, (_, stamp) in zip(results, batch, strict=True):
                if isinstance(found, BaseException):
                    raise found
                if stamp_of_pairs(found) != stamp:
                    return False
        return True

    async def _current(self, source: KeySource) -> list[KVPair]:
        pairs = (await ClientBackend(self._link.client).current(source)).value
        return source.without_records(pairs, self._prefix)

    async def recall(self, request: Recall) -> Mapping[str, list[KVPair]] | None:
        """Return the ``earlier_keys`` of KV sources at their marks, or ``None``."""
        found: dict[str, list[KVPair]] = {}
        for name, mark in request.marks.items():
            if (source := key_source(name)) is None:
                continue
            keys = ClientBackend(self._link.client)
            try:
                pairs = await earlier_keys(keys, self._prefix, source, mark.index)
            except ApiError:  # The host can start without the history.
                return None
            if pairs is None:
                return None
            found |= _by_member(pairs, request.members.get(name, [name]))
        return found

    async def released(self, ledger: Ledger, name: str) -> list[KVPair] | None:
        """Return the released keys of one source, if KV history has them."""
        groups = (ledger.newest(g) for g in ledger.released if overlaps(g, name))
        with suppress(ClientError):
            if mark := ledger.newest(name) or next(groups, None):
                return (await self.recall(Recall({name: mark})) or {}).get(name)
        return None


def _by_member(pairs: list[KVPair], names: Iterable[str]) -> dict[str, list[KVPair]]:
    """Return the part of ``pairs`` that each of the named KV sources reads."""
    pairs = sorted(pairs, key=lambda pair: pair.key)
    keys = [pair.key for pair in pairs]
    found: dict[str, list[KVPair]] = {}
    for name in names:
        source = key_source(name)
        assert source is not None
        start = end = bisect_left(keys, source.path)
        while end < len(keys) and source.covers(keys[end]):
            end += 1
        found[name] = pairs[start:end]
    return found
