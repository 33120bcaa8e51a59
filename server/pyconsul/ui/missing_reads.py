"""The optional reads of a page that returned no result, each with its reason."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from pyconsul.types.errors import (
    AclDisabledError,
    ConnectDisabledError,
    PermissionDeniedError,
    is_unknown_method,
)
from pyconsul.ui.blocked_endpoints import BlockedError

PARTS = {
    "ACL.AuthMethodList": "auth methods",
    "ACL.OIDCMethodList": "methods for single sign-on",
    "ACL.PolicyBatchRead": "policies",
    "ACL.PolicyList": "policies",
    "ACL.RoleBatchRead": "roles",
    "ACL.RoleList": "roles",
    "ACL.TokenList": "tokens",
    "ACL.TokenRead": "descriptions of tokens",
    "Catalog.ListDatacenters": "datacenters",
    "Catalog.ListNodes": "nodes",
    "Catalog.ListServices": "services",
    "ConfigEntry.List": "config entries",
    "ConnectCA.Roots": "CA roots",
    "Coordinate.ListDatacenters": "servers of each datacenter",
    "Coordinate.ListNodes": "round-trip times",
    "Health.ServiceNodes": "instances",
    "Intention.List": "intentions",
    "Intention.Match": "intentions",
    "Internal.Changes": "times of recent changes",
    "Internal.NodeInfo": "details of the node",
    "Internal.Timeline": "timeline",
    "KVS.Get": "lost servers",
    "KVS.List": "keys",
    "KVS.ListKeys": "key names",
    "Operator.AutopilotGetConfiguration": "autopilot settings",
    "Operator.RaftGetConfiguration": "lost servers",
    "Operator.ReplicationStatus": "replication status",
    "Operator.ServerHealth": "health of the servers",
    "Override.List": "overrides",
    "Session.List": "sessions",
    "Session.NodeSessions": "sessions",
}
"""What a page lacks without the result of each method that it can do without."""


class Reason(Enum):
    """Why a read has no result, as a clause for the page."""

    BLOCKED = "this agent blocks the endpoint"
    FAILED = "the read failed or timed out"
    DENIED = "your token lacks permission"


@dataclass(slots=True)
class MissingReads:
    """A template must not describe the result of one of these methods as empty."""

    reasons: dict[str, Reason] = field(default_factory=dict[str, Reason])
    blocked_prefixes: set[str] = field(default_factory=set[str])
    """The entries of ``block_endpoints`` that have stopped a call."""

    def add(self, method: str, error: Exception) -> None:
        """Record a read's error, unless the servers merely lack the feature."""
        if isinstance(error, BlockedError):
            self.blocked_prefixes.add(error.prefix)
            self.reasons[method] = Reason.BLOCKED
        elif isinstance(error, PermissionDeniedError):
            self.reasons.setdefault(method, Reason.DENIED)
        elif not (
            isinstance(error, AclDisabledError | ConnectDisabledError)
            or is_unknown_method(error)
        ):
            self.reasons[method] = Reason.FAILED

    def why(self, method: str) -> str:
        """Return why a method has no result, or ``""`` if it has one."""
        return self.reasons[method].value if method in self.reasons else ""

    def is_unknown(self, *methods: str) -> bool:
        """Return whether one of the methods, or else any, has failed or was blocked.

        A denial does not count, because pages show only what the token can read.
        """
        reasons = map(self.reasons.get, methods or self.reasons)
        return any(reason in (Reason.BLOCKED, Reason.FAILED) for reason in reasons)

    @property
    def failed_parts(self) -> list[str]:
        """The names of the parts whose reads have failed or timed out."""
        failed = (m for m, reason in self.reasons.items() if reason is Reason.FAILED)
        return sorted({PARTS[method] for method in failed})
