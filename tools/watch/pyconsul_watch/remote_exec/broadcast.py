"""Runs a job on whichever nodes match the filters of one event.

The output and exit statuses follow the observed behaviour of ``consul exec`` in Consul
1.10.11. Unlike Consul, the command exits as soon as every expected node has finished.
``-wait`` applies only if the expected nodes are unknown or some do not respond.
"""

from __future__ import annotations

import asyncio
import time

from pyconsul_client.advice import read_permission
from pyconsul_client.client import Client
from pyconsul_client.commandline import Flags
from pyconsul_client.errors import ClientError
from pyconsul_support.formats.goregex import Regex
from pyconsul_support.system.terminal import hint

from ..messages import fail, fail_to_query, fail_with_advice, print_stderr
from .collector import Collector
from .hangup import HUNG_UP
from .job import EVENT, Session
from .nodes import SERVICE_HINT, LocalAgent, any_server, local_agent, matching_nodes
from .report import NODE_FAILED, print_response
from .results import NodeResponse

SILENT_SHOWN = 10
"""Maximum number of unresponsive nodes in the hint."""
UNSEEN_WRITES, UNSEEN_GAP_S = 3, 15.0
"""After a hangup, the job ends when a node has written so often, at such intervals."""


class Broadcast:
    """One remote execution, from the first request to the cleanup of its keys."""

    def __init__(
        self, flags: Flags, client: Client, patterns: dict[str, Regex]
    ) -> None:
        self._flags = flags
        self._client = client
        self._session = Session(self._client, flags.text("prefix"))
        self._patterns = patterns
        self._verbose = flags.switch("verbose")
        self._wait = max(flags.seconds("wait"), 0.01)
        self._began = time.monotonic()
        self._permission = ""
        """The ACL permission that the current step needs."""
        self._has_fired = False
        self._is_hung_up = False
        self._unseen: dict[str, list[float]] = {}
        """The times of each node's writes that count towards ``UNSEEN_WRITES``."""

    async def run(self, job: dict[str, object]) -> int:
        """Run the job on the matching nodes and return the exit status."""
        try:
            status = await self._run(job)
            return fail(HUNG_UP) if self._is_hung_up else status
        except ClientError as error:
            return fail_with_advice(str(error), error, self._permission)
        except asyncio.CancelledError:
            return fail(HUNG_UP if self._is_hung_up else "Interrupted")

    def hang_up(self) -> bool:
        """Record a hangup, and return whether commands must get the time to finish."""
        self._is_hung_up = True
        return self._has_fired

    async def finish(self) -> None:
        """Remove the job's session and KV keys."""
        await self._session.close(print_stderr)

    async def _run(self, job: dict[str, object]) -> int:
        try:
            # Query the agent first, to distinguish connection errors from failed jobs.
            agent = await local_agent(self._client)
        except ClientError as error:
            return fail_to_query(error, read_permission("/v1/agent/self"))
        session = self._session
        datacenter, node = agent.config.datacenter, agent.config.node_name
        wanted = self._flags.text("datacenter") or datacenter
        try:
            if wanted != datacenter:
                self._info("Remote exec in foreign datacenter, using Session TTL")
                where = await any_server(self._client)
                self._permission = f'session:write on "{where}"'
                self._info(f"Binding session to remote node {where}@{wanted}")
                await session.create(f"Remote Exec via {node}@{datacenter}", where)
            else:
                self._permission = f'session:write on "{node}"'
                await session.create("Remote Exec")
        except ClientError as error:
            raise ClientError(f"Failed to create session: {error}") from error
        self._permission = f'key:write on "{self._flags.text("prefix")}/"'
        self._info(f"Created remote execution session: {session.id}")
        try:
            await session.upload(job, self._wait)
        except ClientError as error:
            raise ClientError(f"Failed to upload remote exec spec: {error}") from error
        self._info("Uploaded remote execution spec")
        await asyncio.sleep(max(self._flags.seconds("wait-repl"), 0.0))
        self._permission = f'event:write on "{EVENT}"'
        filters = {name: self._flags.text(name) for name in self._patterns}
        self._has_fired = True
        try:
            event = await session.fire(filters)
        except ClientError as error:
            raise ClientError(f"Failed to fire event: {error}") from error
        self._info(f"Fired remote execution event: {event}")
        return await self._gather(agent, foreign=wanted != datacenter)

    async def _show(self, response: NodeResponse) -> None:
        # A reader that pauses the output must not stop the session's renewals.
        await asyncio.to_thread(print_response, response, verbose=self._verbose)
        if self._is_hung_up and response.data:
            now = asyncio.get_running_loop().time()
            times = self._unseen.setdefault(response.node, [now])
            if now - times[-1] >= UNSEEN_GAP_S:
                times.append(now)
            if len(times) == UNSEEN_WRITES:
                raise asyncio.CancelledError

    async def _gather(self, agent: LocalAgent, *, foreign: bool) -> int:
        """Print the nodes' responses, and return the exit status."""
        self._permission = f'key:write on "{self._flags.text("prefix")}/"'
        collector = Collector(self._session, self._wait, self._show)
        results = collector.results
        selected: set[str] = set()

        async def expected() -> frozenset[str] | None:
            nodes = await matching_nodes(self._client, self._patterns, foreign=foreign)
            selected.update(nodes.visible)
            return nodes.expected

        try:
            await collector.run(expected())
        except ClientError, asyncio.CancelledError:
            # Any expected node might have started without being seen.
            _name_unknown(
                results.acked.union(collector.expected or ()) - results.exited
            )
            raise
        _name_unknown(results.unfinished)
        # A lone agent that reports the feature as disabled gets only the hint below.
        if selected != {agent.config.node_name} or not agent.ignores_jobs:
            for node in sorted(selected - results.acked):
                print_stderr(f"==> {node}: no response")
        done, acked = len(results.exited), len(results.acked)
        _print(f"{done} / {acked} node(s) completed / acknowledged")
        # With ACLs, an agent that may not read the job fails without a trace here.
        is_unreached = agent.member.has_acls and not results.acked
        if is_unreached:
            print_stderr(self._unreached_message())
        elif reason := self._no_response_hint(collector.expected, results.acked):
            self._info(reason)
            if not results.acked:
                print_stderr(reason)
            elif not self._verbose:
                hint(reason)
        if "service" in self._patterns and not (results.acked or selected):
            print_stderr(SERVICE_HINT)
        self._info(f"Completed in {time.monotonic() - self._began:0.2f} seconds")
        return NODE_FAILED if results.failed or is_unreached else 0

    def _unreached_message(self) -> str:
        prefix = self._flags.text("prefix")
        return (
            "No node ran the command. Check that a live node matches the filters, that "
            "its configuration sets disable_remote_exec = false, and that its agent "
            f'token (acl.tokens.agent) has key:write on "{prefix}/".'
        )

    def _no_response_hint(
        self, expected: frozenset[str] | None, acked: set[str]
    ) -> str:
        """Return a hint about the nodes that did not respond, or ``""`` if all did.

        ``expected`` names the nodes that should run the job, or is ``None`` if they are
        unknown. ``acked`` names the nodes that acknowledged the job.
        """
        if expected is not None and not expected:
            flags = " ".join(
                f"-{name}={self._flags.text(name)}" for name in self._patterns
            )
            return f"No live node matches {flags}."
        missing = sorted((expected or frozenset()) - acked)
        if acked and not missing:
            return ""
        node_list = ", ".join(missing[:SILENT_SHOWN]) or "any node"
        if len(missing) > SILENT_SHOWN:
            node_list += f" and {len(missing) - SILENT_SHOWN} more"
        return (
            f"No response from {node_list}. Agents accept commands only if their "
            "configuration sets disable_remote_exec = false."
        )

    def _info(self, text: str) -> None:
        if self._verbose:
            _print(text)


def _name_unknown(nodes: set[str]) -> None:
    for node in sorted(nodes):
        print_stderr(f"==> {node}: result unknown")


def _print(text: str) -> None:
    print(text, flush=True)
