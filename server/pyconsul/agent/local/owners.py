"""Look up the service or node that a record on this agent belongs to, for ACLs.

For example, overwriting an instance of ``web`` requires ``service:write`` on ``web``.
"""

from __future__ import annotations

from collections.abc import Collection

from pyconsul.acl.envoy_overrides import Overrides
from pyconsul.acl.record_writes import RecordKey, RecordKind
from pyconsul.agent.local.state import CONSUL_SERVICE_ID, LocalState
from pyconsul.types.records import NodeService


class LocalOwners:
    """Looks up which service or node a local record belongs to, for ACL checks.

    This class implements the ``Owners`` interface. It maps a service ID such as
    ``web-1`` to the service name ``web``, and a check ID to the ID of the check's
    service. IDs are case-insensitive, as in the catalog. Otherwise a client could
    overwrite or remove ``web-1`` in the catalog by registering ``WEB-1``.
    """

    def __init__(self, local: LocalState) -> None:
        self._local = local

    def owners(self, key: RecordKey) -> Collection[str]:
        """Return the names that decide ACL access to the local record ``key``.

        For a service instance, the result holds its service name. For a health check,
        it holds the ID of the check's service. For a node, it holds this
        agent's node name. Records whose IDs differ from ``key`` only by case are
        included.
        """
        if key.kind is RecordKind.SERVICE:
            return self._service_names(key.name)
        if key.kind is RecordKind.CHECK:
            return self._service_ids(key.name)
        if key.kind is RecordKind.VIRTUAL_IP:
            return ()  # The leader checks the address when the agent syncs.
        return (self._local.options.node,)

    def approved_overrides(self, node: str, service: NodeService) -> Overrides:
        """Return no Envoy overrides, so that the agent API checks every one."""
        return set()

    def _service_names(self, service_id: str) -> list[str]:
        if (service := self._local.service(service_id)) is not None:
            return [service.service]
        folded = service_id.lower()
        if folded == CONSUL_SERVICE_ID:  # The leader registers this service.
            return [CONSUL_SERVICE_ID]
        services = self._local.services().values()
        return [entry.service for entry in services if entry.id.lower() == folded]

    def _service_ids(self, check_id: str) -> list[str]:
        if check := self._local.check(check_id):
            return [check.service_id]
        folded, checks = check_id.lower(), self._local.checks().values()
        return [
            entry.service_id for entry in checks if entry.check_id.lower() == folded
        ]
