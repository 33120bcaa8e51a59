"""Processes, load generators and small measurements for the bench."""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

# The scripts that run without the Makefile's PYTHONPATH also import this module.
sys.path.append(str(Path(__file__).parents[1] / "support"))

import polling

HERE = Path(__file__).parent
BUILD = os.environ.get("BENCH_BUILD", "")
"""The directory of an unpacked ``make dist`` archive to measure, if any."""
BIN = Path(BUILD, "bin").absolute() if BUILD else Path(sys.executable).parent
PYTHON = str(BIN.parent / "runtimes/current/bin/python3") if BUILD else sys.executable
"""The interpreter of the measured programs. Load generators use ``sys.executable``."""
SERVER_CORE, LOAD_CORE = "0", "1"


def consul_program() -> str:
    """Return the Consul to compare with, or ``""`` if there is none."""
    return os.environ.get("CONSUL_NEW") or shutil.which("consul") or ""


def parse_with_programs(
    parser: argparse.ArgumentParser, *required: str
) -> argparse.Namespace:
    """Add ``--against``, parse the arguments, and check that all programs exist."""
    parser.add_argument(
        "--against",
        action="append",
        metavar="PROGRAM",
        help="a Consul or pyconsul program to compare with, or 'none'; can be "
        "repeated (default: $CONSUL_NEW, or else consul if it is on PATH)",
    )
    arguments = parser.parse_args()
    if arguments.against is None:
        arguments.against = [consul_program() or "none"]
    arguments.against = [name for name in arguments.against if name != "none"]
    for program in (*required, *arguments.against):
        if not shutil.which(program):
            parser.error(f"cannot find the program {program}")
    return arguments


def free_ports(count: int) -> list[int]:
    """Return ports nobody listens on."""
    sockets = [socket.socket() for _ in range(count)]
    for sock in sockets:
        sock.bind(("127.0.0.1", 0))
    ports = [sock.getsockname()[1] for sock in sockets]
    for sock in sockets:
        sock.close()
    return ports


def pinned(core: str, command: list[str]) -> list[str]:
    """Return the command on one core, where taskset exists."""
    return ["taskset", "-c", core, *command] if shutil.which("taskset") else command


def unprivileged(command: list[str]) -> list[str]:
    """Return the command without the permission to raise its scheduling priority.

    A default container lacks that permission, and root has it. ``BENCH_PRIVILEGED=1``
    leaves the command unchanged. The wrappers call exec, so the process ID is the same.
    """
    if sys.platform != "linux" or os.environ.get("BENCH_PRIVILEGED") == "1":
        return command
    wrapper = ["prlimit", "--rtprio=0", "--nice=0"]
    if os.geteuid() == 0:
        wrapper += ["setpriv", "--bounding-set=-sys_nice", "--inh-caps=-sys_nice"]
    return [*wrapper, *command]


class Http:
    """A kept-alive connection for setting things up."""

    def __init__(self, port: int) -> None:
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)

    def __call__(self, method: str, path: str, body: Any = None) -> bytes:
        data = json.dumps(body) if isinstance(body, dict | list) else body
        self._connection.request(method, path, data)
        reply = self._connection.getresponse()
        content = reply.read()
        assert reply.status == 200, (method, path, reply.status, content[:200])
        return content


class Agent:
    """A running agent process."""

    def __init__(
        self,
        process: subprocess.Popen[bytes],
        http: int,
        dns: int,
        lan: int = 0,
        wan: int = 0,
    ) -> None:
        self.process = process
        self.http_port = http
        self.dns_port = dns
        self.lan_port = lan
        self.wan_port = wan
        self.http = Http(http)

    def rss_mb(self) -> float:
        """Resident memory, MB."""
        return rss_mb(self.process.pid)

    def cpu_s(self) -> float:
        """User and system time used so far, seconds."""
        return cpu_s(self.process.pid)


def rss_mb(pid: int) -> float:
    """Resident memory of a process, MB."""
    text = Path(f"/proc/{pid}/status").read_text()
    found = re.search(r"VmRSS:\s+(\d+)", text)
    assert found is not None
    return int(found[1]) / 1024


