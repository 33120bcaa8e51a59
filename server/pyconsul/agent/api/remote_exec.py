"""Execution of ``consul exec`` jobs on an agent.

A user event called ``_rexec`` announces a job, which is stored in the KV store at
``<prefix>/<session>/job``. This node writes its results under
``<prefix>/<session>/<node>/``: first ``ack``, then ``out/00000`` and so on (five hex
digits), and finally ``exit``. Every write acquires its key with the job's session, so
the keys are deleted when the session ends. At that point the sender has stopped
listening, and the command is terminated. Other errors say nothing about the sender,
so the command continues through an election or the rotation of the agent token.

A sender that accounts for every node locks ``ack`` with a second session. It does so
before the node writes the key to keep it from starting, or afterwards to prevent a
repetition.

A job outlasts a restart in place, because its command stays a child of the main
process. The bridge only acknowledges jobs and writes their heartbeats.

Remote execution requires ``disable_remote_exec = false``. The protocol matches the
observed behaviour of Consul 1.10.11.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import subprocess
import tempfile
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from typing import Any, NoReturn

import msgspec

from pyconsul.calls.watch import await_call
from pyconsul.types.errors import ConsulError, PermissionDeniedError, is_invalid_session
from pyconsul.types.messages import Caller, KeyRequest, KVSRequest
from pyconsul.types.records import DirEntry, UserEvent
from pyconsul_client.process import Child, StartError
from pyconsul_support.limits import Limit
from pyconsul_support.platform import child_io, permissions, shell

EVENT = "_rexec"
CHUNK = 4096
"""The maximum number of output bytes in one key."""
QUIET_S = 0.5
"""Seconds without new command output after which the buffered output is written."""
MIN_WAIT_S = 0.1
GRACE_S = 5.0
"""Seconds between SIGTERM and SIGKILL for an abandoned job."""
RETRY_S = 1.0
"""Seconds between the attempts of a failed KV request."""
START_S = 120.0
"""Seconds for which a request is retried before the command has started."""
RESULT_S = 3600.0
"""Seconds for which a result is retried, after which its sender has long given up."""
MAX_JOBS = Limit(64, "remote_exec_jobs")
"""Concurrent `pyconsul exec` jobs. Additional jobs are ignored, and their senders get
no response from this node.
"""
NOT_STARTED = 255
NOT_ALLOWED = 126
KILLED = -1
_ACK_SEEN = b"seen"
"""The value of an ``ack`` key that the sender took over after this node wrote it."""

Commands = Sequence[Sequence[str]]

log = logging.getLogger("agent")


class RemoteExecEvent(msgspec.Struct, frozen=True, rename="pascal"):
    """The payload of a remote exec event, which locates the job in the KV store."""

    prefix: str
    session: str


class Job(msgspec.Struct, frozen=True, rename="pascal"):
    """A remote exec job: a script, an argument list or a shell command.

    ``wait`` is how long ``consul exec`` waits for more output before it gives up, in
    nanoseconds.
    """

    command: str = ""
    args: list[str] | None = None
    script: bytes | None = None
    wait: int = 0

    def restricted_to(self, commands: Commands | None) -> Job | None:
        """Return the job that runs the equal entry of ``commands``, if there is one."""
        if commands is None:
            return self
        for words in () if self.script else map(list, commands):
            if self.args == words if self.args else self.command == " ".join(words):
                return Job(args=words, wait=self.wait)
        return None


class JobState(msgspec.Struct, kw_only=True):
    """A job that this node has acknowledged, and how far it has come."""

    announcement: RemoteExecEvent
    job: Job
    chunks: int = 0
    """The number of output keys that have been written."""
    buffered: bytes = b""
    """The output that has been read but not written."""
    pid: int = 0
    """The command's process, or 0 if it has not started."""
    pipe: int = -1
    """The descriptor from which the output is read."""
    status: int | None = None
    """The command's exit status, if it had ended at the handover."""
    script: str = ""
    """The temporary file to delete."""


class _AbandonedError(Exception):
    """A ``consul exec`` job must stop because its results cannot be written.

    This happens when the job's session has ended or a KV write has failed.
    """


class _LockedError(_AbandonedError):
    """Another session holds a result key."""


