"""Look up what local services and checks belong to, for ACL checks on writes."""

from __future__ import annotations

from collections.abc import Collection

from pyconsul.acl.record_writes import RecordKey, RecordKind
from pyconsul.agent.local.state import CONSUL_SERVICE_ID, LocalState


class LocalOwners:
    """Finds what a local record belongs to, for ACL checks; implements ``Owners``.

    A service ID belongs to a service name, and a check belongs to a service ID.

    IDs are also matched case-insensitively, because the catalog ignores case. A new
    local ID would replace, and later remove, every catalog record whose ID differs from
    it only by case.
    """

    def __init__(self, local: LocalState) -> None:
        self._local = local

    def owners(self, key: RecordKey) -> Collection[str]:
        """Return the names that the existing local records matching ``key`` belong to.

        These are service names for a service key, service IDs for a check key, and the
        node name for a node key.
        """
        if key.kind is RecordKind.SERVICE:
            return self._service_names(key.name)
        if key.kind is RecordKind.CHECK:
            return self._service_ids(key.name)
        return (self._local.options.node,)

    def _service_names(self, service_id: str) -> list[str]:
        if (service := self._local.service(service_id)) is not None:
            return [service.service]
        folded = service_id.lower()
        if folded == CONSUL_SERVICE_ID:  # The leader registers this service.
            return [CONSUL_SERVICE_ID]
        services = self._local.services().values()
        return [one.service for one in services if one.id.lower() == folded]

    def _service_ids(self, check_id: str) -> list[str]:
        if (check := self._local.check(check_id)) is not None:
            return [check.service_id]
        folded, checks = check_id.lower(), self._local.checks().values()
        return [one.service_id for one in checks if one.check_id.lower() == folded]
