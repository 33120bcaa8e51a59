"""Drains a service on single nodes, with overrides that belong to one run."""

from __future__ import annotations

import secrets
from functools import partial

from pyconsul_client.client import Client
from pyconsul_client.errors import ApiError, ClientError
from pyconsul_client.override_names import rule_name

from .job import with_leader
from .report import NodeResult
from .selection import Target


def exec_rules(target: Target) -> list[str]:
    """Return the overrides of any run that drain a node's selected instances."""
    rules = {rule for check in target.checks for rule in check.overrides}
    return sorted(rule for rule in rules if rule.startswith("exec:"))


def outage(service: str, tag: str) -> str:
    """Say that a service, or its ``tag``, loses its last healthy instance."""
    tagged = f' with the tag "{tag}"' if tag else ""
    return f'No healthy instance of "{service}"{tagged} remains'


class Drains:
    """The overrides of one run. Its methods raise ClientError.

    Their names are unique to the run, so it cannot replace or lift an earlier drain.
    """

    def __init__(self, client: Client, service: str) -> None:
        self._client = client
        self._run_id = secrets.token_hex(4)
        # The rule has no instance ID, because a restart might register a new one.
        self._set = partial(
            client.override.set, service=service, drain=True, reason="pyconsul exec"
        )

    async def check(self, node: str) -> None:
        """Verify that the token and the servers allow a drain, without writing."""
        name = self._name(node)
        try:
            await with_leader(lambda: self._set(name, node=node, dry_run=True))
        except ApiError as error:
            if error.status == 404 or "can't find" in error.text:
                raise ClientError(
                    "this agent or its servers do not support overrides. Upgrade them, "
                    "or omit -drain."
                ) from None
            raise

    async def drain(self, result: NodeResult) -> list[str]:
        """Take a node's instances out of service, and describe resulting outages."""
        # The name is recorded first, because a failed write might have been applied.
        result.override = self._name(result.node)
        done = await with_leader(lambda: self._set(result.override, node=result.node))
        return [outage(lost.service, lost.tag) for lost in done.unavailable or ()]

    async def resume(self, result: NodeResult) -> None:
        """Lift this run's drain of a node, if it has one."""
        if result.override:
            await with_leader(lambda: self._client.override.delete(result.override))
            result.override = ""

    def _name(self, node: str) -> str:
        return rule_name("exec", node, self._run_id)