class RemoteExec:
    """Runs the ``consul exec`` jobs that ``_rexec`` user events announce.

    ``receive`` requires a running event loop.
    """

    def __init__(self, node: str, caller: Caller, token: Callable[[], str]) -> None:
        self.commands: Callable[[], Commands | None] = lambda: None
        """Returns the current ``remote_exec_commands``; ``None`` allows any job."""
        self.is_leaving = False
        """Whether the agent is leaving, which ends the sessions of its own node."""
        self._node = node
        self._kv = _RetryingCaller(caller, token)
        self._tasks: dict[RemoteExecEvent, asyncio.Task[None]] = {}
        self.runs_commands = True
        """False in a bridge, which leaves the commands to the main process."""
        self._acknowledged: dict[RemoteExecEvent, tuple[JobState, Child | None]] = {}
        self._waiting: set[RemoteExecEvent] = set()
        """The jobs that are between two steps, where another process can continue."""
        self._is_running = asyncio.Event()
        self._is_running.set()

    @property
    def running(self) -> int:
        """The number of running jobs."""
        return len(self._tasks)

    def receive(self, event: UserEvent) -> None:
        """Start the job that an event announces; errors are only logged."""
        try:
            announcement = msgspec.json.decode(event.payload, type=RemoteExecEvent)
        except msgspec.MsgspecError as error:
            log.error("failed to decode remote exec event: error=%s", error)
            return
        if MAX_JOBS.is_full(len(self._tasks)):
            log.error("too many remote exec jobs, ignoring one: limit=%d", MAX_JOBS)
            return
        if announcement not in self._tasks:
            self._start(announcement, None)

    def stop(self) -> None:
        """Cancel all jobs. Commands continue, because one might restart the agent."""
        for task in list(self._tasks.values()):
            task.cancel()

    def set_paused(self, is_paused: bool) -> None:
        """Make the jobs stop after their current step, or let them continue."""
        if is_paused:
            self._is_running.clear()
        else:
            self._is_running.set()

    @property
    def is_busy(self) -> bool:
        """Whether a job is in the middle of a step, such as a write."""
        return len(self._waiting) < len(self._tasks)

    def states(self) -> list[JobState]:
        """Return the jobs for ``restore`` in another process. None must be busy."""
        for state, child in self._acknowledged.values():
            if child is not None:
                state.status = child.status
        return [state for state, _ in self._acknowledged.values()]

    def restore(self, states: Iterable[JobState]) -> None:
        """Continue the jobs of another process."""
        for state in states:
            # A repeated event can have started a task, which would find the ``ack``.
            if (repeated := self._tasks.get(state.announcement)) is not None:
                repeated.cancel()
            self._start(state.announcement, state)

    async def wait[T](
        self, state: JobState, child: Child, work: Callable[[], Awaitable[T]]
    ) -> T:
        """Wait for a job's command in a way that another process can repeat."""
        with self._between_steps(state, child):
            await self._is_running.wait()
            return await work()

    @contextlib.contextmanager
    def _between_steps(self, state: JobState, child: Child | None) -> Generator[None]:
        self._acknowledged[state.announcement] = state, child
        self._waiting.add(state.announcement)
        try:
            yield
        finally:
            self._waiting.discard(state.announcement)

    def _start(self, announcement: RemoteExecEvent, state: JobState | None) -> None:
        work = self._handle(announcement, state)
        task = asyncio.get_running_loop().create_task(work, name="remote-exec")
        self._tasks[announcement] = task

        def ended(done: asyncio.Task[None]) -> None:
            if self._tasks.get(announcement) is done:
                del self._tasks[announcement]
                self._acknowledged.pop(announcement, None)
            if not done.cancelled() and (error := done.exception()) is not None:
                log.error("remote exec failed", exc_info=error)

        task.add_done_callback(ended)

    async def _handle(
        self, announcement: RemoteExecEvent, state: JobState | None
    ) -> None:
        base = f"{announcement.prefix}/{announcement.session}".removeprefix("/")
        prefix = f"{base}/{self._node}/"
        try:
            if state is None:
                job = await self._read(f"{base}/job")
                if job is None or await self._was_started(f"{prefix}ack"):
                    return
                state = JobState(announcement=announcement, job=job)
                results = _ResultWriter(self._kv, prefix, state)
                await self._acknowledge(f"{prefix}ack", results)
            else:
                results = _ResultWriter(self._kv, prefix, state)
            self._acknowledged[announcement] = state, None
            if not self.runs_commands:
                await self._keep_alive(state, results)
            code = await self._run(state, results)
            await results.write("exit", str(code).encode())
        except ConsulError as error:
            log.error("failed to get remote exec job: error=%s", error)
        except msgspec.MsgspecError as error:
            log.error("failed to decode remote exec spec: error=%s", error)
        except _AbandonedError as error:
            log.error("remote exec stopped: %s", error)

    async def _acknowledge(self, ack: str, results: _ResultWriter) -> None:
        try:
            await results.write("ack", b"")
        except _LockedError:
            # An earlier attempt might have been applied although its reply was lost.
            row = await self._get(ack, stale=False)
            if row is None or row.record.value != _ACK_SEEN:
                raise

    async def _keep_alive(self, state: JobState, results: _ResultWriter) -> NoReturn:
        """Write a job's heartbeats until the main process continues it."""
        try:
            # The main process stops the command if its own write also fails.
            with contextlib.suppress(_AbandonedError):
                while True:
                    await results.flush()
                    with self._between_steps(state, None):
                        await asyncio.sleep(_heartbeat_s(state.job) / 2)
                        await self._is_running.wait()
            with self._between_steps(state, None):
                while True:
                    await asyncio.Event().wait()
        finally:
            if state.pid:  # The agent stops, but the command continues.
                with os.fdopen(state.pipe, "rb", 0) as pipe:
                    child_io.discard_until_eof(pipe)

    async def _run(self, state: JobState, results: _ResultWriter) -> int:
        job, session = state.job, state.announcement.session
        if state.pid:
            return await _execute(job, results, self)
        allowed = job.restricted_to(self.commands())
        if allowed is None:
            reason = "the command is not in this agent's remote_exec_commands"
            log.warning("remote exec rejected: %s: session=%s", reason, session)
            await results.output(f"Rejected: {reason}.\n".encode())
            return NOT_ALLOWED
        program = allowed.args[0] if allowed is not job and allowed.args else ""
        if " " in program and not await asyncio.to_thread(shutil.which, program):
            reason = (
                f'the program "{program}" was not found. In remote_exec_commands, '
                "write each argument as a separate string"
            )
            log.error("failed to start remote exec: %s", reason)
            await results.output(f"Failed to start: {reason}.\n".encode())
            return NOT_STARTED
        log.info("remote exec: session=%s", session)
        return await _execute(allowed, results, self)

    async def _read(self, key: str) -> Job | None:
        """Read a job from the KV store; return ``None`` if it does not exist.

        A stale read is tried first. If it finds nothing, a consistent read follows,
        because the first server might lag behind the leader.
        """
        for stale in (True, False):
            row = await self._get(key, stale=stale)
            if row is not None:
                return msgspec.json.decode(row.record.value, type=Job)
        log.debug("remote exec job not found: key=%s", key)
        return None

    async def _was_started(self, ack: str) -> bool:
        """Return whether this node has already started a ``consul exec`` job.

        ``ack`` is the KV key that the node writes when it starts the job. This test
        prevents running a job twice, because an agent that joins a gossip pool receives
        the recent events again.
        """
        if await self._get(ack, stale=False) is None:
            return False
        log.info("remote exec job was already started, ignoring: key=%s", ack)
        return True

    async def _get(self, key: str, *, stale: bool) -> Any:
        request = KeyRequest(key=key, allow_stale=stale, require_consistent=not stale)
        return await self._kv.call("KVS.Get", request, is_started=False)


