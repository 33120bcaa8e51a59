"""Runs a job on whichever nodes match the filters of one event.

The output and exit statuses follow the observed behaviour of ``consul exec`` in Consul
1.10.11. Unlike Consul, the command exits as soon as every expected node has finished.
``-wait`` applies only if the expected nodes are unknown or some do not respond. It also
fails if a live node is silent, or if no node responds.
"""

from __future__ import annotations

import asyncio
import time

from pyconsul_client.advice import read_permission
from pyconsul_client.client import Client
from pyconsul_client.commandline import Flags
from pyconsul_client.errors import ClientError
from pyconsul_support.formats.goregex import Regex

from ..messages import fail, fail_to_query, fail_with_advice, print_stderr
from .collector import Collector
from .hangup import HUNG_UP
from .job import EVENT, Session, with_reconnect
from .nodes import (
    SERVICE_HINT,
    LocalAgent,
    Matching,
    Role,
    any_server,
    local_agent,
    matching_nodes,
)
from .report import NODE_FAILED, print_response
from .results import NodeResponse

UNSEEN_WRITES, UNSEEN_GAP_S = 3, 15.0
"""After a hangup, the job ends when a node has written so often, at such intervals."""
_SETTING = "disable_remote_exec = false"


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
        listing = asyncio.create_task(self._list_nodes(foreign=foreign))

        async def expected() -> frozenset[str] | None:
            nodes = await asyncio.shield(listing)
            return nodes.expected if isinstance(nodes, Matching) else None

        try:
            await collector.run(expected())
            nodes = await listing
        except ClientError, asyncio.CancelledError:
            # Any expected node might have started without being seen.
            _name_unknown(
                results.acked.union(collector.expected or ()) - results.exited
            )
            raise
        finally:
            listing.cancel()
        _name_unknown(results.unfinished)
        visible = (nodes if isinstance(nodes, Matching) else Matching()).visible
        silent = {node: visible[node] for node in visible.keys() - results.acked}
        for node, role in sorted(silent.items()):
            is_called = node == agent.config.node_name and not foreign
            cause = self._cause(role, agent, is_called=is_called)
            print_stderr(f"==> {node}: no response ({cause})")
        done, acked = len(results.exited), len(results.acked)
        _print(f"{done} / {acked} node(s) completed / acknowledged")
        if not isinstance(nodes, Matching):
            raise ClientError(f"Failed to list the nodes that must respond: {nodes}")
        is_missed = Role.LIVE in silent.values()
        if not (acked or is_missed):
            print_stderr(self._unreached_message(nodes, agent))
        if "service" in self._patterns and not (acked or visible):
            print_stderr(SERVICE_HINT)
        self._info(f"Completed in {time.monotonic() - self._began:0.2f} seconds")
        return NODE_FAILED if results.failed or is_missed or not acked else 0

    async def _list_nodes(self, *, foreign: bool) -> Matching | ClientError:
        """Return an error instead of raising it, which would end running commands."""
        try:
            return await with_reconnect(
                lambda: matching_nodes(self._client, self._patterns, foreign=foreign)
            )
        except ClientError as error:
            return error

    def _cause(self, role: Role, agent: LocalAgent, *, is_called: bool) -> str:
        """Return the likely reason for a node's silence."""
        if role is Role.FAILED:
            return "its agent has failed; ignored"
        if role is Role.SERVER:
            return "a server in a run without filters; ignored"
        if is_called and agent.ignores_jobs:
            return f"its configuration lacks {_SETTING}"
        causes = f"its configuration probably lacks {_SETTING}"
        if agent.member.has_acls:
            causes += f", or its agent token lacks {self._permission}"
        return f"{causes}, or it is slower than -wait={self._wait:g}s"

    def _unreached_message(self, nodes: Matching, agent: LocalAgent) -> str:
        if nodes.expected == frozenset():
            flags = (f"-{name}={self._flags.text(name)}" for name in self._patterns)
            return f"No live node matches {' '.join(flags)}."
        text = (
            "No node ran the command. Check that a live node matches the filters, and "
            f"that its configuration sets {_SETTING}."
        )
        if agent.member.has_acls:
            text += f" Its agent token (acl.tokens.agent) needs {self._permission}."
        return text

    def _info(self, text: str) -> None:
        if self._verbose:
            _print(text)


def _name_unknown(nodes: set[str]) -> None:
    for node in sorted(nodes):
        print_stderr(f"==> {node}: result unknown")


def _print(text: str) -> None:
    print(text, flush=True)
