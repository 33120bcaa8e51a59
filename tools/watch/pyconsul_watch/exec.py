"""The ``pyconsul exec`` command, which runs a command on many nodes.

It stores the job in the KV store under a session and announces the job with a user
event. Each agent writes its output and exit code to KV keys, which this command reads
and prints. The flags, output and exit statuses follow the observed behaviour of
``consul exec`` in Consul 1.10.11.

Unlike Consul, this command exits as soon as every expected node has finished. ``-wait``
applies only if the expected nodes are unknown or some of them do not respond.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from functools import partial

from pyconsul_client.advice import read_permission
from pyconsul_client.client import Client
from pyconsul_client.commandline import (
    BOOL,
    CLIENT_FLAGS,
    DURATION,
    NODE,
    SERVER_FLAGS,
    SERVICE,
    Command,
    Flag,
    Flags,
    WrongUsageError,
)
from pyconsul_client.errors import (
    ClientError,
    OptionsError,
)
from pyconsul_client.options import Options, from_flags
from pyconsul_support.formats.goregex import Regex, RegexError, compile_regex
from pyconsul_support.platform.signals import add_handler, remove_handler
from pyconsul_support.system.terminal import hint, write

from .exec_collector import Collector
from .exec_job import EVENT, Session, make_job
from .exec_nodes import LocalAgent, any_server, expected_nodes, local_agent
from .exec_results import NodeResponse
from .messages import (
    fail,
    fail_to_connect,
    fail_to_query,
    fail_with_advice,
    print_stderr,
)

USAGE = """\
Usage: pyconsul exec [options] [-|command...]

  Evaluates a command on remote Consul nodes. To select nodes, pass regular
  expressions for the node name, service or tag. If the command is '-', the
  nodes run the script that you supply on standard input.

      $ pyconsul exec -service=redis uptime

  Agents accept commands only if their configuration sets
  disable_remote_exec = false."""

NODE_FAILED = 2
SILENT_SHOWN = 10
"""Maximum number of unresponsive nodes to list."""
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def _run(flags: Flags) -> int:
    if not flags.operands:
        raise WrongUsageError("Must specify a command to execute")
    patterns: dict[str, Regex] = {}
    for name in ("node", "service", "tag"):
        if not flags.text(name):
            continue
        try:
            patterns[name] = compile_regex(flags.text(name))
        except RegexError as error:
            return fail(f"Failed to compile {name} filter regexp: {error}")
    if "tag" in patterns and "service" not in patterns:
        return fail("Cannot provide tag filter without service filter.")
    try:
        job = make_job(flags.operands, flags.switch("shell"), sys.stdin.buffer)
        options = from_flags(flags)
    except ValueError as error:
        return fail(str(error))
    except OptionsError as error:
        return fail_to_connect(error)
    return asyncio.run(_Execution(flags, options, patterns).run(job))


_FLAGS = (
    *CLIENT_FLAGS,
    *SERVER_FLAGS,
    Flag("node", "Regular expression to filter on node names.", NODE),
    Flag("service", "Regular expression to filter on service instances.", SERVICE),
    Flag(
        "tag",
        "Regular expression to filter on service tags. Must be used with -service.",
    ),
    Flag("prefix", "Prefix in the KV store to use for request data.", default="_rexec"),
    Flag("shell", "Use a shell to run the command.", BOOL, True),
    Flag(
        "wait",
        "Stop waiting for more nodes after none has responded for this long. A node "
        "that has started the command gets twice as long, and at least 30 seconds.",
        DURATION,
        2.0,
    ),
    Flag(
        "wait-repl",
        "Time to wait for the command to replicate to the other servers before the "
        "nodes are told to run it.",
        DURATION,
        0.2,
    ),
    Flag("verbose", "Enables verbose output.", BOOL),
)


class _Execution:
    """One remote execution, from the first request to the cleanup of its keys."""

    def __init__(
        self, flags: Flags, options: Options, patterns: dict[str, Regex]
    ) -> None:
        self._flags = flags
        self._client = Client(options=options)
        self._session = Session(self._client, flags.text("prefix"))
        self._patterns = patterns
        self._verbose = flags.switch("verbose")
        self._wait = max(flags.seconds("wait"), 0.01)
        self._began = time.monotonic()
        self._permission = ""
        """The ACL permission that the current step needs."""

    async def run(self, job: dict[str, object]) -> int:
        """Run the job on the matching nodes and return the exit status.

        The job's session and KV keys are removed afterwards, even on an error.
        """
        async with self._client:
            work = asyncio.create_task(self._run(job))
            # Signals cancel only the work, so a second Ctrl-C leaves no keys behind.
            for number in _STOP_SIGNALS:
                add_handler(work.get_loop(), number, work.cancel)
            try:
                return await work
            except ClientError as error:
                return fail_with_advice(str(error), error, self._permission)
            except asyncio.CancelledError:
                return fail("Interrupted")
            finally:
                try:
                    await self._session.clean()
                except ClientError as error:
                    print_stderr(
                        "Failed to remove the job. Unfinished commands can continue "
                        f"until its session expires: {error}"
                    )
                for number in _STOP_SIGNALS:
                    remove_handler(work.get_loop(), number)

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
        try:
            event = await session.fire(filters)
        except ClientError as error:
            raise ClientError(f"Failed to fire event: {error}") from error
        self._info(f"Fired remote execution event: {event}")
        return await self._gather(agent, foreign=wanted != datacenter)

    async def _gather(self, agent: LocalAgent, *, foreign: bool) -> int:
        """Print the nodes' responses, and return the exit status."""
        self._permission = f'key:write on "{self._flags.text("prefix")}/"'
        # A reader that pauses the output must not stop the session's renewals.
        show = partial(asyncio.to_thread, self._show)
        collector = Collector(self._session, self._wait, show)
        results = collector.results
        try:
            await collector.run(
                None if foreign else expected_nodes(self._client, self._patterns)
            )
        except (ClientError, asyncio.CancelledError):
            # Any expected node might have started without being seen.
            _name_unknown(
                results.acked.union(collector.expected or ()) - results.exited
            )
            raise
        _name_unknown(results.unfinished)
        done, acked = len(results.exited), len(results.acked)
        _print(f"{done} / {acked} node(s) completed / acknowledged")
        # With ACLs, an agent that may not read the job fails without a trace here.
        is_unreached = agent.member.has_acls and not results.acked
        if is_unreached:
            print_stderr(self._unreached_message())
        elif reason := self._no_response_hint(collector.expected, results.acked):
            (_print if self._verbose else hint)(reason)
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

    def _show(self, response: NodeResponse) -> None:
        match response.kind:
            case "ack":
                self._info(f"==> {response.node}: acknowledged")
            case "exit":
                _print(f"==> {response.node}: finished with exit code {response.code}")
            case _ if response.data:
                _print_output(response.node, response.data)
            case _:
                self._info(f"==> {response.node}: heartbeat received")

    def _info(self, text: str) -> None:
        if self._verbose:
            _print(text)


def _name_unknown(nodes: set[str]) -> None:
    for node in sorted(nodes):
        print_stderr(f"==> {node}: result unknown")


def _print(text: str) -> None:
    print(text, flush=True)


def _print_output(node: str, data: bytes) -> None:
    """Print a chunk of output, prefixing each line with the node's name."""
    head = f"    {node}: ".encode()
    text = head + data.replace(b"\n", b"\n" + head)
    write(text.rstrip() + b"\n")
    sys.stdout.flush()


EXEC = Command(USAGE, _run, _FLAGS)
