"""The part of ``Internal.ServiceDump`` that shows how failures affect the services.

It has each instance with a check that is not passing, together with its sidecar. Each
service of those instances also gets one healthy instance if it has any, which tells a
degraded service from one that is down.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice

from pyconsul.acl.authorizer import Authorizer
from pyconsul.lib.timeslice import SlicedWork, for_each
from pyconsul.state.memdb.watch import InstanceKey
from pyconsul.state.tables.catalog import Catalog
from pyconsul.state.tables.catalog_rows import Instance, InstanceGroup
from pyconsul.types.internal import ServiceDump
from pyconsul.types.messages import Row
from pyconsul.types.records import HealthCheck

_PROXY = "connect-proxy"


def affected_dump(
    catalog: Catalog, failing: Iterable[Row], authz: Authorizer
) -> SlicedWork[ServiceDump]:
    """Select the readable instances for the ``failing`` checks, and count services."""
    selection = _Selection(catalog, authz)
    yield from for_each(failing, selection.add_check)
    yield from for_each([*catalog.groups.values()], selection.add_service)
    rows: list[Row] = []
    chosen = [selection.chosen[key] for key in sorted(selection.chosen)]
    yield from for_each(chosen, lambda instance: rows.append(instance.check_row()))
    return ServiceDump(rows, [], selection.service_count)


class _Selection:
    def __init__(self, catalog: Catalog, authz: Authorizer) -> None:
        self._catalog, self._authz = catalog, authz
        self._names: set[str] = set()
        self.chosen: dict[InstanceKey, Instance] = {}
        self.service_count = 0

    def add_check(self, row: Row) -> None:
        """Choose the instances that a failing check affects."""
        check: HealthCheck = row.record
        entry = self._catalog.nodes.get(self._catalog.scope.node_key(check.node))
        if entry is None:
            return
        if not check.service_id:
            self._choose(entry.instances.values())
        elif (instance := entry.instance(check.service_id)) is not None:
            self._choose(self._with_sidecars(self._proxied(instance) or instance))

    def add_service(self, group: InstanceGroup) -> None:
        """Count a service, and choose a healthy instance if failures affect it."""
        listed = (
            instance
            for instance in group.ordered()
            if self._can_read(instance) and self._proxied(instance) is None
        )
        if (first := next(listed, None)) is None:
            return
        self.service_count += 1
        if first.svc.service.lower() in self._names:
            healthy = (i for i in chain([first], listed) if i.key not in self.chosen)
            self._choose([*islice(healthy, 1)])

    def _choose(self, instances: Iterable[Instance]) -> None:
        for instance in filter(self._can_read, instances):
            self.chosen[instance.key] = instance
            self._names.add(instance.svc.service.lower())

    def _with_sidecars(self, instance: Instance) -> Iterator[Instance]:
        yield instance
        if self._catalog.connect:
            neighbours = instance.node_entry.instances.values()
            yield from (one for one in neighbours if self._proxied(one) is instance)

    def _proxied(self, sidecar: Instance) -> Instance | None:
        """Return the readable instance with which the UI shows a sidecar."""
        if sidecar.svc.kind != _PROXY:
            return None
        wanted = sidecar.svc.proxy_config.destination_service_id
        found = sidecar.node_entry.instance(wanted)
        if found is None or found.svc.id != wanted or found.svc.kind == _PROXY:
            return None
        is_own = sidecar.svc.is_proxy_for(found.svc.service)
        return found if is_own and self._can_read(found) else None

    def _can_read(self, instance: Instance) -> bool:
        authz = self._authz
        return authz.allows_all or (
            authz.service_read(instance.svc.service)
            and authz.node_read(instance.node_entry.node.node)
        )