class _RetryingCaller:
    """Sends KV requests with the agent's current token, and retries failed ones."""

    def __init__(self, caller: Caller, token: Callable[[], str]) -> None:
        self._caller = caller
        self._token = token

    async def call(
        self, method: str, request: KeyRequest | KVSRequest, *, is_started: bool
    ) -> Any:
        """Return the reply's value. A denial is final before the command starts."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + (RESULT_S if is_started else START_S)
        while True:
            request = msgspec.structs.replace(request, token=self._token())
            try:
                return (await await_call(self._caller, method, request)).value
            except ConsulError as error:
                is_denied = isinstance(error, PermissionDeniedError) and not is_started
                is_gone = is_invalid_session(error)
                if is_denied or is_gone or loop.time() > deadline:
                    raise
            await asyncio.sleep(RETRY_S)


class _ResultWriter:
    """Writes this node's results for one job to the KV store."""

    def __init__(self, kv: _RetryingCaller, base: str, state: JobState) -> None:
        self._kv = kv
        self._prefix = base
        self._session = state.announcement.session
        self.state = state

    async def write(self, name: str, value: bytes) -> None:
        """Write a result key, locked by the job's session.

        Raises ``_AbandonedError`` if the key cannot be written.
        """
        key = self._prefix + name
        entry = DirEntry(key=key, value=value, session=self._session)
        request = KVSRequest(op="lock", dir_ent=entry)
        try:
            # Retrying is safe, because a session can reacquire its own lock.
            written = await self._kv.call(
                "KVS.Apply", request, is_started=name != "ack"
            )
        except ConsulError as error:
            raise _AbandonedError(f"failed to write {key}: {error}") from error
        if not written:
            raise _LockedError(f"failed to acquire {key}")

    async def output(self, data: bytes) -> None:
        """Write the next chunk of output; an empty chunk is a heartbeat."""
        number = self.state.chunks
        self.state.chunks += 1
        await self.write(f"out/{number:05x}", data)

    async def flush(self) -> None:
        """Write the buffered output, or else a heartbeat."""
        data, self.state.buffered = self.state.buffered, b""
        await self.output(data)


