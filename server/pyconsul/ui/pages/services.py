"""The service list, with failing services first, and the page of a single service."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from pyconsul.acl.permissions import BY_INSTANCE, NO_DATA
from pyconsul.types.coordinates import Coordinate, estimate_rtt
from pyconsul.types.errors import NotFoundError
from pyconsul.types.intentions import (
    NAMESPACE,
    Intention,
    IntentionMatchEntry,
    IntentionQueryMatch,
    precedence_key,
)
from pyconsul.types.internal import ServiceDump
from pyconsul.ui.filters import rank
from pyconsul.ui.models.check_ages import CheckAges, ages
from pyconsul.ui.models.failure_causes import check_summary
from pyconsul.ui.models.health import (
    Impact,
    Instance,
    Service,
    failing_checks,
    services,
    upstreams_by_service,
)
from pyconsul.ui.models.network_map import coordinates_by_node
from pyconsul.ui.models.overrides import read_overrides
from pyconsul.ui.models.timeline import read_timeline
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.tables import table
from pyconsul_client.mesh.intentions import DefaultPolicy, decide

RULE = 'service_prefix "" { policy = "read" }'
TABS = ("instances", "topology", "intentions", "tags")
"""The names of the tabs on a service's page in Consul's UI.

This UI shows them as sections of a single page.
"""


async def show(visit: PageRequest) -> Outcome:
    """List the services that the token can read."""
    dump: ServiceDump = await visit.read("Internal.ServiceDump", rule=RULE)
    visit.need(dump.rows, RULE)
    known = await ages(visit)

    def make() -> Mapping[str, Any]:
        by_name = services(dump.rows)
        shown = table(
            by_name.values(),
            visit.query,
            names=lambda service: (service.name,),
            sorts={
                "name": lambda service: service.name,
                "instances": lambda service: (len(service.instances), service.name),
                "changed": lambda service: (
                    -known.changed(service.checks),
                    service.name,
                ),
            },
            facts={
                "tag": lambda service: service.tags,
                "node": lambda service: service.nodes,
            },
            meta=_meta,
            state=lambda service: service.state,
            priority=lambda service: service.impact,
        )
        failing = [
            service for service in shown.rows if service.impact is not Impact.NONE
        ]
        return {
            "table": shown,
            "troubles": [_failing_row(service, known) for service in failing],
            "others": shown.rows[len(failing) :],
            "impacts": [shown.priorities[impact] for impact in Impact],
            "instances": sum(len(service.instances) for service in by_name.values()),
            "ages": known,
        }

    return TemplateResponse("services.html", make)


def _meta(service: Service) -> Iterator[tuple[str, str]]:
    for instance in service.instances:
        yield from (instance.row.service.meta or {}).items()
        yield from (instance.row.node.meta or {}).items()


def _failing_row(service: Service, known: CheckAges) -> Mapping[str, Any]:
    """Return the data that the service list page shows for one failing service.

    It includes the node and output of the service's worst health check, and the time at
    which the failure began.
    """
    check = failing_checks(service.worst_checks)[0]
    return {
        "service": service,
        "where": check.node if check.service_id else f"node {check.node}",
        "says": check_summary(check),
        "since": known.lasts(service.worst_checks, service.state),
    }


async def one_service(visit: PageRequest) -> Outcome:
    """Show a service's instances, failing checks, topology and intentions."""
    name = visit.names[0]
    visit.need_endpoint(f"health/service/{name}")
    dump: ServiceDump = await visit.read("Internal.ServiceDump", rule=RULE)
    known = await ages(visit)
    no_coordinates: Sequence[Coordinate] = ()
    coordinates = await visit.read_or(
        no_coordinates, "Coordinate.ListNodes", follow=False
    )
    rules = await _rules(visit, name)
    rows = dump.rows
    if not any(row.record.service.service == name for row in rows):
        raise NotFoundError(
            f'No instance of "{name}" is registered, or you lack permission to see it'
        )
    timeline = await read_timeline(visit, name)
    overrides = await read_overrides(visit, service=name)

    def make() -> Mapping[str, Any]:
        by_name = services(rows)
        service = by_name.get(name)
        if service is None:
            own = [row.record for row in rows if row.record.service.service == name]
            service = Service(name, [Instance(instance) for instance in own])
        at = coordinates_by_node(coordinates)
        is_local = visit.datacenter == visit.options.datacenter
        here = at.get(visit.options.node_name) if is_local else None
        away = {
            instance.row.node.node: estimate_rtt(here, at[instance.row.node.node])
            for instance in service.instances
            if here is not None and instance.row.node.node in at
        }
        called = upstreams_by_service(by_name)
        scope = "" if is_local else f"{visit.datacenter}."
        return {
            "service": service,
            "instances": sorted(
                service.instances,
                key=lambda instance: (rank(instance.state), instance.row.service.id),
            ),
            "bad": failing_checks,
            "away": away,
            "callers": [
                by_name[caller] for caller, some in called.items() if name in some
            ],
            "called": [
                (upstream, by_name.get(upstream)) for upstream in called.get(name, ())
            ],
            "rules": rules or (),
            "has_rules": rules is not None,
            "overrides": overrides,
            "decide": partial(_decide, rules or ()),
            "opens": visit.options.default_intention.allows,
            "timeline": timeline,
            "dns": f"{name}.service.{scope}{visit.options.dns_domain}",
            "ages": known,
        }

    return TemplateResponse("service.html", make)


async def _rules(visit: PageRequest, name: str) -> Sequence[Intention] | None:
    """Return a destination's intentions in precedence order, or ``None`` if unknown."""
    wanted = IntentionMatchEntry(partition=NAMESPACE, namespace=NAMESPACE, name=name)
    match = IntentionQueryMatch(type="destination", entries=[wanted])
    nothing: Sequence[Sequence[Intention]] = [[]]
    found = await visit.read_or(nothing, "Intention.Match", match=match)
    if found is nothing:
        return None
    return sorted(found[0], key=precedence_key) if found else ()


def _decide(rules: Sequence[Intention], source: str) -> Intention | None:
    """Return the first intention in ``rules`` whose source is ``source`` or ``*``.

    Return ``None`` if there is no such intention.
    """
    return decide(rules, source, DefaultPolicy()).intention


async def tab(visit: PageRequest) -> Outcome:
    """Redirect the URL of a service tab in Consul's UI to the matching page section."""
    name, part = visit.names
    part = part.split("/")[0]
    anchor = f"#{part}" if part in TABS else ""
    return Redirect(f"{visit.link('services', name)}{anchor}")


PAGES = (
    Page("services", show, menu="Services", place=20, acl=BY_INSTANCE),
    Page("services/{}", one_service, acl=BY_INSTANCE),
    Page("services/{}/*", tab, acl=NO_DATA),
)
