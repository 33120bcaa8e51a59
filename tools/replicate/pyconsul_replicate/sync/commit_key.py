"""The KV key that records which Git commit a prefix was last synced to."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Generator
from contextlib import contextmanager

from pyconsul_client.errors import ApiError, ClientError

from ..batches import UnconditionalWrite
from ..model import Entry
from ..plan import Delete
from ..store import Store


def default_key(prefix: str) -> str:
    """Return the commit key for a Git URL.

    It is outside the prefix, because otherwise every commit would restart the
    applications that watch the prefix, even if it changed none of their keys.
    """
    return f"service/kv-sync/{prefix}commit"


async def read(store: Store, key: str) -> str:
    """Return the recorded commit, or ``""``."""
    return _commit_of(await _entry(store, key))


async def write(store: Store, key: str, commit: str) -> bool:
    """Record a commit, or delete the key for ``""``; return whether the key changed."""
    entry = await _entry(store, key)
    if commit == _commit_of(entry):
        return False
    with _explained(key):
        if commit:
            await store.put(
                UnconditionalWrite(key, b64encode(commit.encode()).decode())
            )
        elif entry:
            _, failed = await store.commit([Delete(key, entry.modify_index)])
            if failed:
                raise ClientError(f'cannot delete "{key}": {failed[0]}')
    return True


async def _entry(store: Store, key: str) -> Entry | None:
    with _explained(key):
        listing = await store.entries(key, exact=True, consistent=True)
    return next(iter(listing.entries), None)


def _commit_of(entry: Entry | None) -> str:
    return b64decode(entry.value or "").decode(errors="replace") if entry else ""


@contextmanager
def _explained(key: str) -> Generator[None]:
    try:
        yield
    except ApiError as error:
        if error.status != 403:
            raise
        raise ClientError(
            f'cannot record the commit: the token needs key:write on "{key}"; choose '
            "another key with -commit-key, or set -commit-key= to record none"
        ) from error
