"""The page of one service instance: checks, addresses, tags, metadata and proxy."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul.acl.permissions import BY_INSTANCE, NO_DATA
from pyconsul.types.errors import NotFoundError
from pyconsul.types.internal import NodeInfo
from pyconsul.types.messages import Row
from pyconsul.types.overrides.records import selected_as
from pyconsul.types.records import CheckServiceNode
from pyconsul.ui.filters import check_state, rank
from pyconsul.ui.models.check_ages import ages
from pyconsul.ui.models.health import Instance, proxied_id
from pyconsul.ui.models.overrides import PageOverrides, read_overrides
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul_client.override_names import draining_rules

_DELETE = "pyconsul override delete "
_PLAIN_NAME = re.compile(r"[\w.-]+", re.ASCII)
_SECTIONS_BY_TAB = {
    "health-checks": "checks",
    "addresses": "addresses",
    "meta-data": "meta",
    "metadata": "meta",
    "upstreams": "proxy",
    "exposed-paths": "proxy",
}


async def show(visit: PageRequest) -> Outcome:
    """Show a service instance with its sidecar proxy."""
    name, node, service_id = visit.names
    infos: Sequence[NodeInfo] = await visit.read("Internal.NodeInfo", node=node)
    # Unlike the URL, a filter is case-sensitive.
    spelled = infos[0].node if infos else ""
    rows: Sequence[Row] = await visit.read(
        "Health.ServiceNodes",
        service_name=name,
        filter=f'Node.Node == "{spelled}"' if _PLAIN_NAME.fullmatch(spelled) else "",
    )
    record = _find(rows, node, service_id)
    if record is None:
        raise NotFoundError(
            f'Instance "{service_id}" of "{name}" is not registered on node "{node}", '
            "or you lack permission to see it"
        )
    instance = Instance(record, _sidecar(record, infos))
    known = await ages(visit, instance.checks)
    service, selected_id = selected_as(record.service)
    overrides = await read_overrides(
        visit,
        service=service,
        node=record.node.node,
        service_id=selected_id,
        checks=record.checks,
    )

    def make() -> Mapping[str, Any]:
        maint = _maint_commands(instance, overrides)
        return {
            "instance": instance,
            "checks": sorted(
                instance.checks,
                key=lambda check: (rank(check.status), not check.service_id),
            ),
            "proxied": proxied_id(record.service),
            "maint": maint,
            "is_remote": all(command.startswith(_DELETE) for command in maint),
            "overrides": overrides,
            "ages": known,
        }

    return TemplateResponse("instance.html", make)


def _maint_commands(instance: Instance, overrides: PageOverrides) -> list[str]:
    """Return the commands that end the instance's maintenance mode, or start it."""

    def command(action: str, service_id: str) -> str:
        flag = f" -service={shlex.quote(service_id)}" if service_id else ""
        return f"pyconsul maint -{action}{flag}"

    commands: list[str] = []
    rules = {one.rule.name for one in overrides.rules if one.rule.drain}
    for check in instance.checks:
        if names := draining_rules(check.check_id, check.output):
            rules.update(names)
        elif check_state(check) == "maintenance":
            commands.append(command("disable", check.service_id))
    if instance.state == "maintenance":
        commands += (_DELETE + shlex.quote(name) for name in sorted(rules))
    return commands or [command("enable", instance.row.service.id)]


def _find(rows: Sequence[Row], node: str, service_id: str) -> CheckServiceNode | None:
    """Return the service instance in ``rows`` that has this node and service ID.

    Return ``None`` if there is no such instance. Node names are case-insensitive.
    """
    for row in rows:
        instance: CheckServiceNode = row.record
        if (
            instance.service.id == service_id
            and instance.node.node.lower() == node.lower()
        ):
            return instance
    return None


def _sidecar(
    record: CheckServiceNode, infos: Sequence[NodeInfo]
) -> CheckServiceNode | None:
    own = record.service
    for info in infos:
        for service in info.services:
            if service.is_proxy_for(own.service) and proxied_id(service) == own.id:
                checks = [
                    check for check in info.checks if check.service_id == service.id
                ]
                return CheckServiceNode(
                    node=record.node, service=service, checks=checks
                )
    return None


async def tab(visit: PageRequest) -> Outcome:
    """Redirect a URL of Consul's UI to the matching section of the instance page.

    Consul's UI has a separate URL for each tab of a service instance.
    """
    name, node, service_id, rest = visit.names
    section = _SECTIONS_BY_TAB.get(rest.split("/")[0])
    address = visit.link("services", name, "instances", node, service_id)
    return Redirect(f"{address}#{section}" if section else address)


PAGES = (
    Page("services/{}/instances/{}/{}", show, acl=BY_INSTANCE),
    Page("services/{}/instances/{}/{}/*", tab, acl=NO_DATA),
)
