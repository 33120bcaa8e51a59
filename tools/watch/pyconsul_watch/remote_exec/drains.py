"""Drains a service on single nodes, with overrides that belong to one run."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable
from functools import partial

from pyconsul_client.client import Client
from pyconsul_client.errors import ApiError, ClientError
from pyconsul_client.override_names import rule_name
from pyconsul_client.serving import lacks_overrides

from .guard import outage
from .job import with_leader, with_reconnect
from .report import NodeResult, State


class Drains:
    """The overrides of one run. Its methods raise ClientError.

    Their names are unique to the run, so no run replaces or lifts one by accident.
    """

    def __init__(self, client: Client, service: str) -> None:
        self._client = client
        self._service = service
        self._resuming = asyncio.Lock()
        self._run_id = secrets.token_hex(4)
        self._drained: list[NodeResult] = []
        """The nodes whose drains the servers have confirmed."""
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
            if lacks_overrides(error):
                raise ClientError(
                    "this agent or its servers do not support overrides. Upgrade them, "
                    "or omit -drain."
                ) from None
            raise

    async def subsets(self) -> list[str]:
        """Return the subsets of the service's resolver, which a drain can empty."""
        read = partial(self._client.config.get, "service-resolver", self._service)
        resolver = (await with_leader(read)).value or {}
        return sorted(resolver.get("Subsets") or ())

    async def drain(self, result: NodeResult) -> list[str]:
        """Take a node's instances out of service, and describe resulting outages."""
        # The name is recorded first, because a failed write might have been applied.
        result.override = self._name(result.node)
        write = partial(self._set, result.override, node=result.node)
        done = await with_reconnect(write)
        self._drained.append(result)
        return [outage(lost.service, lost.tag) for lost in done.unavailable or ()]

    async def resume(self, result: NodeResult) -> None:
        """If this run has drained a node, lift that drain and those of earlier runs."""
        async with self._resuming:
            if result.override:
                await self._lift(result)

    async def release_departed(self, results: Iterable[NodeResult]) -> None:
        """Lift all drains of departed nodes, which a new host would inherit."""
        # A replaced host is no longer among the results.
        for result in [*self._drained, *results]:
            if result.excuse is State.DEPARTED:
                async with self._resuming:
                    await self._lift(result)

    async def drop_superseded(self) -> None:
        """Leave only this run's rule on each node that stays drained."""
        for result in self._drained:
            while result.override and result.earlier_overrides:
                name = result.earlier_overrides[-1]
                await with_leader(partial(self._client.override.delete, name))
                result.earlier_overrides.pop()

    async def undo_unused(self) -> None:
        """Lift this run's drains of the nodes that have not started the command."""
        for result in self._drained:
            if result.override and not result.might_have_run:
                await with_leader(
                    partial(self._client.override.delete, result.override)
                )
                result.override = ""

    async def _lift(self, result: NodeResult) -> None:
        delete = self._client.override.delete
        for name in filter(None, [*result.earlier_overrides, result.override]):
            await with_reconnect(partial(delete, name))
            result.earlier_overrides = [
                other for other in result.earlier_overrides if other != name
            ]
        result.override = ""

    def _name(self, node: str) -> str:
        return rule_name("exec", node, self._run_id)
