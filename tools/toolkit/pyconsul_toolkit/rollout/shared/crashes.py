"""The record that a tool leaves in ``PREFIX/.crashed/`` when its child has failed.

Only operators read these records. They have no session, because older hosts count every
locked key under the prefix as a host, which would change the sizes of their steps.
"""

from __future__ import annotations

import time
from hashlib import blake2b

import msgspec
from msgspec import Struct

from pyconsul_client.records import KVPair

RECENT_S = 600.0
"""How long a crash is reported. A replaced container never deletes its record."""


class Crash(Struct, frozen=True, rename="pascal"):
    """The last exit of a host's tool."""

    host: str
    reason: str
    time: float
    """The Unix time of the exit, by the host's clock."""
    count: int = 1
    """The number of such exits since the host was last healthy."""

    @property
    def is_repeated(self) -> bool:
        """Whether a restart has not helped, so that the host cannot start."""
        return self.count > 1

    @property
    def detail(self) -> str:
        """The reason, and the number of crashes."""
        return self.reason + (f"; {self.count} crashes in a row" * self.is_repeated)


def crashes_prefix(prefix: str) -> str:
    """Return the KV prefix of the crash records of the rollout at ``prefix``."""
    return f"{prefix}/.crashed/"


def crash_key(prefix: str, host: str) -> str:
    """Return the key of a host's record. The host's name need not be a valid key."""
    return crashes_prefix(prefix) + blake2b(host.encode(), digest_size=8).hexdigest()


def recent_crash(prefix: str, pair: KVPair | None) -> Crash | None:
    """Return the record in ``pair``, or ``None`` unless it describes a recent crash."""
    if pair is None or not pair.key.startswith(crashes_prefix(prefix)):
        return None
    try:
        crash = msgspec.json.decode(pair.raw, type=Crash)
    except msgspec.MsgspecError:
        return None
    return crash if abs(time.time() - crash.time) < RECENT_S else None
