"""The part of ``Internal.ServiceDump`` that the page of one service shows.

It has all instances and sidecars of the service, of its upstreams, and of the services
whose sidecars name it as an upstream.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain

from pyconsul.acl.authorizer import Authorizer
from pyconsul.lib.timeslice import value_or_lazy
from pyconsul.state.memdb.watch import Cell, Read
from pyconsul.state.tables.catalog import DOWNSTREAMS_CELL_PREFIX, Catalog
from pyconsul.state.tables.catalog_rows import Instance, InstanceGroup, upstream_keys
from pyconsul.state.tables.catalog_scans import Scan
from pyconsul.types.catalog_keys import ServiceKey
from pyconsul.types.messages import Row
from pyconsul.types.records import NodeService


def read_neighbours(catalog: Catalog, service: str, authz: Authorizer) -> Read:
    """Return the rows in the order of the whole dump, without filtering them by ACL.

    Only readable proxies connect two services, so the rows reveal no hidden upstream.
    """
    key_of = catalog.scope.service_key
    own = key_of(service)
    keys = {own}
    for proxy in _proxies(catalog.connect.get(own), authz):
        keys |= upstream_keys(proxy, catalog.scope)
    callers = _proxies(catalog.downstreams.get(own), authz)
    keys.update(key_of(proxy.proxy_destination) for proxy in callers)
    # A proxy is shown as a service only if the instance that it serves is missing.
    for key in [*keys] if catalog.connect else ():
        proxies = _proxies(catalog.groups.get(key), authz)
        keys.update(key_of(proxy.proxy_destination) for proxy in proxies)
    scan = Scan[Instance, Row](Instance.check_row, lambda e: e.instances.values())
    catalog.scans.add(scan)
    rows = value_or_lazy(scan.run(_instances(catalog, keys)))
    # No narrower index rises when the last proxy of a caller drops the upstream.
    index = catalog.table_read(None, "services").index
    cell = Cell(catalog.journal.watch.tables, DOWNSTREAMS_CELL_PREFIX + own)
    read = Read(rows, index, (cell,), cacheable=False)
    for key in keys:
        read.depend_on(catalog.service_read(None, key))
        read.depend_on(catalog.service_read(None, key, connect=True))
    return read


def _proxies(group: InstanceGroup | None, authz: Authorizer) -> Iterator[NodeService]:
    for instance in group.members.values() if group else ():
        service = instance.svc
        if service.kind == "connect-proxy" and (
            authz.allows_all
            or (
                authz.service_read(service.service)
                and authz.node_read(instance.node_entry.node.node)
            )
        ):
            yield service


def _instances(catalog: Catalog, keys: set[ServiceKey]) -> Iterable[Instance]:
    """Return the instances and sidecars of services, sorted by service, node and ID."""
    lists = {key: group.ordered() for key in keys if (group := catalog.groups.get(key))}
    sidecars: dict[ServiceKey, list[Instance]] = {}
    for group in filter(None, map(catalog.connect.get, keys)):
        for instance in group.ordered():
            key = catalog.scope.service_key(instance.svc.service)
            sidecars.setdefault(key, []).append(instance)
    for key in sidecars.keys() - lists.keys():
        lists[key] = sorted(sidecars[key], key=lambda instance: instance.key)
    return chain.from_iterable(lists[key] for key in sorted(lists))
