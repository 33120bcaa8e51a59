"""Find out whether ACLs hide keys that the replicator has to copy.

An agent reports only that it has filtered a list, never which keys it has removed. The
search therefore asks the same about everything except the excluded prefixes. For the
exclude ``ab``, these are the prefixes of one character other than ``a``, and those of
``a`` and one character other than ``b``.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable
from itertools import batched

from pyconsul_client.blocking.trust import Trust

from .batches import MAX_OPERATIONS
from .model import as_directory
from .store import Listing, Store

REUSE_S = 30.0
"""Seconds for which a search's result applies. Each change can start a pass."""
_CHARACTERS = frozenset(map(chr, range(0x20, 0x7F)))
"""Unicode is too large, so other characters are tried only if a known name has them."""


class HiddenKeys:
    """Judges the listings of one tree. ``excluded`` has prefixes of keys to ignore."""

    def __init__(self, store: Store, root: str, excluded: Iterable[str]) -> None:
        self._store = store
        self._tree = as_directory(root)
        self._excluded = tuple(excluded)
        self._found = ""
        self._expires_at = -math.inf

    async def problem(self, listing: Listing) -> str:
        """Return the permission that a complete listing needs, or ``""``."""
        if listing.trust is Trust.COMPLETE or self._tree.startswith(self._excluded):
            self._expires_at = -math.inf
            return ""
        now = asyncio.get_running_loop().time()
        if now >= self._expires_at:
            is_hidden = await self._hides_keys(listing)
            self._found, self._expires_at = self._text() * is_hidden, now + REUSE_S
        return self._found

    def _text(self) -> str:
        return (
            f'ACLs hide keys under "{self._tree or "/"}" at {self._store.agent.name}; '
            "give the token key:read on them, or skip them with -exclude"
        )

    async def _hides_keys(self, listing: Listing) -> bool:
        store, tree = self._store, self._tree
        if not listing.is_filtered:
            # An agent does not report filtering to the anonymous token.
            return not await store.can_read_below(tree)
        # A two-way listing can include siblings of the tree.
        if not await store.hides_keys(tree):
            return False
        below = (prefix for prefix in self._excluded if prefix.startswith(tree))
        if not (excluded := [one for one in below if await store.hides_keys(one)]):
            return True
        known = [*(entry.key for entry in listing.entries), *self._excluded]
        used, unused = complement(tree, excluded, known)
        for prefix in used:
            if await store.hides_keys(prefix):
                return True
        for group in batched(unused, MAX_OPERATIONS, strict=False):
            if await store.hides_any(group):
                return True
        return False


def complement(
    tree: str, excluded: Collection[str], known: Iterable[str]
) -> tuple[list[str], list[str]]:
    """Return prefixes that cover ``tree`` without the ``excluded`` prefixes below it.

    The first list has the prefixes of ``known`` names, and the second has the others.
    """
    skipped = tuple(excluded)
    stems = {one[:end] for one in excluded for end in range(len(tree), len(one))}
    used: set[str] = set()
    for name in known:
        end = len(tree)
        while end < len(name) and name[:end] in stems:
            end += 1
        if name.startswith(tree):
            used.add(name[:end])
    unused = {stem + last for stem in stems for last in _CHARACTERS} - used

    def outside(prefixes: set[str]) -> list[str]:
        return sorted(one for one in prefixes - stems if not one.startswith(skipped))

    return outside(used), outside(unused)
