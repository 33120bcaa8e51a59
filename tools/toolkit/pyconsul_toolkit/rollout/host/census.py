"""Count the healthy hosts, for a host that is unhealthy or runs a failed change."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from ..shared.records import HostRecord

VALID_S = 1.0
"""How long a host acts on a census."""


class Census(Struct, frozen=True):
    """The other hosts, as their records described them at the time ``taken_at``."""

    taken_at: float
    others: int
    healthy: int
    regular: int
    """The healthy hosts that run no change early."""

    @classmethod
    def of(cls, now: float, records: Mapping[str, HostRecord], session: str) -> Census:
        """Count the records, except that of the host's own ``session``."""
        others = [record for key, record in records.items() if key != session]
        healthy = [record for record in others if record.is_healthy]
        regular = sum(not record.is_early for record in healthy)
        return cls(now, len(others), len(healthy), regular)
