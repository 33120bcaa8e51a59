"""Detect keys that ACLs used to hide on one side of two-way replication.

The sync state counts all versions up to an index as replicated, including hidden ones.
Once visible, such a key would look as if the other side had deleted it. The state
therefore also records the number and checksum of the keys that were visible.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping

import msgspec

from pyconsul_replicate.model import Entry


class Census(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """The keys of a listing at ``index``. They are counted only if some were hidden."""

    index: int = 0
    is_partial: bool = False
    count: int = 0
    checksum: int = 0

    @classmethod
    def of(cls, keys: Collection[str], index: int, *, is_partial: bool) -> Census:
        """Return the census of a listing."""
        return (
            cls(index, True, len(keys), _checksum(keys)) if is_partial else cls(index)
        )

    def repeated(self, rows: Mapping[str, Entry]) -> Census:
        """Return the census of the ``rows`` that already existed at ``index``."""
        if not self.is_partial:
            return self
        keys = [key for key, entry in rows.items() if entry.create_index <= self.index]
        return self.of(keys, self.index, is_partial=True)

    def without(self, keys: Collection[str]) -> Census:
        """Return the census after the replicator has deleted ``keys``."""
        if not self.is_partial:
            return self
        checksum = self.checksum - _checksum(keys)
        return Census(self.index, True, self.count - len(keys), checksum)

    def joined(self, other: Census) -> Census:
        """Return the later of two censuses."""
        return max(self, other, key=lambda census: (census.index, -census.count))


def _checksum(keys: Collection[str]) -> int:
    return sum(zlib.crc32(key.encode()) for key in keys)
