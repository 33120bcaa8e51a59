"""Read the present and earlier keys of KV sources, and write the shared keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from pyconsul_client.advice import is_unknown_method
from pyconsul_client.api.kv_history import KVChange
from pyconsul_client.caller import Found, Read
from pyconsul_client.client import Client
from pyconsul_client.errors import ApiError
from pyconsul_client.records import KVPair

from .ledger import Shared
from .stamps import KeySource, Mark, stamp_of_pairs


class Backend(Protocol):
    """The KV store and its history. The web UI has its own implementation."""

    async def current(self, source: KeySource) -> Found[list[KVPair]]:
        """Return the source's keys."""
        ...

    async def changes(self, source: KeySource, after: int) -> list[KVChange] | None:
        """Return the changes after an index, newest first; ``None`` without history."""
        ...

    async def entries(self, source: KeySource, at: int) -> list[KVPair] | None:
        """Return the keys at an index, or ``None`` if the history lacks them."""
        ...

    async def store(self, prefix: str, shared: Shared) -> bool:
        """Write the shared keys; return ``False`` if another write came first."""
        ...

    async def sessions(self) -> list[tuple[str, str]]:
        """Return the name and the node of each session that the token can read."""
        ...

    async def compute[T](self, job: Callable[[], T]) -> T:
        """Run a function whose time grows with the fleet or its keys."""
        ...

    def is_denial(self, error: Exception) -> bool:
        """Return whether ACLs have denied a read."""
        ...


class ClientBackend:
    """Implements ``Backend`` with the HTTP API. Raises ClientError."""

    def __init__(self, client: Client) -> None:
        self._kv, self._txn, self._session = client.kv, client.txn, client.session

    async def current(self, source: KeySource) -> Found[list[KVPair]]:
        """Return the source's keys."""
        if source.is_prefix:
            return await self._kv.list(source.path, _how(source))
        found = await self._kv.get(source.path, _how(source))
        return Found([found.value] if found.value else [], found.index)

    async def changes(self, source: KeySource, after: int) -> list[KVChange] | None:
        """Return the changes after an index, newest first; ``None`` without history."""
        history, recurse = self._kv.history, source.is_prefix
        found: list[KVChange] = []
        try:
            async for change in history.changes(
                source.path, _how(source), recurse=recurse
            ):
                if change.index <= after:
                    break
                found.append(change)
        except ApiError as error:
            if not _lacks_history(error):
                raise
            return None
        return found

    async def entries(self, source: KeySource, at: int) -> list[KVPair] | None:
        """Return the keys at an index, or ``None`` if the history lacks them."""
        history, recurse = self._kv.history, source.is_prefix
        pairs = history.entries(source.path, at, _how(source), recurse=recurse)
        try:
            return [pair async for pair in pairs]
        except ApiError as error:
            if not _lacks_history(error):
                raise
            return None

    async def store(self, prefix: str, shared: Shared) -> bool:
        """Write the shared keys; return ``False`` if another write came first."""
        errors = (await self._txn.apply(shared.operations(prefix))).errors
        for error in errors or ():
            if "denied" in error.what.lower():
                raise ApiError(403, error.what)
        return not errors

    async def sessions(self) -> list[tuple[str, str]]:
        """Return the name and the node of each session that the token can read."""
        return [(each.name, each.node) for each in (await self._session.list()).value]

    async def compute[T](self, job: Callable[[], T]) -> T:
        """Run the function directly, because a command has no other work."""
        return job()

    def is_denial(self, error: Exception) -> bool:
        """Return whether ACLs have denied a read."""
        return isinstance(error, ApiError) and error.status == 403


async def read_source(
    keys: Backend, prefix: str, source: KeySource
) -> tuple[Mark, list[KVPair]]:
    """Return a source's mark and keys, as a host of the rollout would read them."""
    found = await keys.current(source)
    pairs = source.without_records(found.value, prefix)
    index = source.index_of([pair.modify_index for pair in pairs], found.index)
    return Mark(stamp_of_pairs(pairs), index), pairs


async def earlier_keys(
    keys: Backend, prefix: str, source: KeySource, index: int
) -> list[KVPair] | None:
    """Return the keys that a source had at ``index``, if KV history has them.

    The caller must compare their stamp, because ACLs can hide keys.
    """
    if (changes := await keys.changes(source, index)) is None:
        return None
    # The history can have started after ``index``, but before the next change.
    later = (each.index for each in changes if not each.key.startswith(f"{prefix}/"))
    pairs = await keys.entries(source, min(later, default=index + 1) - 1)
    return None if pairs is None else source.without_records(pairs, prefix)


def _how(source: KeySource) -> Read:
    # A host can render a denied prefix as empty, and the stamps must agree.
    return Read(consistent=True, dc=source.datacenter, on_denied="accept")


def _lacks_history(error: ApiError) -> bool:
    # Consul has no such route, and Consul servers behind an agent have no such method.
    return error.status in (400, 404, 501) or is_unknown_method(error)
