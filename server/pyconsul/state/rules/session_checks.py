"""Select the rules by which sessions change their checks.

Both programs encode a session's commands alike, so the rules belong to the cluster
instead of the command. ``docs/design/log-rules.md`` lists the differences.
"""

from __future__ import annotations

import msgspec

from pyconsul.state.memdb.schema import Table
from pyconsul.types.gomsgpack import Plain
from pyconsul.types.records import SESSION_CHECK, HealthCheck, Session

CONSUL_SINCE = (1, 21)
"""The first Consul version that has session checks."""
LEVEL = 5
"""The first ``serf.consul.FEATURE_LEVEL`` that has Consul's rules."""
KEY = "pyconsul-session-checks"
"""The system metadata key that a leader sets to ``CONSUL`` or ``OWN``."""
CONSUL, OWN = "consul", "pyconsul"


class SessionCheckRules(msgspec.Struct):
    """The rules that are in force in one state store."""

    metadata: Table[Plain] | None = None
    consul_log_end: int = 0
    """The Raft index after Consul's log when pyconsul first joined or imported it.

    It is 0 if pyconsul began the log, or a release below ``LEVEL`` had applied it.
    """
    has_used_consul_rules: bool = False
    """Whether an earlier release would replay an applied command differently."""

    @property
    def selected(self) -> str:
        """The rules that a leader has selected, or ``""``."""
        entry = None if self.metadata is None else self.metadata.find(KEY)
        # Consul keeps, but ignores, an entry from before a rollback or a restore.
        if entry is None or entry["ModifyIndex"] < self.consul_log_end:
            return ""
        return entry["Value"]

    @property
    def follows_consul(self) -> bool:
        """Whether Consul's rules apply."""
        selected = self.selected
        return selected == CONSUL if selected else bool(self.consul_log_end)

    def admits(self, critical: HealthCheck, session: Session) -> bool:
        """Return whether a new session can depend on a critical check."""
        if self.follows_consul:
            self.has_used_consul_rules |= critical.type == SESSION_CHECK
            return critical.type == SESSION_CHECK
        return critical.follows(session)  # It is about to pass.

    def output(self, session: Session, *, is_active: bool) -> str:
        """Return the ``Output`` of the checks of a session that began or ended."""
        if self.follows_consul:
            return f"Session '{session.id}' {'in force' if is_active else 'is invalid'}"
        return f"Session '{session.name}' {'is active' if is_active else 'has ended'}"
