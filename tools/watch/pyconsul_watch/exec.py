"""The ``pyconsul exec`` command, which runs a command on many nodes.

It stores the job in the KV store under a session and announces the job with a user
event. Each agent writes its output and exit code to KV keys, which this command reads
and prints. The flags, output and exit statuses follow the observed behaviour of
``consul exec`` in Consul 1.10.11.

Unlike Consul, this command exits as soon as every expected node has finished. ``-wait``
applies only if the expected nodes are unknown or some of them do not respond.
"""

from __future__ import annotations

import queue
import signal
import sys
import threading
import time
from types import FrameType

from pyconsul_client.advice import read_permission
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
from pyconsul_support.platform.signals import set_handler
from pyconsul_support.system.terminal import hint, write

from .exec_job import EVENT, Agent, Session, Updates, make_job
from .exec_results import NodeResponse, Results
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
SILENCE_S = 20.0
"""Seconds to wait for the agent's key listing, long enough for a leader election."""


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
    return _Execution(flags, options, patterns).run(job)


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
        "Stop waiting for nodes after none has responded for this long.",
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


class _Stopped(Exception):
    """Raised on SIGINT or SIGTERM."""


class _Execution:
    """One remote execution, from the first request to the cleanup of its keys."""

    def __init__(
        self, flags: Flags, options: Options, patterns: dict[str, Regex]
    ) -> None:
        self._flags = flags
        self._agent = Agent(options)
        self._patterns = patterns
        self._verbose = flags.switch("verbose")
        self._wait = max(flags.seconds("wait"), 0.01)
        self._began = time.monotonic()
        self._permission = ""
        """The ACL permission that the current step needs."""

    def run(self, job: dict[str, object]) -> int:
        """Run the job on the matching nodes and return the exit status.

        The job's session and KV keys are removed afterwards, even on an error.
        """
        try:
            # Query the agent first, to distinguish connection errors from failed jobs.
            datacenter, node = self._agent.whoami()
        except ClientError as error:
            return fail_to_query(error, read_permission("/v1/agent/self"))
        session = Session(self._agent, self._flags.text("prefix"))
        previous_handlers = {
            number: set_handler(number, _stop)
            for number in (signal.SIGINT, signal.SIGTERM)
        }
        try:
            try:
                return self._run(job, session, datacenter, node)
            finally:
                # A second Ctrl-C must not leave keys behind.
                for number in previous_handlers:
                    set_handler(number, signal.SIG_IGN)
                session.clean()
        except ClientError as error:
            return fail_with_advice(str(error), error, self._permission)
        except _Stopped:
            return fail("Interrupted")
        finally:
            for number, handler in previous_handlers.items():
                set_handler(number, handler)

    def _run(
        self, job: dict[str, object], session: Session, datacenter: str, node: str
    ) -> int:
        wanted = self._flags.text("datacenter") or datacenter
        try:
            if wanted != datacenter:
                self._info("Remote exec in foreign datacenter, using Session TTL")
                where = self._agent.any_server()
                self._permission = f'session:write on "{where}"'
                self._info(f"Binding session to remote node {where}@{wanted}")
                session.create(f"Remote Exec via {node}@{datacenter}", where)
            else:
                self._permission = f'session:write on "{node}"'
                session.create("Remote Exec")
        except ClientError as error:
            raise ClientError(f"Failed to create session: {error}") from error
        self._permission = f'key:write on "{self._flags.text("prefix")}/"'
        self._info(f"Created remote execution session: {session.id}")
        try:
            session.upload(job, self._wait)
        except ClientError as error:
            raise ClientError(f"Failed to upload remote exec spec: {error}") from error
        self._info("Uploaded remote execution spec")
        time.sleep(max(self._flags.seconds("wait-repl"), 0.0))
        self._permission = f'event:write on "{EVENT}"'
        filters = {name: self._flags.text(name) for name in self._patterns}
        try:
            event = session.fire(filters)
        except ClientError as error:
            raise ClientError(f"Failed to fire event: {error}") from error
        self._info(f"Fired remote execution event: {event}")
        return self._gather(session, foreign=wanted != datacenter)

    def _find_expected_nodes(self, updates: Updates) -> None:
        """Work out which nodes should respond, and put their names on ``updates``.

        Nothing is queued if the nodes cannot be determined.
        """
        try:
            names = self._agent.alive_members()
            if not names:
                return
            if "service" in self._patterns:
                # Nodes match their local services, which the catalog mirrors promptly.
                chosen = {
                    node
                    for node, service, tags in self._agent.instances()
                    if self._selects(service, tags)
                }
                names = [name for name in names if name in chosen]
        except ClientError:
            # Fall back to the ``-wait`` timeout, as Consul does.
            return
        pattern = self._patterns.get("node")
        updates.put(
            frozenset(name for name in names if pattern is None or pattern.search(name))
        )

    def _selects(self, service: str, tags: list[str]) -> bool:
        """Return whether an instance matches the ``-service`` and ``-tag`` filters."""
        tag = self._patterns.get("tag")
        return bool(self._patterns["service"].search(service)) and (
            tag is None or any(tag.search(name) for name in tags)
        )

    def _gather(self, session: Session, *, foreign: bool) -> int:
        """Print the nodes' responses, and return the exit status.

        The method returns when all nodes have finished or ``-wait`` expires. Pass
        ``foreign=True`` if the command runs in another datacenter.
        """
        results = Results()
        expected: frozenset[str] | None = None
        updates: Updates = queue.SimpleQueue()
        threads = [
            threading.Thread(target=session.follow, args=(updates, self._wait)),
            threading.Thread(target=session.renew_until_cleanup, args=(updates,)),
        ]
        if not foreign:
            threads.append(
                threading.Thread(target=self._find_expected_nodes, args=(updates,))
            )
        for thread in threads:
            thread.daemon = True
            thread.start()
        last_response = time.monotonic()
        while not results.complete(expected or frozenset()):
            # Wait longer for nodes that acknowledged: they might be between heartbeats.
            wait_s = self._wait * (2 if results.unfinished else 1)
            left = max(last_response + wait_s - time.monotonic(), 0.0)
            try:
                update = updates.get(timeout=left)
            except queue.Empty:
                # If the agent itself is unresponsive, the nodes might still be working.
                silent = time.monotonic() - session.last_response_at
                if 1.5 * wait_s + 0.5 < silent < SILENCE_S:
                    last_response = time.monotonic()
                    continue
                break
            if isinstance(update, ClientError):
                raise update
            if isinstance(update, frozenset):
                expected = update
                continue
            last_response = time.monotonic()
            results.record(update)
            self._show(update)
        done, acked = len(results.exited), len(results.acked)
        _print(f"{done} / {acked} node(s) completed / acknowledged")
        # With ACLs, an agent that may not read the job fails without a trace here.
        is_unreached = self._agent.has_acls and not results.acked
        if is_unreached:
            print_stderr(self._unreached_message())
        elif reason := self._no_response_hint(expected, results.acked):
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


def _stop(number: int, frame: FrameType | None) -> None:
    raise _Stopped


def _print(text: str) -> None:
    print(text, flush=True)


def _print_output(node: str, data: bytes) -> None:
    """Print a chunk of output, prefixing each line with the node's name."""
    head = f"    {node}: ".encode()
    text = head + data.replace(b"\n", b"\n" + head)
    write(text.rstrip() + b"\n")
    sys.stdout.flush()


EXEC = Command(USAGE, _run, _FLAGS)
