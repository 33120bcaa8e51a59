"""Lists the selected nodes and their checks, completely or not at all."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from pyconsul_client.blocking.trust import Trust
from pyconsul_client.caller import Caller, Found, Read
from pyconsul_client.client import Client
from pyconsul_client.errors import ApiError, ClientError
from pyconsul_client.records import AgentService, CatalogNode

from .checks import RULE_PREFIX, Check, is_alive
from .nodes import matches, nodes_with_service
from .plan import Plan

T = TypeVar("T")
_CONSISTENT = Read(consistent=True)
_ANONYMOUS_ID = b"00000000-0000-0000-0000-000000000002"
_FILTERED_NODES = 16
"""The largest batch whose health is read with a filter."""


class _Entry(msgspec.Struct, frozen=True, rename="pascal"):
    node: CatalogNode
    service: AgentService
    checks: list[Check] | None = None


@dataclass
class Target:
    """A selected node's instances of ``-service-name``, and the checks that count."""

    instances: int = 0
    checks: list[Check] = field(default_factory=list[Check])


@dataclass(frozen=True)
class Instance:
    """An instance of ``-service-name``."""

    node: str
    tags: frozenset[str]
    """Its tags in lower case, and ``""``."""
    checks: list[Check]
    is_selected: bool


@dataclass
class Survey:
    """The present state of the selected nodes, and of the rest of their service."""

    targets: dict[str, Target]
    instances: list[Instance] = field(default_factory=list[Instance])
    absent: dict[str, list[Check]] = field(default_factory=dict[str, list[Check]])
    """The node checks of each selected or drained node that lacks its instances."""
    selected_tags: frozenset[str] = frozenset()
    """The tags that a selected instance has had during the run."""


