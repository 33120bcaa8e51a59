"""``pyconsul debug``: capture an agent's state and activity into an archive.

File names and output match Consul 1.10.11. The profiles are Python profiles (see
``http/routes/debug.py``).
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import tarfile
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import BinaryIO, cast

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import command, require_arguments
from pyconsul.cli.commands.debug_logs import lines_since, log_files, redacted
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line
from pyconsul_client.commandline import BOOL, DURATION, Flag, Flags
from pyconsul_client.errors import TransportError
from pyconsul_client.oneshot import Chunks
from pyconsul_support.platform.files import open_descriptor
from pyconsul_support.platform.permissions import make_directories, set_mode

TARGETS = ("metrics", "logs", "pprof", "host", "agent", "cluster")
_ALIASES = {"members": "cluster"}
_MIN_DURATION_S, _MIN_INTERVAL_S = 10.0, 5.0
_ARCHIVE = ".tar.gz"
_GRACE_S = 0.1
_STATIC = {
    "host": ("/v1/agent/host", "Error capturing host information"),
    "agent": ("/v1/agent/self", "Error capturing agent information"),
    "cluster": ("/v1/agent/members", "Error capturing cluster members"),
}
_LOG_LEVEL = "TRACE"


@command(
    "Usage: pyconsul debug [options]\n\n"
    "  Captures an agent's configuration, members, host information, metrics and logs\n"
    "  for a period of time. Profiles are included if enable_debug is set. Secrets in\n"
    "  the configuration are redacted, but review the archive before you share it.",
    Flag("archive", "Pack the captured files into a .tar.gz archive.", BOOL, True),
    Flag(
        "capture",
        f"Data to capture: {', '.join(TARGETS)}. By default, everything is captured.",
        multiple=True,
    ),
    Flag("duration", "Total capture time, at least 10s.", DURATION, 120.0),
    Flag("interval", "Time between captures, at least 5s.", DURATION, 30.0),
    Flag(
        "output",
        "Name of the output directory, or of the archive without its extension. "
        "The default is consul-debug-TIMESTAMP.",
    ),
    Flag(
        "since",
        "Capture once instead of at intervals, and include this much history from the "
        "agent's log_file. Run the command on the agent's host.",
        DURATION,
    ),
)
def _debug(flags: Flags) -> int:
    require_arguments(flags, 0)
    capture = _Capture(AgentClient(flags), flags)
    capture.check()
    line("==> Starting debugger and capturing static information...")
    capture.describe()
    os.makedirs(capture.directory, mode=0o700)
    try:
        capture.static()
        with contextlib.suppress(KeyboardInterrupt):
            if capture.since:
                capture.history()
            else:
                capture.intervals()
        capture.write_index()
        if capture.archive:
            _pack(capture.directory)
    finally:
        if capture.archive:
            shutil.rmtree(capture.directory, ignore_errors=True)
    line(f"    Saved debug archive: {capture.output}")
    return 0


class _Capture:
    """The settings and steps of one ``pyconsul debug`` run."""

    def __init__(self, client: AgentClient, flags: Flags) -> None:
        self._client = client
        self._duration = flags.seconds("duration")
        self._interval = flags.seconds("interval")
        self._duration_text = _seconds_text(self._duration)
        self._interval_text = _seconds_text(self._interval)
        wanted = flags.many("capture") or list(TARGETS)
        self._targets = list(
            dict.fromkeys(_ALIASES.get(target, target) for target in wanted)
        )
        self.archive = flags.switch("archive")
        self.directory = flags.text("output") or f"consul-debug-{int(time.time())}"
        self.output = self.directory + (_ARCHIVE if self.archive else "")
        self.since = flags.seconds("since")
        self._version = ""
        self._log_file = ""

    def check(self) -> None:
        """Check that the debug capture can run, and read the agent's version.

        Raises ``CommandError`` if a flag is invalid or the agent cannot be queried. If
        the agent does not serve ``/debug/pprof/``, a warning is printed and no profiles
        are captured.
        """
        if self._duration < _MIN_DURATION_S:
            raise _invalid(f"duration must be longer than {_MIN_DURATION_S:.0f}s")
        if self._interval < _MIN_INTERVAL_S:
            raise _invalid(f"interval must be longer than {_MIN_INTERVAL_S:.0f}s")
        if self.since < 0:
            raise _invalid("since must not be negative")
        for target in self._targets:
            if target not in TARGETS:
                raise _invalid(f"target not found: {target}")
        if os.path.exists(self.directory):
            raise _invalid(f"output directory already exists: {self.directory}")
        about = self._client.get(
            "/v1/agent/self",
            failing="==> Capture validation failed: error querying target agent",
        ).record()
        config = cast("dict[str, str]", (about or {}).get("Config") or {})
        self._version = config.get("Version", "")
        runtime = cast("dict[str, dict[str, str]]", (about or {}).get("DebugConfig"))
        self._log_file = (runtime or {}).get("Logging", {}).get("LogFilePath", "")
        if "pprof" in self._targets and not self._is_available("/debug/pprof/"):
            self._targets.remove("pprof")
            line(
                "[WARN] Unable to capture pprof. Set enable_debug to true on target "
                "agent to enable profiling."
            )
            if not self._targets:
                raise _invalid("nothing is left to capture")

    def _is_available(self, path: str) -> bool:
        try:
            self._client.get(path, failing="")
        except CommandError:
            return False
        return True

    def describe(self) -> None:
        """Print a summary of the capture settings."""
        line(f"     Agent Version: '{self._version}'")
        if self.since:
            line(f"             Since: '{_seconds_text(self.since)}'")
        else:
            line(f"          Interval: '{self._interval_text}'")
            line(f"          Duration: '{self._duration_text}'")
        line(f"            Output: '{self.output}'")
        line(f"           Capture: '{', '.join(self._targets)}'")

    def static(self) -> None:
        """Capture the host, agent and cluster details, which are needed only once."""
        for target, (path, failing) in _STATIC.items():
            if target in self._targets:
                response = self._client.get(path, failing=failing)
                indented = json.dumps(json.loads(response.body), indent=2)
                self._write(f"{target}.json", indented.encode() + b"\n")

    def write_index(self) -> None:
        """Write ``index.json``, which describes the contents of the archive."""
        about = {
            "version": 1,
            "agentVersion": self._version,
            "interval": self._interval_text,
            "duration": self._duration_text,
            "targets": self._targets,
        }
        if self.since:
            about["since"] = _seconds_text(self.since)
        self._write("index.json", json.dumps(about, indent=2).encode() + b"\n")

    def history(self) -> None:
        """Capture the current metrics and profiles, and the recent log lines."""
        self._capture("", self._recent_logs)

    def _recent_logs(self) -> None:
        paths = log_files(self._log_file)
        if not paths:
            raise CommandError("-since needs an agent with a log_file on this host")
        with _create(os.path.join(self.directory, "consul.log")) as file:
            file.writelines(redacted(lines_since(paths, time.time() - self.since)))

    def intervals(self) -> None:
        """Capture metrics, logs and profiles each interval until the duration ends."""
        if _STATIC.keys() >= set(self._targets):
            return
        count = max(int(self._duration / self._interval), 1)
        for number in range(count):
            began = time.monotonic()
            left = self._duration - number * self._interval
            self._capture_interval(number, min(self._interval, left))
            if number + 1 < count:
                time.sleep(max(0.0, began + self._interval - time.monotonic()))

    def _capture_interval(self, number: int, seconds: float) -> None:
        line(f"==> Beginning capture interval {_now()} ({number})")
        name = str(int(time.time()))
        make_directories(os.path.join(self.directory, name), 0o700)
        if self._capture(name, partial(self._logs, name, seconds), f"{seconds:g}"):
            line(f"==> Capture successful {_now()} ({number})")

    def _capture(
        self, directory: str, logs: Callable[[], None], seconds: str = ""
    ) -> bool:
        """Capture the dynamic targets concurrently; return whether all succeeded.

        The CPU profile and the trace are captured only if they have ``seconds`` to run.
        """
        tasks: list[Callable[[], None]] = []

        def download(path: str, name: str, **query: str) -> None:
            tasks.append(partial(self._get, path, directory, name, **query))

        if "metrics" in self._targets:
            download("/v1/agent/metrics", "metrics.json")
        if "logs" in self._targets:
            tasks.append(logs)
        if "pprof" in self._targets:
            download("/debug/pprof/heap", "heap.prof")
            download("/debug/pprof/goroutine", "goroutine.prof")
            if seconds:
                download("/debug/pprof/profile", "profile.prof", seconds=seconds)
                download("/debug/pprof/trace", "trace.out", seconds=seconds)
        failures = _run_concurrently(tasks)
        for failure in failures:
            line(f"==> Error capturing: {failure}")
        return not failures

    def _get(self, path: str, directory: str, name: str, **query: str) -> None:
        response = self._client.get(path, query, failing=f"Error capturing {name}")
        self._write(os.path.join(directory, name), response.body)

    def _logs(self, directory: str, seconds: float) -> None:
        """Stream the agent's log into ``consul.log`` for ``seconds``."""
        query = {"loglevel": _LOG_LEVEL}
        failing = "Error capturing logs"
        chunks: Chunks = self._client.stream(
            "/v1/agent/monitor", query, failing=failing
        )
        # The read blocks until the next log line, so a timer thread interrupts it.
        timer = threading.Timer(seconds - _GRACE_S, chunks.interrupt)
        timer.start()
        path = os.path.join(self.directory, directory, "consul.log")
        try:
            with _create(path) as file:
                file.writelines(redacted(chunks))
        except TransportError:
            return
        finally:
            timer.cancel()
            chunks.close()

    def _write(self, name: str, data: bytes) -> None:
        with _create(os.path.join(self.directory, name)) as file:
            file.write(data)


