"""The KV layout of locks and semaphores, compatible with ``consul lock``.

A lock is a key with ``LOCK_FLAGS`` that one session holds. A semaphore is a prefix
under which each contender holds the key ``<prefix>/<session>``. ``<prefix>/.lock``
contains the limit and the current holders as JSON, and is updated by check-and-set. The
layout was observed with Consul 1.10.11.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

import msgspec

from .blocking.trust import Trust
from .caller import PLAIN, Read
from .errors import HiddenError, LockConflictError
from .records import LOCK_FLAGS as LOCK_FLAGS
from .records import LOCK_KEY as LOCK_KEY
from .records import SEMAPHORE_FLAGS as SEMAPHORE_FLAGS

if TYPE_CHECKING:
    from .api.kv import KVApi
    from .records import KVPair

CONSISTENT = Read(consistent=True)
RACES = 3
"""Writes in one attempt, because a holder can come and go between two reads."""


class Attempt(msgspec.Struct, frozen=True):
    """The outcome of one attempt to acquire a lock.

    If the lock was acquired, ``held`` is true and ``index`` is a fencing token, which
    increases from one holder to the next. Otherwise, the caller waits for a change by
    passing ``index`` to a blocking query. An ``index`` of 0 means that the lock is free
    but could not be acquired, as during a lock delay, so the caller must pause before
    trying again.
    """

    held: bool
    index: int = 0


class Claim(Protocol):
    """The interface for the KV operations that implement a mutex or a semaphore.

    Every method can raise ClientError.
    """

    behavior: str
    """The ``Behavior`` of the session for this lock type: ``release`` or ``delete``."""

    async def enter(self, session: str) -> None:
        """Do any KV setup that a new session needs before it tries to acquire the lock.

        A semaphore creates the session's contender key here, and a mutex needs no
        setup.
        """
        ...

    async def attempt(self, session: str, index: int, wait: float) -> Attempt:
        """Try to acquire the lock for ``session``, and return the outcome.

        If ``index`` is not 0, first wait for a change after that index, for up to
        ``wait`` seconds.
        """
        ...

    async def check(self, session: str, index: int, wait: float) -> tuple[bool, int]:
        """Return whether ``session`` holds the lock, and the index for the next
        blocking query.

        If ``index`` is not 0, first wait up to ``wait`` seconds for a change after that
        index.
        """
        ...

    async def release(self, session: str) -> bool:
        """Release the lock, and return whether the session held it."""
        ...

    async def remove(self) -> bool:
        """Delete the lock's KV key unless a session holds the lock.

        Return ``True`` if the key was deleted or did not exist.
        """
        ...


def _reading(index: int, wait: float) -> Read:
    return Read(consistent=True, index=index, wait=wait) if index else CONSISTENT


class Mutex:
    """An exclusive lock: a key that at most one session holds."""

    behavior = "release"

    def __init__(self, kv: KVApi, key: str, value: bytes = b"") -> None:
        self._kv = kv
        self._key = key
        self._value = value

    async def enter(self, session: str) -> None:
        """Do nothing, because a mutex needs no preparation."""

    async def attempt(self, session: str, index: int, wait: float) -> Attempt:
        """Try to lock the key for ``session``, and return the outcome.

        If ``index`` is not 0, first wait for a change after that index, for up to
        ``wait`` seconds.
        """
        pair, seen = await self._read(index, wait)
        for _ in range(RACES):
            if pair is not None and pair.session:
                break
            await self._kv.put(
                self._key, self._value, flags=LOCK_FLAGS, acquire=session
            )
            # Read again regardless of the result, to get the holder and the index.
            before, (pair, seen) = seen, await self._read(0, wait)
            if seen == before:
                break
        if pair is None or not pair.session:
            return Attempt(False)
        if pair.session == session:
            return Attempt(True, pair.modify_index)
        return Attempt(False, seen)

    async def check(self, session: str, index: int, wait: float) -> tuple[bool, int]:
        """Return whether ``session`` holds the key, and the index for the next blocking
        query.

        If ``index`` is not 0, first wait up to ``wait`` seconds for a change after that
        index.
        """
        result = await self._kv.get(self._key, _reading(index, wait))
        pair = result.value
        return pair is not None and pair.session == session, result.index

    async def release(self, session: str) -> bool:
        """Release the key, and return whether the session held it."""
        return await self._kv.put(
            self._key, self._value, flags=LOCK_FLAGS, release=session
        )

    async def remove(self) -> bool:
        """Delete the key unless a session holds it; return whether it is now absent."""
        pair, _ = await self._read(0, 0.0)
        if pair is None:
            return True
        if pair.session:
            return False
        return await self._kv.delete(self._key, cas=pair.modify_index)

    async def _read(self, index: int, wait: float) -> tuple[KVPair | None, int]:
        result = await self._kv.get(self._key, _reading(index, wait))
        if result.value is not None and result.value.flags != LOCK_FLAGS:
            raise LockConflictError("Existing key does not match lock use")
        return result.value, result.index


class Holders(msgspec.Struct, frozen=True, rename="pascal"):
    """The JSON value of a semaphore's lock key: the limit and the holding sessions."""

    limit: int
    holders: dict[str, bool] = {}


