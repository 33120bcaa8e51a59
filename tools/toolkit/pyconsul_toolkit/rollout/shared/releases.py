"""The record of an operator's last ``release`` or ``revert``.

It has a key of its own, because older hosts drop the fields that they do not know
whenever they write the ledger.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import blake2b

import msgspec
from msgspec import Struct

from pyconsul_client.records import KVPair

from .stamps import Mark


class Release(Struct, frozen=True, rename="pascal", kw_only=True):
    """Who has released which stamps without a trial, as the command reports it."""

    command: str = ""
    """``release``, or ``revert`` with its ``-previous`` or ``-to``."""
    user: str = ""
    accessor_id: str = msgspec.field(name="AccessorID", default="")
    time: str = ""
    version: int = 0
    tags: frozenset[str] = frozenset()
    """The ``tag_of`` each released state."""
    passed: int = 0
    """The ledger's ``passed``. The release is in force until another trial passes."""

    @property
    def summary(self) -> str:
        """A sentence for the status, or ``""`` if there was no release."""
        token = f" (token {self.accessor_id})" if self.accessor_id else ""
        how = f"with '{self.command}' by {self.user}{token} at {self.time}"
        return f"Version {self.version} was released {how}." if self.command else ""


def tag_of(source: str, mark: Mark) -> str:
    """Identify a source's state briefly, so that thousands fit into a transaction."""
    encoded = msgspec.msgpack.encode((source, mark.stamp))
    return blake2b(encoded, digest_size=8).hexdigest()


def release_key(prefix: str) -> str:
    """Return the key of the last release of the rollout at ``prefix``."""
    return f"{prefix}/.last-release"


def decode_release(pair: KVPair) -> Release:
    """Decode the record. A damaged one must not prevent the next release."""
    with suppress(msgspec.MsgspecError):
        return msgspec.json.decode(pair.raw, type=Release)
    return Release()