def cpu_s(pid: int) -> float:
    """User and system time of a process, seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def wait_until(
    condition: Callable[[], Any],
    what: Any,
    seconds: float,
    pause: float,
    **options: Any,
) -> Any:
    """Call ``polling.until`` with a constant pause, so that the wait can be timed."""
    return polling.until(
        condition, what, seconds, pause=pause, backoff=False, **options
    )


def wait_for(port: int, path: str = "/v1/status/leader", limit_s: float = 30) -> float:
    """Return the seconds until the server answers with a leader."""

    def responds() -> bool:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
        connection.request("GET", path)
        response = connection.getresponse()
        return len(response.read()) > 4 and response.status == 200

    started, errors = time.perf_counter(), (OSError, http.client.HTTPException)
    wait_until(responds, "the server did not answer", limit_s, 0.005, ignored=errors)
    return time.perf_counter() - started


@contextlib.contextmanager
def agent(
    *extra: str,
    data_dir: str = "",
    client_of: Agent | None = None,
    pin: bool = True,
    settle: bool = True,
    program: Path = BIN / "pyconsul",
) -> Iterator[Agent]:
    """Run an agent: durable with ``data_dir``, else ``-dev``; stopped at the end.

    With ``client_of`` it is a client agent of that server.
    """
    http_port, dns, lan, wan, server, grpc = free_ports(6)
    mode = (
        ["-server", "-bootstrap-expect=1", f"-data-dir={data_dir}"]
        if data_dir
        else ["-dev"]
    )
    if client_of is not None:
        server_lan = f"127.0.0.1:{client_of.lan_port}"
        mode = [f"-data-dir={data_dir}", f"-retry-join={server_lan}", "-node=client"]
    command = [
        str(program), "agent", "-bind=127.0.0.1", "-node=bench", *mode,
        f"-http-port={http_port}", f"-dns-port={dns}", f"-serf-lan-port={lan}",
        f"-serf-wan-port={wan}", f"-server-port={server}", f"-grpc-port={grpc}",
        "-log-level=warn", *extra,
    ]  # fmt: skip
    command = pinned(SERVER_CORE, command) if pin else command
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(unprivileged(command), stdout=output, stderr=output)
        try:
            if settle:
                wait_for(http_port)
            yield Agent(process, http_port, dns, lan, wan)
        finally:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(10)
            process.kill()
            process.wait()


@contextlib.contextmanager
def floor() -> Iterator[int]:
    """Run the floor server; yields its port."""
    (port,) = free_ports(1)
    command = [sys.executable, str(HERE / "floor.py"), str(port)]
    process = subprocess.Popen(pinned(SERVER_CORE, command))
    try:
        wait_for(port, "/")
        yield port
    finally:
        process.kill()
        process.wait()


def wrk(
    url: str, *, connections: int = 64, seconds: int = 2, script: str = ""
) -> float:
    """Return requests a second; errors of the load are an error here."""
    command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", url]
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as file:
        if script:
            file.write(script)
            file.flush()
            command += ["-s", file.name]
        run = subprocess.run(
            pinned(LOAD_CORE, command), capture_output=True, text=True, check=True
        )
    return _wrk_rate(run.stdout)


def wrk_together(*loads: tuple[str, str], seconds: int = 2) -> list[float]:
    """Run one wrk for each ``(url, script)`` at the same time, and return the rates.

    wrk checks every 100 ms whether to stop. With its own time limit, one load therefore
    often runs alone for 100 ms. A signal between two checks stops all of them together.
    """
    with contextlib.ExitStack() as stack:
        commands: list[list[str]] = []
        for url, script in loads:
            file = stack.enter_context(tempfile.NamedTemporaryFile("w", suffix=".lua"))
            file.write(script)
            file.flush()
            options = ["-t1", "-c64", f"-d{seconds + 1}s", "-s", file.name]
            commands.append(pinned(LOAD_CORE, ["wrk", *options, url]))
        processes = [
            stack.enter_context(
                subprocess.Popen(one, stdout=subprocess.PIPE, text=True)
            )
            for one in commands
        ]
        time.sleep(seconds - 0.03)
        for process in processes:
            process.send_signal(signal.SIGINT)
        return [_wrk_rate(process.communicate()[0]) for process in processes]


def _wrk_rate(output: str) -> float:
    if "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(output)
    found = re.search(r"Requests/sec:\s+([\d.]+)", output)
    assert found is not None, output
    return float(found[1])


def dnsperf(port: int, name: str, rtype: str, seconds: int = 2) -> float:
    """Return queries a second; a lost query or another rcode is an error."""
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(f"{name} {rtype}\n")
        file.flush()
        command = [
            "dnsperf", "-s", "127.0.0.1", "-p", str(port), "-d", file.name,
            "-T1", "-c32", "-q100", f"-l{seconds}",
        ]  # fmt: skip
        run = subprocess.run(
            pinned(LOAD_CORE, command), capture_output=True, text=True, check=True
        )
    assert "NOERROR" in run.stdout, run.stdout
    assert "(100.00%)" in run.stdout, run.stdout
    found = re.search(r"Queries per second:\s+([\d.]+)", run.stdout)
    assert found is not None, run.stdout
    return float(found[1])


def quantile(values: list[float], share: float) -> float:
    """Return the value below which ``share`` of the values lie."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]
