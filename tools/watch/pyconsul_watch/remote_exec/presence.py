"""Decides whether a node is in the cluster, for every phase of a run. It has no I/O."""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum

from pyconsul_support.formats.leases import KEPT_OUTPUT

from .checks import Check


class Presence(Enum):
    """What the catalog shows of a node's agent. Each value is a phrase for messages."""

    PRESENT = "is in the cluster"
    LEFT = "left the cluster"
    FAILED = "is marked as failed"

    @classmethod
    def of(cls, checks: Collection[Check], *, is_listed: bool) -> Presence:
        """Judge a node by its checks, or by ``is_listed`` if it has none."""
        if any(check.output == KEPT_OUTPUT for check in checks):
            return cls.LEFT
        if any(check.is_dead_agent for check in checks):
            return cls.FAILED
        return cls.PRESENT if checks or is_listed else cls.LEFT
