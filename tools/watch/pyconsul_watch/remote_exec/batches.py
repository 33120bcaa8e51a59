"""Runs a job on listed nodes in batches, and accounts for every node.

A batch's job is uploaded only when it is due, so nothing continues without the caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace

from pyconsul_client.advice import read_permission
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError

from ..messages import fail_with_advice
from .drains import Drains, exec_rules, outage
from .fence import FencedSession, FencingCollector
from .health import HealthWait, problem_of, review
from .job import EVENT, with_leader
from .nodes import any_server, local_agent
from .plan import Plan
from .report import NODE_FAILED, NodeResult, Report, State
from .results import NodeResponse
from .selection import Selection

ATTEMPTS = 3
"""The number of jobs that a node can miss before it is reported as silent."""
PROBE = "exit 0"
"""A command without effect. An agent acknowledges it even if its list rejects it."""


class BatchRun:
    """One run, from the listing of its nodes to the report."""

    def __init__(self, client: Client, plan: Plan) -> None:
        self._client = client
        self._plan = plan
        self._selection = Selection(client, plan)
        self._drains = Drains(client, plan.service)
        self._report = Report(plan, client.options.datacenter)
        self._session: FencedSession | None = None
        self._own_node = ""
        """The node of the caller's agent, unless it is in another datacenter."""
        self._error: ClientError | None = None
        self._permission = ""

    async def run(self, job: dict[str, object]) -> int:
        """Run the batches and return the exit status. Call ``finish`` afterwards."""
        try:
            return await self._run(job)
        except ClientError as error:
            self._error = error
        except asyncio.CancelledError:
            self._error = ClientError("Interrupted")
        return 1

    async def finish(self) -> None:
        """End a job that is still running, and print the results."""
        await self._close_session()
        if self._error or not self._plan.is_dry_run:
            self._report.summarize(str(self._error or ""))
        if self._error:
            fail_with_advice(str(self._error), self._error, self._permission)

    async def _run(self, job: dict[str, object]) -> int:
        batches = await self._prepare()
        if not batches:
            self._error = ClientError("No node in the catalog matches the selection.")
            return NODE_FAILED
        if self._plan.is_dry_run:
            targets = self._selection.targets
            self._report.preview(job, {n: problem_of(targets[n]) for n in targets})
            return 0
        failures: list[State] = []
        for number, batch in enumerate(batches, 1):
            await self._run_batch(job, batch, f"Batch {number}/{len(batches)}")
            failures += [one.state for one in batch if one.state is not State.OK]
            # A command that might still run would overlap with the next batch.
            might_run = State.UNKNOWN in failures or State.TIMEOUT in failures
            if might_run or len(failures) > self._plan.max_failures:
                break
        return NODE_FAILED if failures else 0

    async def _prepare(self) -> list[list[NodeResult]]:
        plan = self._plan
        with self._doing("query the agent", read_permission("/v1/agent/self")):
            agent = (await local_agent(self._client)).config
        if self._client.options.datacenter in ("", agent.datacenter):
            self._own_node = agent.node_name
        with self._doing("list the nodes"):
            await with_leader(self._selection.load)
        targets = self._selection.targets
        if targets and plan.drain is not None:
            with self._doing("drain", f'service:write on "{plan.service}"'):
                await self._drains.check(min(targets))
        if targets and plan.healthy_for is not None:
            for warning in review(targets, plan.healthy_for):
                self._report.note(f"Warning: {warning}")
        batches = [
            [NodeResult(node, number) for node in nodes]
            for number, nodes in enumerate(plan.batches(targets, self._own_node), 1)
        ]
        self._report.results = {one.node: one for batch in batches for one in batch}
        if plan.drain is not None:
            self._review_drains(batches)
        return batches

    def _review_drains(self, batches: list[list[NodeResult]]) -> None:
        serving = self._selection.serving
        for number, batch in enumerate(batches, 1):
            for one in batch:
                one.earlier_overrides = exec_rules(self._selection.targets[one.node])
            nodes = {one.node for one in batch}
            for tag in sorted(tag for tag in serving if serving[tag] <= nodes):
                lost = outage(self._plan.service, tag)
                self._report.note(f"Warning: {lost} while batch {number} is drained.")
                if not tag:
                    break  # The whole service includes its tags.

    async def _run_batch(
        self, job: dict[str, object], batch: list[NodeResult], title: str
    ) -> None:
        plan, report = self._plan, self._report
        if plan.drain is not None:
            report.step(f"{title}: draining")
            for result in batch:
                with self._doing(f"drain {result.node}"):
                    outages = await self._drains.drain(result)
                # A caller that is killed cannot print this at its end.
                command = report.delete_command(result.override)
                report.note(f"==> {result.node}: drained (to undo: {command})")
                for lost in outages:
                    report.note(f"Warning: {lost}.")
            await asyncio.sleep(plan.drain)
        report.step(f"{title}: running")
        pending = batch
        for _ in range(ATTEMPTS):
            if pending:
                await self._attempt(job, {one.node: one for one in pending})
                pending = [one for one in pending if one.state is State.SILENT]
        if unproven := [one for one in batch if one.state is State.UNHEALTHY]:
            report.step(f"{title}: waiting for the checks")
            with self._doing("complete the batch"):
                health = HealthWait(self._selection, plan, self._probe)
                await health.run(unproven, self._accept)
            await self._close_session()

    async def _probe(self, nodes: list[str]) -> set[str]:
        """Return the nodes whose agents acknowledge a new job."""
        session = await self._upload({"Command": PROBE})
        plan = replace(self._plan, timeout=self._plan.wait)
        collector = FencingCollector(session, nodes, plan, lambda _: asyncio.sleep(0))
        self._permission = ""
        await collector.announce_and_collect()
        await self._close_session()
        return collector.results.acked

    async def _accept(self, result: NodeResult) -> None:
        result.state = State.OK
        text = "healthy and resumed" if result.override else "healthy"
        await self._drains.resume(result)
        self._report.note(f"==> {result.node}: {text}")

    async def _attempt(
        self, job: dict[str, object], results: dict[str, NodeResult]
    ) -> None:
        """Send one job to nodes that have certainly not started the command."""

        async def show(response: NodeResponse) -> None:
            if result := results.get(response.node):
                if response.kind == "exit":
                    result.code = response.code
                await self._report.show(response)

        session = await self._upload(job)
        collector = FencingCollector(session, list(results), self._plan, show)
        self._permission = f'event:write on "{EVENT}"'
        try:
            await collector.announce_and_collect()
        finally:
            for node in collector.announced:
                results[node].state = self._state_of(results[node], collector)
        await self._close_session()

    async def _upload(self, job: dict[str, object]) -> FencedSession:
        client, prefix = self._client, self._plan.prefix
        session = self._session = FencedSession(client, prefix)
        server = "" if self._own_node else await any_server(client)
        node = server or self._own_node
        with self._doing("create session", f'session:write on "{node}"'):
            await session.create("Remote Exec", server)
        with self._doing("upload the job", f'key:write on "{prefix}/"'):
            await session.upload(job, self._plan.wait)
        return session

    def _state_of(self, result: NodeResult, collector: FencingCollector) -> State:
        if result.node in collector.fenced:
            return State.SILENT
        if result.code is None:
            is_late = collector.is_timed_out and result.node in collector.results.acked
            return State.TIMEOUT if is_late else State.UNKNOWN
        if result.code:
            return State.FAILED
        return State.OK if self._plan.healthy_for is None else State.UNHEALTHY

    async def _close_session(self) -> None:
        if self._session:
            await self._session.close(self._report.note)
            self._session = None

    @contextmanager
    def _doing(self, action: str, permission: str = "") -> Generator[None]:
        """Name an action, and the ACL permission that it needs, in its errors."""
        self._permission = permission
        try:
            yield
        except ClientError as error:
            raise ClientError(f"Failed to {action}: {error}") from error
