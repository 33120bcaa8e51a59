"""Runs a job on listed nodes in batches, and accounts for every node.

A batch's job is uploaded only when it is due, so nothing continues without the caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace

from pyconsul_client.advice import read_permission
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError

from ..messages import fail_with_advice
from .checks import Baseline, problem_of
from .drains import Drains
from .fence import FencedSession, FencingCollector
from .finished import FinishedNodes
from .guard import Guard, outage
from .hangup import HUNG_UP
from .health import HealthWait, review
from .job import EVENT, with_leader, with_reconnect
from .nodes import any_server, local_agent
from .plan import Plan
from .report import NODE_FAILED, NodeResult, Report, State
from .results import NodeResponse
from .run_lock import RunLock
from .selection import Selection, Survey

ATTEMPTS = 3
"""The number of jobs that a node can miss before it is reported as silent."""
PROBE = "exit 0"
"""A command without effect. An agent acknowledges it even if its list rejects it."""
PAUSE_S = 10.0
"""Seconds in which a person can cancel a run that drains the whole service."""


class _RejectedError(ClientError):
    """The state of the cluster forbids the run or its next batch."""


class BatchRun:
    """One run, from the listing of its nodes to the report."""

    def __init__(self, client: Client, plan: Plan) -> None:
        self._client = client
        self._plan = plan
        self._selection = Selection(client, plan)
        self._drains = Drains(client, plan.service)
        self._report = Report(plan, client.options.datacenter)
        self._finished = FinishedNodes(self._selection, self._report)
        self._lock = RunLock(client, plan)
        self._session: FencedSession | None = None
        self._own_node = ""
        """The node of the caller's agent, unless it is in another datacenter."""
        self._error: ClientError | None = None
        self._permission = ""
        self._is_in_batch = False
        self._is_hung_up = False

    async def run(self, job: dict[str, object]) -> int:
        """Run the batches and return the exit status. Call ``finish`` afterwards."""
        try:
            return await self._run(job)
        except ClientError as error:
            self._error = error
        except asyncio.CancelledError:
            self._error = ClientError(HUNG_UP if self._is_hung_up else "Interrupted")
        return NODE_FAILED if isinstance(self._error, _RejectedError) else 1

    def hang_up(self) -> bool:
        """Start no further batch, and return whether one must get the time to end."""
        self._is_hung_up = True
        return self._is_in_batch

    async def finish(self) -> None:
        """End a running job, release the service and print the results."""
        await self._close_session()
        with suppress(ClientError):  # The summary names the drains that remain.
            await self._drains.undo_unused()
        await self._lock.close(self._report.note)
        if self._error or not self._plan.is_dry_run:
            self._report.summarize(str(self._error or ""))
        if self._error:
            fail_with_advice(str(self._error), self._error, self._permission)

    async def _run(self, job: dict[str, object]) -> int:
        plan, report = self._plan, self._report
        nodes = await self._select()
        self._review_earlier_drains(job)
        if not nodes:
            raise _RejectedError("No node in the catalog matches the selection.")
        if plan.drain is not None:
            await self._review_drains(nodes)
        if plan.is_dry_run:
            targets = self._selection.targets
            report.preview(job, {n: problem_of(targets[n].checks) for n in targets})
            return 0
        number = 0
        while nodes and not self._must_stop():
            number += 1
            if batch := await self._next_batch(nodes, number):
                self._is_in_batch = True
                await self._run_batch(job, batch)
                self._is_in_batch = False
            if self._is_hung_up:
                raise ClientError(HUNG_UP)
            done = {one.node for one in batch}
            nodes = [node for node in nodes if node not in done]
        if plan.healthy_for is not None and self._count(State.OK):
            # A drained batch has passed its checks only without traffic.
            is_due = plan.drain is not None and not self._must_stop()
            report.step("Finished", "observing the nodes")
            with self._doing("check the finished nodes"):
                await self._finished.observe(plan.healthy_for if is_due else 0.0)
        is_ok = all(one.state is State.OK for one in report.results.values())
        return 0 if is_ok else NODE_FAILED

    def _count(self, *states: State) -> int:
        return sum(one.state in states for one in self._report.results.values())

    def _must_stop(self) -> bool:
        failures = self._count(State.FAILED, State.UNHEALTHY, State.SILENT)
        # A command that might still run would overlap with the next batch.
        might_run = self._count(State.UNKNOWN, State.TIMEOUT) > 0
        return might_run or failures > self._plan.max_failures

    async def _select(self) -> list[str]:
        """Wait for this run's turn, and return its nodes in their default order."""
        plan, selection = self._plan, self._selection
        with self._doing("query the agent", read_permission("/v1/agent/self")):
            agent = (await local_agent(self._client)).config
        if self._client.options.datacenter in ("", agent.datacenter):
            self._own_node = agent.node_name
        with self._doing("list the nodes"):
            await with_leader(selection.reject_anonymous)
        if plan.drain is not None and not plan.is_dry_run:
            server = await self._session_server()
            node = server or self._own_node
            with self._doing("create session", f'session:write on "{node}"'):
                await self._lock.open(server)
            with self._doing("lock the service", f'key:write on "{plan.prefix}/"'):
                await self._lock.acquire(self._report.note)
        with self._doing("list the nodes"):
            await with_leader(selection.load)
        targets = selection.targets
        if targets and plan.drain is not None:
            with self._doing("drain", f'service:write on "{plan.service}"'):
                await self._drains.check(min(targets))
        if targets and plan.healthy_for is not None:
            for message in review(targets, plan):
                self._report.note(message)
        self._report.results = {
            node: NodeResult(node, number)
            for number, nodes in enumerate(plan.batches(targets, self._own_node), 1)
            for node in nodes
        }
        return list(self._report.results)

    def _review_earlier_drains(self, job: dict[str, object]) -> None:
        """Name the drains of earlier runs, and the nodes that the catalog omits."""
        plan, selection, report = self._plan, self._selection, self._report
        for node, rules in sorted(selection.earlier_drains.items()):
            drained = f"An earlier run left {node} drained ({', '.join(rules)})"
            result = report.results.get(node)
            if result and (plan.healthy_for is not None or node in selection.stranded):
                result.earlier_overrides = list(rules)
            if plan.drain is None:
                continue
            if result:
                report.note(f"{drained}. This run resumes it if it passes.")
            elif node in selection.gone:
                delete = " && ".join(map(report.delete_command, rules))
                report.note(
                    f"Warning: {drained}, and its agent is gone. If it will not "
                    f"return, run: {delete}"
                )
            elif node in selection.stranded:
                report.note(
                    f"Warning: {drained}, and its instance has left the catalog. To "
                    f"repair it, run: {report.repair_command(node, job)}"
                )
                if not plan.filter and not plan.patterns:
                    reason = "it is drained, and its instance has left the catalog"
                    report.results[node] = NodeResult(
                        node, 0, reason=reason, earlier_overrides=list(rules)
                    )

    async def _review_drains(self, nodes: list[str]) -> None:
        """Reject a run that cannot finish without an outage, before any change."""
        plan, report = self._plan, self._report
        with self._doing("list the nodes"):
            guard = self._guard(await self._finished.check())
        batches = guard.forecast(nodes, plan.batch_size(len(nodes)))
        for number, batch in enumerate(batches, 1):
            for node in batch:
                report.results[node].batch = number
            if not plan.is_dry_run:
                self._enforce(guard, batch)
            tags = guard.lost_tags(batch)
            # The whole service includes its tags.
            for tag in [""] if "" in tags else tags:
                lost = outage(plan.service, tag)
                report.note(f"Warning: {lost} while batch {number} is drained.")
            if guard.violations(batch):
                report.note("Warning: The run would be rejected without -allow-outage.")
        is_implied = len(nodes) > 1 and not plan.is_batch_given and not plan.is_dry_run
        if is_implied and report.is_terminal and guard.is_whole_service(nodes):
            report.note(
                f"Warning: Without -batch, all {len(nodes)} nodes are drained at once. "
                f"The run starts in {PAUSE_S:g} seconds. Press Ctrl+C to cancel it."
            )
            await asyncio.sleep(PAUSE_S)

    def _guard(self, survey: Survey, batch: Sequence[NodeResult] = ()) -> Guard:
        own_drains = {one.node: one.override for one in batch}
        return Guard(survey, own_drains, allows_outage=self._plan.allows_outage)

    def _enforce(self, guard: Guard, batch: list[str]) -> None:
        if tags := guard.violations(batch):
            raise _RejectedError(
                f"{outage(self._plan.service, tags[0])} while {', '.join(batch)} "
                f"{'is' if len(batch) == 1 else 'are'} drained, so the run stops. "
                "Restore another instance, use a smaller -batch, or add -allow-outage."
            )

    async def _next_batch(self, nodes: list[str], number: int) -> list[NodeResult]:
        """Choose among the remaining ``nodes``; return none if the run must stop."""
        plan, results = self._plan, self._report.results
        size = plan.batch_size(len(self._selection.targets))
        batch = nodes[:size]
        if plan.healthy_for is None:
            return [results[node] for node in batch]
        with self._doing("check the nodes"):
            survey = await self._finished.check()
        if self._must_stop():
            return []
        if plan.drain is not None:
            with self._doing("continue"):
                await self._lock.verify()
            guard = self._guard(survey)
            batch = guard.next_batch(nodes, size)
            self._enforce(guard, batch)
            chosen = set(batch)
            for at, node in enumerate(node for node in nodes if node not in chosen):
                results[node].batch = number + 1 + at // size
        for node in batch:
            target = survey.targets.get(node)
            checks = target.checks if target else survey.absent.get(node, [])
            baseline = Baseline.of(checks, has_service=bool(plan.service))
            if node in self._selection.stranded_in_maintenance:
                baseline = replace(baseline, is_in_maintenance=True)
            results[node].baseline, results[node].batch = baseline, number
        return [results[node] for node in batch]

    async def _run_batch(self, job: dict[str, object], batch: list[NodeResult]) -> None:
        plan, report = self._plan, self._report
        count = max(one.batch for one in report.results.values())
        title = f"Batch {batch[0].batch}/{count}"
        if plan.drain is not None:
            report.step(title, "draining")
            await self._drain(batch, plan.drain)
            if self._must_stop():
                return
        report.step(title, "running")
        pending = batch
        for _ in range(ATTEMPTS):
            if pending:
                await self._attempt(job, {one.node: one for one in pending})
                pending = [one for one in pending if one.state is State.SILENT]
        with self._doing("resume the silent nodes"):
            await with_reconnect(self._drains.undo_unused)
        if unproven := [one for one in batch if one.state is State.UNHEALTHY]:
            report.step(title, "waiting for the checks")
            with self._doing("complete the batch"):
                health = HealthWait(self._selection, plan, self._probe, report.progress)
                await health.run(unproven, self._accept)
            await self._close_session()

    async def _drain(self, batch: list[NodeResult], seconds: float) -> None:
        report = self._report
        for result in batch:
            with self._doing(f"drain {result.node}"):
                outages = await self._drains.drain(result)
            # A caller that is killed cannot print this at its end.
            command = report.delete_command(result.override)
            report.note(f"==> {result.node}: drained (to undo: {command})")
            for lost in outages:
                report.note(f"Warning: {lost}.")
        with self._doing("continue"):
            survey = await self._finished.observe(seconds, self._must_stop)
            await self._lock.verify()
        # Checks can fail at any time, and `maint` and older callers take no lock.
        self._enforce(self._guard(survey, batch), [one.node for one in batch])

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
        if result.baseline.is_in_maintenance:
            text = "healthy, and its earlier maintenance is unchanged"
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
        server = await self._session_server()
        node = server or self._own_node
        with self._doing("create session", f'session:write on "{node}"'):
            await session.create("Remote Exec", server)
        with self._doing("upload the job", f'key:write on "{prefix}/"'):
            await session.upload(job, self._plan.wait)
        return session

    async def _session_server(self) -> str:
        """Return the node for a session in another datacenter, or else ``""``."""
        return "" if self._own_node else await any_server(self._client)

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