class Selection:
    """The nodes of one run. Its methods raise ClientError."""

    def __init__(self, client: Client, plan: Plan) -> None:
        self.targets: dict[str, Target] = {}
        self.earlier_drains: dict[str, list[str]] = {}
        """The overrides that earlier runs have left for the service, by node."""
        self.stranded: set[str] = set()
        """The nodes with such an override and a live agent, but without an instance."""
        self.gone: set[str] = set()
        """The nodes with such an override, but without an agent or instance."""
        self.stranded_in_maintenance: set[str] = set()
        """The stranded nodes with another drain, which no check can show."""
        self._client = client
        self._caller = Caller(client.transport, client.options)
        self._plan = plan
        self._excluded: set[tuple[str, str]] = set()
        """The unselected instances. An instance with a new ID counts as selected."""
        self._selected_tags: set[str] = set()

    async def load(self) -> None:
        """List the nodes, and store them in ``targets``."""
        found = await (self._instances() if self._plan.service else self._nodes())
        patterns = self._plan.patterns
        self.targets = {n: found[n] for n in found if matches(patterns, "node", [n])}

    async def survey(self, how: Read) -> Found[Survey]:
        """Read all selected nodes and, with ``-service-name``, the whole service."""
        if not self._plan.service:
            found = await self._checks(how)
            return found.with_value(Survey(self._whole(found)))
        entries = await self._entries(how)
        targets = self._by_node(self._whole(entries))
        instances = list(map(self._instance, entries.value))
        self._selected_tags.update(*(one.tags for one in instances if one.is_selected))
        missing = (self.targets.keys() | self.earlier_drains.keys()) - targets.keys()
        absent = await self._node_checks(missing)
        tags = frozenset(self._selected_tags)
        return entries.with_value(Survey(targets, instances, absent, tags))

    async def current(
        self, nodes: Collection[str], how: Read
    ) -> Found[dict[str, Target]]:
        """Read the present instances and checks of some nodes."""
        is_plain = all(node.isascii() for node in nodes)
        if len(nodes) <= _FILTERED_NODES and is_plain:
            selector = "Node.Node" if self._plan.service else "Node"
            terms = (f"{selector} == {json.dumps(node)}" for node in nodes)
            how = replace(how, filter=" or ".join(terms))
        if self._plan.service:
            entries = await self._entries(how)
            return entries.with_value(self._by_node(self._whole(entries)))
        checks = await self._checks(how)
        return checks.with_value(self._whole(checks))

    async def reject_anonymous(self) -> None:
        """Fail if ACLs apply and the requests have no token."""
        if self._client.options.token not in ("", "anonymous"):
            return
        # The agent might add its default token. Without ACLs, the status is 401.
        response = await self._caller.send("GET", "/v1/acl/token/self")
        is_token = response.status == 200 and _ANONYMOUS_ID not in response.body
        if response.status != 401 and not is_token:
            raise ClientError(
                "ACLs hide nodes from anonymous requests without notice. Set "
                "CONSUL_HTTP_TOKEN or -token-file."
            )

    async def _instances(self) -> dict[str, Target]:
        plan = self._plan
        # With a filter, Consul does not always report that ACLs hid something.
        every = chosen = self._whole(await self._entries(_CONSISTENT))
        if plan.filter:
            how = replace(_CONSISTENT, filter=plan.filter)
            chosen = self._whole(await self._entries(how))
        chosen = [
            entry
            for entry in chosen
            if matches(plan.patterns, "service", [entry.service.id])
            and matches(plan.patterns, "tag", entry.service.tags or ())
        ]
        self._excluded = set(map(_identity, every)) - set(map(_identity, chosen))
        targets = self._by_node(chosen)
        if plan.healthy_for is not None or "node" in plan.patterns:
            await self._find_earlier_drains({entry.node.node for entry in every})
        # Other filters cannot be evaluated for an instance that is missing.
        if "node" in plan.patterns and not plan.filters_instances:
            targets |= {node: Target() for node in self.stranded}
        return targets

    async def _find_earlier_drains(self, registered: set[str]) -> None:
        # The checks do not suffice, because an agent's maintenance check hides a drain.
        service = self._plan.service
        try:
            rules = await self._client.override.list(service=service, how=_CONSISTENT)
        except ApiError as error:
            if self._plan.drain is None or lacks_overrides(error):
                return
            raise
        drains = defaultdict[str, list[str]](list)
        for rule in rules.value:
            is_of_run = rule.name.startswith(RULE_PREFIX) and rule.drain
            if is_of_run and rule.service and rule.node:
                drains[rule.node].append(rule.name)
        self.earlier_drains = dict(drains)
        missing = drains.keys() - registered
        checks = await self._node_checks(missing)
        self.stranded = {node for node in checks if is_alive(checks[node])}
        self.gone = missing - self.stranded
        for node in self.stranded:
            rules = await self._client.override.list(node=node, how=_CONSISTENT)
            if any(
                rule.drain
                and not rule.name.startswith(RULE_PREFIX)
                and rule.service.lower() in ("", service.lower())
                for rule in rules.value
            ):
                self.stranded_in_maintenance.add(node)

    async def _node_checks(self, nodes: set[str]) -> dict[str, list[Check]]:
        if not nodes:
            return {}
        # ACLs might hide the nodes of other services, which do not matter here.
        found = await self._checks(replace(_CONSISTENT, filter='ServiceID == ""'))
        return {node: found.value[node].checks for node in nodes & found.value.keys()}

    def _instance(self, entry: _Entry) -> Instance:
        node = entry.node.node
        tags = frozenset(tag.lower() for tag in ("", *(entry.service.tags or ())))
        is_selected = node in self.targets and _identity(entry) not in self._excluded
        return Instance(node, tags, entry.checks or [], is_selected)

    async def _nodes(self) -> dict[str, Target]:
        plan, client = self._plan, self._client
        nodes = self._whole(await client.catalog.nodes(_CONSISTENT))
        if plan.filter:
            how = replace(_CONSISTENT, filter=plan.filter)
            nodes = self._whole(await client.catalog.nodes(how))
        names = {node.node for node in nodes}
        if "service" in plan.patterns:
            found = await nodes_with_service(client, plan.patterns, _CONSISTENT)
            names &= self._whole(found)
        health: dict[str, Target] = {}
        if plan.healthy_for is not None:
            health = self._whole(await self._checks(_CONSISTENT))
        elif plan.is_dry_run:
            health = (await self._checks(_CONSISTENT)).value
        return {name: health.get(name, Target()) for name in names}

    async def _entries(self, how: Read) -> Found[list[_Entry]]:
        path = f"/v1/health/service/{self._plan.service}"
        decoder = msgspec.json.Decoder(list[_Entry])
        return await self._caller.read(path, decoder, (), how)

    async def _checks(self, how: Read) -> Found[dict[str, Target]]:
        decoder = msgspec.json.Decoder(list[Check])
        found = await self._caller.read("/v1/health/state/any", decoder, (), how)
        targets = defaultdict[str, Target](Target)
        for check in found.value:
            targets[check.node].checks.append(check)
        return found.with_value(dict(targets))

    def _by_node(self, entries: list[_Entry]) -> dict[str, Target]:
        targets = defaultdict[str, Target](Target)
        for entry in entries:
            if _identity(entry) not in self._excluded:
                target = targets[entry.node.node]
                target.instances += 1
                target.checks += entry.checks or ()
        return dict(targets)

    def _whole(self, found: Found[T]) -> T:
        # Without a token of its own, the client distrusts every empty result.
        is_partial = found.trust is Trust.PARTIAL and found.value
        if is_partial or found.trust is Trust.UNKNOWN:
            service = self._plan.service
            needed = (
                f'service:read on "{service}" and node:read on all of its nodes'
                if service
                else "node:read on all nodes, and with -service or -healthy-for also "
                "service:read on all services"
            )
            raise ClientError(f"ACLs hide some results. The token needs {needed}.")
        return found.value


def lacks_overrides(error: ApiError) -> bool:
    """Return whether an error shows that the agent or its servers have no overrides."""
    return error.status == 404 or "can't find" in error.text


def _identity(entry: _Entry) -> tuple[str, str]:
    return entry.node.node, entry.service.id
