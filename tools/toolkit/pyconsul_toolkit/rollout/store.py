"""A host's requests to the KV store."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from pyconsul_client.caller import Read
from pyconsul_client.errors import ApiError
from pyconsul_client.lock_keys import CONSISTENT
from pyconsul_client.records import KVPair

from ..agent_link import AgentLink
from .keys import ClientKeys, earlier_keys
from .ledger import Shared, shared_keys
from .records import HostRecord, decode_host, state_key
from .stamps import Inputs, KeySource, Marks, key_source, stamp_of_pairs

CONCURRENT_READS = 16
SESSION_ID_LENGTH = 36


class Store:
    """Reads and writes the keys of the rollout at ``prefix``. Raises ClientError."""

    def __init__(self, link: AgentLink, prefix: str) -> None:
        self._link = link
        self._prefix = prefix

    async def read(self, index: int = 0) -> tuple[Shared, int]:
        """Return the shared keys and their index, once it is above ``index``."""
        how = Read(consistent=True, index=index)
        found = await self._link.client.kv.list(shared_keys(self._prefix), how)
        if not found.value:  # ACLs empty a listing, but deny the read of a key.
            await self._link.client.kv.get(state_key(self._prefix), CONSISTENT)
        return Shared.of(self._prefix, found.value), max(found.index, 1)

    async def write(self, shared: Shared) -> bool:
        """Store the shared keys; return ``False`` if another write came first."""
        response = await self._link.client.txn.apply(shared.operations(self._prefix))
        for error in response.errors or ():
            if "denied" in error.what.lower():
                raise ApiError(403, error.what)
        return not response.errors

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

    async def has_stamps(self, inputs: Inputs) -> bool:
        """Return whether the leader has the stamps of the KV sources in ``inputs``."""
        expected = [
            (source, each.mark.stamp)
            for name, each in inputs.items()
            if (source := key_source(name)) and each.mark
        ]
        for start in range(0, len(expected), CONCURRENT_READS):
            batch = expected[start : start + CONCURRENT_READS]
            reads = (self._stamp(source) for source, _ in batch)
            stamps = await asyncio.gather(*reads, return_exceptions=True)
            for found in stamps:
                if isinstance(found, BaseException):
                    raise found
            if stamps != [stamp for _, stamp in batch]:
                return False
        return True

    async def _stamp(self, source: KeySource) -> str:
        pairs = (await ClientKeys(self._link.client).current(source)).value
        return stamp_of_pairs(source.without_records(pairs, self._prefix))

    async def recall(self, marks: Marks) -> Mapping[str, list[KVPair]] | None:
        """Return the keys that KV sources had at ``marks``, if KV history has them."""
        found: dict[str, list[KVPair]] = {}
        for name, mark in marks.items():
            source = key_source(name)
            assert source is not None
            keys = ClientKeys(self._link.client)
            try:
                pairs = await earlier_keys(keys, self._prefix, source, mark.index)
            except ApiError:  # The host can start without the history.
                return None
            if pairs is None or stamp_of_pairs(pairs) != mark.stamp:
                return None
            found[name] = pairs
        return found