def _run_concurrently(tasks: list[Callable[[], None]]) -> list[str]:
    """Run the functions concurrently in threads and return their error messages."""
    failures: list[str] = []

    def run(task: Callable[[], None]) -> None:
        try:
            task()
        except (CommandError, TransportError, OSError) as error:
            failures.append(str(error))

    threads = [threading.Thread(target=run, args=(task,)) for task in tasks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return failures


def _invalid(reason: str) -> CommandError:
    return CommandError(f"==> Capture validation failed: {reason}")


def _now() -> str:
    """Return the current UTC time in Go's default format."""
    now = time.time_ns()
    text = datetime.fromtimestamp(now // 10**9, UTC).strftime("%Y-%m-%d %H:%M:%S")
    return f"{text}.{now % 10**9:09d}".rstrip("0").rstrip(".") + " +0000 UTC"


def _seconds_text(seconds: float) -> str:
    """Format a duration as Go does, for example ``2m0s``."""
    whole, rest = divmod(seconds, 60)
    tail = f"{rest:g}s"
    if not whole:
        return tail
    hours, minutes = divmod(int(whole), 60)
    return (f"{hours}h" if hours else "") + f"{minutes}m{tail}"


def _create(path: str) -> BinaryIO:
    """Open a file for writing that only its owner can read, even if it existed."""
    descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    set_mode(descriptor, 0o600)
    return open(descriptor, "wb")


def _pack(directory: str) -> None:
    with (
        _create(directory + _ARCHIVE) as file,
        tarfile.open(fileobj=file, mode="w:gz") as archive,
    ):
        archive.add(directory, os.path.basename(directory))
