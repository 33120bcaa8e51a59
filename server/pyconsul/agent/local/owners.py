"""Find the service or node whose ACL rules protect a record on this agent.

A request needs write permission for that service or node to overwrite the record.
"""

from __future__ import annotations

from collections.abc import Collection

from pyconsul.acl.record_writes import RecordKey, RecordKind
from pyconsul.agent.local.state import CONSUL_SERVICE_ID, LocalState


class LocalOwners:
    """Finds the service or node that a local record belongs to, for ACL checks.

    A service ID belongs to a service name, and a check belongs to a service ID. This
    class implements the ``Owners`` interface.

    IDs are also matched case-insensitively, because the catalog ignores case. A new
    local ID would replace, and later remove, every catalog record whose ID differs from
    it only by case.
    """

    def __init__(self, local: LocalState) -> None:
        self._local = local

    def owners(self, key: RecordKey) -> Collection[str]:
        """Return the services or the node that the local records matching ``key``
        belong to.

        If ``key`` is a service ID, the result holds service names. If it is a check ID,
        the result holds service IDs. If it is a node, the result holds the node name.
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