class SemaphoreState(msgspec.Struct, frozen=True):
    """The state of a semaphore, as one read of its KV prefix returned it."""

    holders: dict[str, bool]
    """The sessions that hold a slot and still have their key ``<prefix>/<session>``
    locked.
    """
    version: int
    """The ``ModifyIndex`` of the lock key, or 0 if it does not exist."""
    index: int
    contenders: set[str] = set()
    """The sessions that have their key locked."""


class Semaphore:
    """A semaphore: a KV prefix with ``limit`` slots that sessions can hold."""

    behavior = "delete"

    def __init__(self, kv: KVApi, prefix: str, limit: int, value: bytes = b"") -> None:
        if limit < 1:
            raise ValueError("a semaphore needs a limit of at least 1")
        self._kv = kv
        self._prefix = prefix.rstrip("/") + "/"
        self._key = self._prefix + LOCK_KEY
        self._limit = limit
        self._value = value

    async def enter(self, session: str) -> None:
        """Register as a contender by creating and locking ``<prefix>/<session>``."""
        acquired = await self._kv.put(
            self._prefix + session, self._value, flags=SEMAPHORE_FLAGS, acquire=session
        )
        if not acquired:
            raise LockConflictError("failed to make contender entry")

    async def attempt(self, session: str, index: int, wait: float) -> Attempt:
        """Try to take a semaphore slot for ``session``, and return the outcome.

        If a concurrent write makes the check-and-set fail, this retries immediately.
        """
        while True:
            contest = await self._read(index, wait)
            if session in contest.holders:
                return Attempt(True, contest.version)
            if len(contest.holders) >= self._limit:
                return Attempt(False, contest.index)
            if session not in contest.contenders:
                # A failed request, a release or the session's end left no key.
                await self.enter(session)
            await self._write(contest.holders | {session: True}, contest.version)
            index = 0

    async def check(self, session: str, index: int, wait: float) -> tuple[bool, int]:
        """Return whether ``session`` holds a slot, and the index for the next blocking
        query.

        If ``index`` is not 0, first wait up to ``wait`` seconds for a change after that
        index.
        """
        contest = await self._read(index, wait)
        return session in contest.holders, contest.index

    async def release(self, session: str) -> bool:
        """Free the session's slot and key, and return whether it held the slot."""
        while True:
            contest = await self._read(0, 0.0)
            if not (was_held := session in contest.holders):
                break
            left = {other: True for other in contest.holders if other != session}
            if await self._write(left, contest.version):
                break
        await self._kv.delete(self._prefix + session)
        return was_held

    async def remove(self) -> bool:
        """Delete the lock key unless a slot is held; return whether it is gone."""
        contest = await self._read(0, 0.0)
        if contest.holders:
            return False
        if not contest.version:
            return True
        return await self._kv.delete(self._key, cas=contest.version)

    async def _write(self, holders: dict[str, bool], version: int) -> bool:
        value = msgspec.json.encode(Holders(self._limit, holders))
        return await self._kv.put(self._key, value, flags=SEMAPHORE_FLAGS, cas=version)

    async def _read(self, index: int, wait: float) -> SemaphoreState:
        result = await self._kv.list(self._prefix, _reading(index, wait))
        if result.trust is Trust.UNKNOWN:
            raise HiddenError
        live = {pair.session for pair in result.value if pair.session}
        for pair in result.value:
            if pair.key != self._key:
                continue
            if pair.flags != SEMAPHORE_FLAGS:
                raise LockConflictError("Existing key does not match semaphore use")
            try:
                stored = msgspec.json.decode(pair.raw, type=Holders)
            except msgspec.MsgspecError as error:
                raise LockConflictError(f"failed to decode {self._key}") from error
            if stored.limit != self._limit:
                raise LockConflictError(
                    f"semaphore limit conflict (lock: {stored.limit}, "
                    f"local: {self._limit})"
                )
            if result.trust is not Trust.COMPLETE:
                # A holder whose key is missing might only be hidden.
                live.update(stored.holders)
            holders = {
                session_id: True for session_id in stored.holders if session_id in live
            }
            return SemaphoreState(holders, pair.modify_index, result.index, live)
        return SemaphoreState({}, 0, result.index, live)


async def holder(kv: KVApi, key: str, how: Read = PLAIN) -> KVPair | None:
    """Return a lock's KV entry if a session holds it, else ``None``.

    The entry's value identifies the holder.
    """
    result = await kv.get(key, how)
    return result.value if result.value is not None and result.value.session else None
