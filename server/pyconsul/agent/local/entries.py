"""The agent's local state records, and the RPCs that sync them to the catalog."""

from __future__ import annotations

import msgspec

from pyconsul.types.messages import DeregisterRequest, RegisterRequest
from pyconsul.types.records import HealthCheck, NodeService
from pyconsul_support.redaction import SecretStr, hide_secrets


@hide_secrets
class ServiceEntry(msgspec.Struct):
    """A local service, its ACL token, and whether it is in sync with the catalog."""

    service: NodeService
    token: SecretStr = ""
    in_sync: bool = False
    deleted: bool = False
    denied: bool = False
    """Whether ACLs denied the latest registration, so that the catalog differs."""
    awaits_tags: bool = False
    """Whether the catalog's tags must be read before the service is sent again."""
    has_catalog_tags: bool = False

    def adopt_tags(self, remote: NodeService) -> None:
        """Use the catalog's tags if the service has ``enable_tag_override``."""
        # A registration that has not been sent yet can add the first tags.
        is_sent = (self.in_sync or self.awaits_tags) and remote.enable_tag_override
        if self.service.enable_tag_override and (is_sent or remote.tags is not None):
            self.service = msgspec.structs.replace(self.service, tags=remote.tags)
            self.has_catalog_tags = True
        self.awaits_tags = False


@hide_secrets
class CheckEntry(msgspec.Struct):
    """A local check, its ACL token, and whether it is in sync with the catalog.

    ``critical_since`` is when the check became critical. A change of only the check's
    output is synced after a delay, and ``defer_until`` is when that delay ends.
    """

    check: HealthCheck
    token: SecretStr = ""
    in_sync: bool = False
    deleted: bool = False
    critical_since: float | None = None
    defer_until: float | None = None
    had_output: bool = False
    denied: bool = False
    needs_service: bool = False
    """Whether the servers have rejected an update that omitted the check's service."""


class CheckEntries(dict[str, CheckEntry]):
    """Check entries by check ID, with a secondary index by service ID."""

    def __init__(self) -> None:
        super().__init__()
        self._of: dict[str, dict[str, CheckEntry]] = {}

    def of(self, service_id: str) -> dict[str, CheckEntry]:
        """Return a service's check entries by check ID; do not modify the result.

        An empty ``service_id`` selects the node checks.
        """
        return self._of.get(service_id, {})

    def __setitem__(self, key: str, entry: CheckEntry) -> None:
        if key in self:
            del self[key]
        super().__setitem__(key, entry)
        self._of.setdefault(entry.check.service_id, {})[key] = entry

    def __delitem__(self, key: str) -> None:
        service_id = self[key].check.service_id
        super().__delitem__(key)
        del self._of[service_id][key]
        if not self._of[service_id]:
            del self._of[service_id]


class Spellings:
    """A set of service or check IDs that finds the IDs that differ only by case.

    The catalog treats such IDs as the same ID.
    """

    def __init__(self) -> None:
        self._ids: dict[str, tuple[str, ...]] = {}

    def add(self, name: str) -> None:
        """Add an ID."""
        self._ids[name.lower()] = (*self.others(name), name)

    def discard(self, name: str) -> None:
        """Remove an ID if it is present."""
        if others := self.others(name):
            self._ids[name.lower()] = others
        else:
            self._ids.pop(name.lower(), None)

    def others(self, name: str) -> tuple[str, ...]:
        """Return the IDs in the set that differ from ``name`` only by case."""
        return tuple(
            other for other in self._ids.get(name.lower(), ()) if other != name
        )

    def conflicts(self) -> list[tuple[str, ...]]:
        """Return the groups of IDs that differ only by case."""
        return [group for group in self._ids.values() if len(group) > 1]


class Step(msgspec.Struct, frozen=True):
    """One RPC that syncs local services, checks or node information to the catalog."""

    method: str
    args: RegisterRequest | DeregisterRequest
    what: str
    service: ServiceEntry | None = None
    service_seen: NodeService | None = None
    checks: tuple[tuple[CheckEntry, HealthCheck], ...] = ()
    node: bool = False

    def entries(self) -> list[ServiceEntry | CheckEntry | None]:
        """Return the local services and checks that this RPC syncs to the catalog.

        If the RPC also syncs the agent's node, the list starts with ``None``, which
        stands for the node.
        """
        entries: list[ServiceEntry | CheckEntry | None] = []
        if self.node:
            entries.append(None)
        if self.service is not None:
            entries.append(self.service)
        entries.extend(check for check, _ in self.checks)
        return entries

    def permission(self, node: str) -> str:
        """Return the ACL permission that this sync RPC needs, such as
        ``service:write:web``.

        The string has the syntax that ``pyconsul acl explain`` accepts.
        """
        name = self.service.service.service if self.service else ""
        for _, check in self.checks:
            name = name or check.service_name
        return f"service:write:{name}" if name else f"node:write:{node}"

    def keys(self) -> set[str]:
        """Return a key for each node, service and check that this RPC affects.

        RPCs that share a key must run in order. The keys are lowercase, because the
        catalog ignores case.
        """
        keys = {"node"} if self.node else set[str]()
        if self.service is not None:
            keys.add("service:" + self.service.service.id.lower())
        for _, check in self.checks:
            keys.add("check:" + check.check_id.lower())
            if check.service_id:
                keys.add("service:" + check.service_id.lower())
        return keys
