"""Handlers for ``/debug/pprof/``, which profile the agent if ``enable_debug`` is set.

The endpoints have Go's names but Python's content:

- ``goroutine`` lists tasks and threads with their stacks.
- ``heap`` counts objects by type, and allocations if ``PYTHONTRACEMALLOC`` is set.
- ``profile`` returns a profile for ``pstats``.
- ``trace`` samples stacks in the folded format of flame graphs.
"""

from __future__ import annotations

import asyncio
import gc
import io
import marshal
import os
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from types import FrameType
from typing import Any

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.permissions import (
    OPERATOR_READ,
)
from pyconsul.http.routes.agent.api import AgentApi, with_authorizer
from pyconsul.http.routing import (
    PLAIN,
    Handler,
    HandlerResult,
    Request,
    Response,
    Routes,
)
from pyconsul.types.errors import BadRequestError, ConflictError

MAX_SECONDS = 300.0
"""Maximum duration of a profile or trace, in seconds."""

DEFAULT_SECONDS = 30.0
SAMPLE_SECONDS = 0.01
_TOP = 200
_DEPTH = 64
_BINARY = b"Content-Type: application/octet-stream\r\n"
_INDEX = "cmdline\ngoroutine\nheap\nprofile\ntrace\n"


def add_routes(routes: Routes, agent: AgentApi, command_line: Sequence[str]) -> None:
    """Add the ``/debug/pprof/`` routes, which require ``operator:read``.

    Their responses reveal the names of functions and types. ``command_line`` holds the
    process's arguments, with secrets already redacted.
    """

    def guarded(handler: Handler) -> Handler:
        def authorize(request: Request, authz: Authorizer) -> HandlerResult:
            return handler(request) if authz.operator_read() else Response(403)

        return with_authorizer(agent, authorize)

    def cmdline(request: Request) -> Response:
        return Response(200, os.fsencode("\0".join(command_line)), PLAIN)

    profiler = _Profiler()
    routes.add("/debug/pprof/cmdline", GET=guarded(cmdline), acl=OPERATOR_READ)
    """
    GET /debug/pprof/cmdline
    Returns the agent's command line, with secrets redacted.
    Example: /debug/pprof/cmdline
    """
    routes.add("/debug/pprof/goroutine", GET=guarded(goroutine), acl=OPERATOR_READ)
    """
    GET /debug/pprof/goroutine
    Returns the stack of every task and thread as text.
    Example: /debug/pprof/goroutine
    """
    routes.add("/debug/pprof/heap", GET=guarded(heap), acl=OPERATOR_READ)
    """
    GET /debug/pprof/heap
    Returns the number of Python objects of each type as text.
    Example: /debug/pprof/heap
    """
    routes.add("/debug/pprof/profile", GET=guarded(profiler.profile), acl=OPERATOR_READ)
    """
    GET /debug/pprof/profile
    Profiles the event loop and returns the result in Python's `pstats` format.
    ?seconds: The duration. The default is 30, and the maximum is 300.
    Example: /debug/pprof/profile?seconds=0.1
    Output: agent.pstats
    """
    routes.add("/debug/pprof/trace", GET=guarded(profiler.trace), acl=OPERATOR_READ)
    """
    GET /debug/pprof/trace
    Samples all threads and returns each stack with its count, as input for a flame
    graph.
    ?seconds: The duration. The default is 30, and the maximum is 300.
    Example: /debug/pprof/trace?seconds=0.1
    """
    routes.add("/debug/pprof/", GET=guarded(index), acl=OPERATOR_READ)
    """
    GET /debug/pprof/
    Lists the debug endpoints. They exist only if `enable_debug` is set.
    Example: /debug/pprof/
    """


def index(request: Request) -> Response:
    """List the available debug endpoints."""
    if request.argument:
        return Response(404)
    return Response(200, _INDEX.encode(), PLAIN)


