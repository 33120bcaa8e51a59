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
from pyconsul_client.errors import ClientError
from pyconsul_client.records import AgentService, CatalogNode, HealthCheck

from .nodes import matches, nodes_with_service
from .plan import Plan

T = TypeVar("T")
_CONSISTENT = Read(consistent=True)
_ANONYMOUS_ID = b"00000000-0000-0000-0000-000000000002"
_FILTERED_NODES = 16
"""The largest batch whose health is read with a filter."""


class Check(HealthCheck, frozen=True, kw_only=True):
    """A health check with the timings that its agent reports."""

    interval: str = ""
    timeout: str = ""


class _Entry(msgspec.Struct, frozen=True, rename="pascal"):
    node: CatalogNode
    service: AgentService
    checks: list[Check] | None = None


@dataclass
class Target:
    """A selected node's instances of ``-service-name``, and the checks that count."""

    instances: int = 0
    checks: list[Check] = field(default_factory=list[Check])


class Selection:
    """The nodes of one run. Its methods raise ClientError."""

    def __init__(self, client: Client, plan: Plan) -> None:
        self.targets: dict[str, Target] = {}
        self.serving = defaultdict[str, set[str]](set)
        """All nodes with a healthy instance, by tag. Every instance has the tag ""."""
        self._client = client
        self._caller = Caller(client.transport, client.options)
        self._plan = plan
        self._excluded: set[tuple[str, str]] = set()
        """The unselected instances. An instance with a new ID counts as selected."""

    async def load(self) -> None:
        """List the nodes, and store them in ``targets``."""
        await self._reject_anonymous()
        found = await (self._instances() if self._plan.service else self._nodes())
        patterns = self._plan.patterns
        self.targets = {n: found[n] for n in found if matches(patterns, "node", [n])}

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

    async def _reject_anonymous(self) -> None:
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
        for entry in every:
            if all(check.status != "critical" for check in entry.checks or ()):
                for tag in ("", *(entry.service.tags or ())):
                    self.serving[tag.lower()].add(entry.node.node)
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
        return self._by_node(chosen)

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


def _identity(entry: _Entry) -> tuple[str, str]:
    return entry.node.node, entry.service.id
