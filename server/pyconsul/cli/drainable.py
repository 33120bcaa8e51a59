"""``pyconsul wait -drainable``: whether other nodes can serve in place of one."""

from __future__ import annotations

from collections import defaultdict

import msgspec

from pyconsul.cli.agent_client import AgentClient, AgentResponse
from pyconsul.cli.errors import CommandError
from pyconsul.types.errors import is_unknown_method
from pyconsul_client.blocking.trust import Trust, trust_of
from pyconsul_client.records import HealthCheck, Override, ServiceEntry
from pyconsul_client.serving import (
    Pools,
    added_tags,
    drained_without_instance,
    is_alive,
    is_sidecar_of,
)


class Drainable:
    """Applies the rule of the last serving instance to one node."""

    def __init__(self, client: AgentClient, node: str) -> None:
        self._client = client
        self._node = node

    def check_visible(self, listing: AgentResponse) -> None:
        """Raise CommandError if ACLs have filtered the list of the node's services."""
        what = f"services of the node {self._node}"
        _require_complete(
            listing, what, "service:read on them, unless you pass -service"
        )

    def check(self, service: str) -> None:
        """Raise CommandError if the node has the service's last serving instance."""
        if not (entries := self._entries("service", service)):
            return
        rules = self._rules(service)
        pools, proxies = (
            Pools(added_tags(rules)),
            defaultdict[str, list[ServiceEntry]](list),
        )
        for proxy in self._entries("connect", service):
            proxies[proxy.node.node].append(proxy)
        for one in entries:
            near = proxies[one.node.node]
            sidecars = (
                [p.status] for p in near if is_sidecar_of(p.service, one.service)
            )
            pools.add(
                one.node.node.lower(), one.service.tags or (), [one.status], sidecars
            )
        for node in drained_without_instance(rules, entries):
            path, failing = f"/v1/health/node/{node}", f"cannot read the node {node}"
            checks = self._client.get(path, failing=failing).records()
            if is_alive(msgspec.convert(checks, list[HealthCheck])):
                pools.add(node, added_tags(rules), ["critical"])
        if tags := pools.forbidden([self._node.lower()]):
            tagged = f" with the tag {tags[0]}" if tags[0] else ""
            raise CommandError(
                f"the node {self._node} has the last serving instance of "
                f"{service}{tagged}",
                "Restore another instance. To accept the outage, run 'pyconsul maint "
                "-enable' without this wait.",
            )

    def _entries(self, kind: str, service: str) -> list[ServiceEntry]:
        """Return all instances or proxies of a service."""
        path = f"/v1/health/{kind}/{service}"
        reply = self._client.get(path, failing=f"cannot read {service}")
        what = "instances" if kind == "service" else "sidecars"
        advice = "node:read on all their nodes, and service:read on the sidecars"
        _require_complete(reply, f"{what} of {service}", advice)
        return msgspec.convert(reply.records(), list[ServiceEntry])

    def _rules(self, service: str) -> list[Override]:
        query, failing = {"service": service}, "cannot read the overrides"
        try:
            rules = self._client.get("/v1/overrides", query, failing=failing).records()
        except CommandError as error:
            if error.status == 404 or is_unknown_method(error):
                return []
            raise
        return msgspec.convert(rules, list[Override])


def _require_complete(reply: AgentResponse, what: str, permissions: str) -> None:
    if trust_of("", reply.headers, reply.body) is not Trust.COMPLETE:
        raise CommandError(
            f"ACLs hide {what}, so -drainable cannot protect them",
            f"The token needs {permissions}.",
        )