def goroutine(request: Request) -> Response:
    """Return every task and every thread with its stack."""
    out = io.StringIO()
    tasks = asyncio.all_tasks()
    out.write(f"tasks: {len(tasks)}\n\n")
    for task in sorted(tasks, key=lambda task: task.get_name()):
        coroutine = getattr(task.get_coro(), "__qualname__", "?")
        out.write(f"{task.get_name()} {coroutine}\n")
        for frame in task.get_stack(limit=_DEPTH):
            code = frame.f_code
            out.write(f"\t{code.co_qualname} {code.co_filename}:{frame.f_lineno}\n")
        out.write("\n")
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    frames = _frames()
    out.write(f"threads: {len(frames)}\n\n")
    for ident, frame in frames.items():
        out.write(f"{names.get(ident, ident)}\n")
        out.write("".join(traceback.format_stack(frame, _DEPTH)) + "\n")
    return Response(200, out.getvalue().encode("utf-8", "replace"), PLAIN)


def heap(request: Request) -> Response:
    """Return the number of objects of each type that the garbage collector tracks.

    Objects that were frozen after startup are not included.
    """
    import tracemalloc

    counts = Counter(
        f"{type(obj).__module__}.{type(obj).__qualname__}" for obj in gc.get_objects()
    )
    lines = [f"objects: {counts.total()}, frozen: {gc.get_freeze_count()}", ""]
    lines += [f"{count:>10} {name}" for name, count in counts.most_common(_TOP)]
    if tracemalloc.is_tracing():
        lines += ["", "allocations:"]
        statistics = tracemalloc.take_snapshot().statistics("lineno")
        lines += [str(stat) for stat in statistics[:_TOP]]
    return Response(200, "\n".join(lines).encode() + b"\n", PLAIN)


def _seconds(request: Request) -> float:
    text = request.query.get("seconds")
    try:
        seconds = float(text) if text else DEFAULT_SECONDS
    except ValueError:
        raise BadRequestError(f"invalid seconds: {text}") from None
    if not 0 < seconds <= MAX_SECONDS:
        raise BadRequestError(f"invalid seconds: {text}")
    return seconds


class _Profiler:
    """Runs at most one profile and one trace at a time."""

    def __init__(self) -> None:
        self._profiling = False
        self._tracing = False

    def profile(self, request: Request) -> HandlerResult:
        """Profile the event loop for ``?seconds`` and return ``pstats`` data."""
        seconds = _seconds(request)
        if self._profiling:
            raise ConflictError("a profile is already running")
        return asyncio.get_running_loop().create_task(self._profile(seconds))

    async def _profile(self, seconds: float) -> Response:
        import cProfile

        profile = cProfile.Profile()
        self._profiling = True
        try:
            profile.enable()
            await asyncio.sleep(seconds)
        finally:
            profile.disable()
            self._profiling = False
        profile.create_stats()
        stats: Any = vars(profile)["stats"]
        return Response(200, marshal.dumps(stats), _BINARY)

    def trace(self, request: Request) -> HandlerResult:
        """Sample all threads for ``?seconds`` and return each stack with its count."""
        seconds = _seconds(request)
        if self._tracing:
            raise ConflictError("a trace is already running")
        return asyncio.get_running_loop().create_task(self._trace(seconds))

    async def _trace(self, seconds: float) -> Response:
        ended = threading.Event()
        self._tracing = True
        try:
            stacks = await asyncio.to_thread(_sample, seconds, ended)
        finally:
            ended.set()
            self._tracing = False
        lines = [f"{stack} {count}" for stack, count in stacks.most_common()]
        return Response(200, "\n".join(lines).encode() + b"\n", PLAIN)


def _sample(seconds: float, ended: threading.Event) -> Counter[str]:
    own = threading.get_ident()
    stacks: Counter[str] = Counter()
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and not ended.wait(SAMPLE_SECONDS):
        for ident, frame in _frames().items():
            if ident != own:
                stacks[_folded(frame)] += 1
    return stacks


def _frames() -> dict[int, FrameType]:
    # This is the only way to get the stacks of other threads.
    return sys._current_frames()  # pyright: ignore[reportPrivateUsage]


def _folded(frame: FrameType | None) -> str:
    names: list[str] = []
    while frame is not None and len(names) < _DEPTH:
        names.append(frame.f_code.co_qualname)
        frame = frame.f_back
    return ";".join(reversed(names)).replace(" ", "_")
