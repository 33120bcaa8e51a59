"""Decide which of several tools with one service ID may write to the instance.

The check's notes name the owner, so all users and containers of a host see the same
record. A job's probe can be answered by the owner's child, so a passing probe alone
does not make a tool the owner. This module sends no requests.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import Enum, auto

from pyconsul_client.records import HealthCheck

CHECK_NAME = "Child is ready"
DRAINING = "the child is draining"
_EXPIRED = "TTL expired"
"""The start of the output that the agent gives to an expired check (observed)."""
_NOTES = re.compile(r"Owned by PID ([0-9]{1,9}) on (.*) since (\S+)")


class Holder(Enum):
    """Who reports to the instance's check."""

    NONE = auto()
    SELF = auto()
    OTHER = auto()
    GONE = auto()
    """A tool has left the check behind, or has let its TTL expire."""
    FOREIGN = auto()
    """No ``register`` block has defined the check."""


class Role(Enum):
    """A tool's relation to the instance."""

    NEW = auto()
    """It has met no other owner, so it lists even a child that is not ready."""
    SUCCESSOR = auto()
    """It replaces the owner, whose address or port differs, once its child is ready."""
    WAITING = auto()
    """It takes the instance only if that is free and its child is ready."""
    OWNER = auto()


class Claim(Enum):
    """Whether a tool may write to the instance."""

    YES = auto()
    IF_READY = auto()
    NO = auto()


class Ownership:
    """One tool's role. ``scope`` names the host and namespace in which PIDs apply."""

    def __init__(
        self, pid: int, scope: str, has_exited: Callable[[int], bool], *, once: bool
    ) -> None:
        self._pid, self._scope, self._has_exited = pid, scope, has_exited
        self.role = Role.WAITING if once else Role.NEW
        self._since = ""

    @property
    def notes(self) -> str:
        """The check's notes while this tool is the owner."""
        return f"Owned by PID {self._pid} on {self._scope} since {self._since}"

    def holder(self, check: HealthCheck | None) -> Holder:
        """Return who reports to the check that the agent has."""
        if check is None:
            return Holder.NONE
        if check.name != CHECK_NAME:
            return Holder.FOREIGN
        if check.notes == self.notes:
            return Holder.SELF
        if (owner := _NOTES.fullmatch(check.notes)) is None:
            # A crash leaves no notes, and neither does a tool from before 0.13.
            is_reported = check.output == DRAINING
        elif owner[2] == self._scope and self._is_gone(int(owner[1])):
            return Holder.GONE
        else:
            # With discard_check_output, an expiry looks like any other failure.
            is_reported = bool(check.output) and not check.output.startswith(_EXPIRED)
        return Holder.OTHER if is_reported or check.status == "passing" else Holder.GONE

    def claim_free(self, holder: Holder) -> Claim:
        """Decide about an instance to which no other tool reports."""
        if self.role is Role.NEW and holder is Holder.FOREIGN:
            self.role = Role.WAITING
        return Claim.YES if self.role in (Role.NEW, Role.OWNER) else Claim.IF_READY

    def claim_held(self, notes: str, *, is_elsewhere: bool, is_ending: bool) -> Claim:
        """Decide about an instance whose check has another tool's ``notes``.

        ``is_elsewhere`` means that it has another address or port than this child.
        """
        if is_elsewhere and self.role in (Role.NEW, Role.SUCCESSOR):
            self.role = Role.SUCCESSOR
            return Claim.IF_READY
        if self.role is Role.OWNER and not (is_elsewhere or is_ending):
            # The other tool found the instance free, as after the agent's restart.
            # Both compare the same two records, so exactly one of them gives way.
            other = _NOTES.fullmatch(notes)
            if other is None or (self._since, self.notes) < (other[3], notes):
                return Claim.YES
        self.role = Role.WAITING
        return Claim.NO

    def take(self, timestamp: str) -> None:
        """Become the owner. Timestamps must sort in the order of their times."""
        self.role, self._since = Role.OWNER, timestamp

    def _is_gone(self, pid: int) -> bool:
        # This PID can be in the notes from before a reload, or a container's restart.
        return pid == self._pid or self._has_exited(pid)