def _heartbeat_s(job: Job) -> float:
    return max(job.wait / 1e9, MIN_WAIT_S)


async def _execute(job: Job, results: _ResultWriter, jobs: RemoteExec) -> int:
    """Run or continue a job's command, and return its exit status."""
    state = results.state
    try:
        is_adopted = bool(state.pid)
        if is_adopted:
            child = Child.adopt(state.pid, state.pipe, state.status)
        else:
            child = await _spawn(job, state)
        try:
            if is_adopted:
                await results.flush()
            await _stream(child, results, jobs)
            return max(await jobs.wait(state, child, child.wait), KILLED)
        except _AbandonedError:
            if not jobs.is_leaving:
                await child.stop(grace=GRACE_S)
            raise
        finally:
            # Closing the pipe would kill the other processes at their next write.
            child.detach()
    except (OSError, StartError) as error:
        log.error("failed to start remote exec: error=%s", error)
        return NOT_STARTED
    finally:
        if state.script:
            with contextlib.suppress(OSError):
                os.unlink(state.script)


async def _spawn(job: Job, state: JobState) -> Child:
    if job.script:
        state.script = await asyncio.to_thread(_save, job.script)
        argv = shell.script_argv(state.script)
    elif job.args:
        argv = job.args
    else:
        argv = shell.user_argv(job.command)
    child = Child(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    state.pid, state.pipe = child.pid, child.stdout
    return child


def _save(script: bytes) -> str:
    handle, path = tempfile.mkstemp(prefix="rexec", suffix=shell.SCRIPT_SUFFIX)
    with os.fdopen(handle, "wb") as file:
        file.write(script)
        permissions.set_mode(file.fileno(), 0o750)
    return path


async def _stream(child: Child, results: _ResultWriter, jobs: RemoteExec) -> None:
    """Copy the output of the process ``child`` to the KV store through ``results``.

    An empty chunk is written as a heartbeat after the job's ``wait`` without output.
    Copying stops when the output ends, or when the process has exited and no more
    output arrives.
    """
    state = results.state
    exited = asyncio.ensure_future(child.wait())
    try:
        while True:
            data = await jobs.wait(state, child, lambda: _read(child, exited, state))
            buffered = state.buffered
            if data is None and exited.done() and not buffered:
                # A descendant process holds the pipe open; do not wait for it.
                return
            # If there is no output, the empty chunk serves as a heartbeat.
            if data is None or len(buffered) >= CHUNK or (not data and buffered):
                await results.flush()
            if data == b"":
                return
    finally:
        exited.cancel()


async def _read(
    child: Child, exited: asyncio.Future[int], state: JobState
) -> bytes | None:
    """Buffer and return more of a command's output; return ``None`` on timeout.

    After the command has exited, the timeout is limited to ``QUIET_S`` seconds, because
    a descendant process might keep the output pipe open.
    """

    async def read() -> bytes:
        # A handover can follow any ``await``, so the bytes are buffered without one.
        data = await child.read(CHUNK - len(state.buffered))
        state.buffered += data
        return data

    within = QUIET_S if state.buffered else _heartbeat_s(state.job)
    reading = asyncio.ensure_future(read())
    try:
        if not exited.done():
            await asyncio.wait(
                {reading, exited}, timeout=within, return_when=asyncio.FIRST_COMPLETED
            )
        if exited.done() and not reading.done():
            await asyncio.wait({reading}, timeout=min(within, QUIET_S))
        return reading.result() if reading.done() else None
    finally:
        reading.cancel()
        await asyncio.wait({reading})  # The caller might close the pipe next.
