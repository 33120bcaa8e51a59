"""The service list, with failing services first, and the page of a single service."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any
from urllib.parse import quote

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
from pyconsul.types.messages import Row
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
from pyconsul.ui.rendering import in_thread
from pyconsul.ui.tables import table
from pyconsul_client.mesh.intentions import DefaultPolicy, decide

RULE = 'service_prefix "" { policy = "read" }'
INSTANCES_SHOWN = 200
TABS = ("instances", "topology", "intentions", "tags")
"""The names of the tabs on a service's page in Consul's UI.

This UI shows them as sections of a single page.
"""
_PLACEHOLDER = re.compile(r"{{\s*(Datacenter|Service\.(Name|Namespace|Partition))\s*}}")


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
    # Consul and earlier releases return all instances.
    dump: ServiceDump = await visit.read(
        "Internal.ServiceDump", rule=RULE, only_around=name
    )
    by_name = await in_thread(lambda: services(dump.rows))
    service = by_name.get(name) or await in_thread(lambda: _proxies(dump.rows, name))
    instances = await in_thread(lambda: sorted(service.instances, key=_worst_first))
    known = await ages(visit, service.checks)
    is_local = visit.datacenter == visit.options.datacenter
    away = await _round_trips(visit, instances[:INSTANCES_SHOWN]) if is_local else {}
    rules = await _rules(visit, name)
    timeline = await read_timeline(visit, name)
    overrides = await read_overrides(visit, service=name)

    def make() -> Mapping[str, Any]:
        called = upstreams_by_service(by_name)
        scope = "" if is_local else f"{visit.datacenter}."
        return {
            "service": service,
            "instances": instances,
            "shown": INSTANCES_SHOWN,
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
            "dashboard": _dashboard_url(visit, name),
            "dns": f"{name}.service.{scope}{visit.options.dns_domain}",
            "ages": known,
        }

    return TemplateResponse("service.html", make)


def _dashboard_url(visit: PageRequest, name: str) -> str:
    """Fill in ``ui_config.dashboard_url_templates.service``, which can be empty."""
    values = {"Service.Name": name, "Datacenter": visit.datacenter}
    return _PLACEHOLDER.sub(
        lambda match: quote(values.get(match[1], ""), "", errors="surrogateescape"),
        visit.options.service_dashboard_url,
    )


def _proxies(rows: Sequence[Row], name: str) -> Service:
    """Return a service whose instances are all shown as the sidecars of others."""
    own = [Instance(row.record) for row in rows if row.record.service.service == name]
    if not own:
        raise NotFoundError(
            f'No instance of "{name}" is registered, or you lack permission to see it'
        )
    return Service(name, own)


def _worst_first(instance: Instance) -> tuple[int, str]:
    return rank(instance.state), instance.row.service.id


async def _round_trips(
    visit: PageRequest, instances: Sequence[Instance]
) -> dict[str, float]:
    """Return the estimated RTT from this agent to the instances' nodes."""
    own = visit.options.node_name
    nodes = {instance.row.node.node for instance in instances}
    coordinates = await visit.read_or(
        list[Coordinate](),
        "Coordinate.ListNodes",
        follow=False,
        only_nodes=sorted({own, *nodes}),
    )
    at = await in_thread(lambda: coordinates_by_node(coordinates))
    if own not in at:
        return {}
    return {node: estimate_rtt(at[own], at[node]) for node in nodes if node in at}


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
