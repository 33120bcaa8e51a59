"""Traces KV requests on one connection through a client agent and a server.

    make bench-latency

The clusters and requests are those of ``production.py``. ``perf`` records all system
calls and wake-ups, and each request is divided into steps at the system calls that pass
it on. A step's time is its mean, without the fastest and slowest tenth of the requests,
so the steps add up to the total. The times include the cost of tracing.

The output is the table of ``docs/design/cluster.md``. The benchmark requires Linux,
root, perf and wrk.
"""

from __future__ import annotations

import argparse
import contextlib
import re
import statistics
import subprocess
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from subprocess import PIPE
from typing import NamedTuple

from harness import BIN, parse_with_programs
from production import KV, VALUE, name_of
from production_loads import Cluster, Load, wrk
from secured_cluster import certificates, exit_on_sigterm

LOADS = {
    "write": wrk(KV, "PUT", VALUE, connections=1),
    "read": wrk(KV, connections=1),
}
STEPS = (
    "The client agent wakes up and reads the request",
    "It sends the RPC",
    "The server wakes up and reads the RPC",
    "It validates the write, and starts the log write",
    "The disk stores the entry",
    "The server applies the entry or reads the key, and replies",
    "The client agent wakes up and reads the reply",
    "It sends the response",
    "The application wakes up and sends its next request",
)
SYSTEM_CALLS = ("read", "write", "pwrite64", "fsync", "fdatasync")
TRACEPOINTS = "raw_syscalls:sys_enter,sched:sched_waking," + ",".join(
    f"syscalls:sys_exit_{name}" for name in SYSTEM_CALLS
)
SIGNAL_BYTES = 8
"""A read or write of up to this size only wakes another thread."""
LINE = re.compile(r"^ *(\S.*?) +(\d+)/(\d+) +([\d.]+): +\w+:(\w+): (.*)", re.M)


class Event(NamedTuple):
    at_us: float
    process: str
    kind: str


def record(cluster: Cluster, load: Load, seconds: int) -> Iterator[Event]:
    """Run the load, and yield the events. Other processes have no name."""
    path = cluster.server.directory / "perf.data"
    options = ["-q", "-a", "-m", "32M", "--no-buildid", "--no-bpf-event", "-o", path]
    # perf starts its command when it is ready, and records until that command exits.
    recorder = ["perf", "record", *options, "-e", TRACEPOINTS, "sh", "-c", "echo; cat"]
    with subprocess.Popen(recorder, stdin=PIPE, stdout=PIPE) as perf:
        if not perf.stdout.readline():
            raise SystemExit("perf cannot record tracepoints; run this as root")
        load(cluster, seconds)
    fields = "comm,pid,tid,time,event,trace"
    script = ["perf", "script", "-i", path, "--ns", "-F", fields]
    output = subprocess.run(script, capture_output=True, check=True).stdout
    lines = LINE.findall(output.decode(errors="replace"))
    agents = {str(cluster.client.pid): "agent", str(cluster.server.pid): "server"}
    threads = {tid: agents[pid] for _, pid, tid, *_ in lines if pid in agents}
    entered_us: dict[str, float] = {}
    for command, _, tid, at, tracepoint, details in lines:
        process = "wrk" if command == "wrk" else threads.get(tid, "")
        at_us, call = float(at) * 1e6, tracepoint.removeprefix("sys_exit_")
        if tracepoint == "sched_waking":
            woken = re.findall(r"pid=(\d+)", details)[-1]
            yield Event(at_us, threads.get(woken, ""), "wake-up")
        elif tracepoint == "sys_enter":
            entered_us[tid] = at_us
            yield Event(at_us, process, "call")
        elif call not in ("read", "write"):
            yield Event(entered_us.get(tid, at_us), process, "logs")
            yield Event(at_us, process, "stored")
        elif not SIGNAL_BYTES < int(details, 16) < 1 << 63:  # Errors are negative.
            continue
        elif call == "read":
            yield Event(at_us, process, "received")
        else:
            yield Event(entered_us.get(tid, at_us), process, "sends")


def steps_us(events: list[Event]) -> list[float] | None:
    """Divide the events from one request to the next into ``STEPS``.

    Return ``None`` if other traffic hides the steps.
    """

    def times(process: str, kind: str, start: float, end: float) -> list[float]:
        found = (one.at_us for one in events if one[1:] == (process, kind))
        return [at for at in found if start <= at <= end]

    start, end = events[0].at_us, events[-1].at_us
    try:
        responded = times("agent", "sends", start, end)[-1]
        replied = times("server", "sends", start, responded)[-1]
        first_reply = times("server", "sends", start, replied)[0]
        forwarded = times("agent", "sends", start, first_reply)[-1]
        arrived = times("server", "received", forwarded, replied)[0]
        marks = [
            start,
            times("agent", "received", start, forwarded)[0],
            forwarded,
            arrived,
            (times("server", "logs", arrived, replied) or [arrived])[0],
            (times("server", "stored", arrived, replied) or [arrived])[-1],
            replied,
            times("agent", "received", replied, responded)[0],
            responded,
            end,
        ]
    except IndexError:
        return None
    return [later - earlier for earlier, later in pairwise(marks)]


def trace(cluster: Cluster, load: Load, seconds: int) -> dict[str, str]:
    """Return one column of the table."""
    events = sorted(one for one in record(cluster, load, seconds) if one.process)
    starts = [at for at, one in enumerate(events) if one[1:] == ("wrk", "sends")]
    divided = [steps_us(events[first : last + 1]) for first, last in pairwise(starts)]
    found = sorted(filter(None, divided), key=sum)
    if not found:
        raise SystemExit(f"none of {len(divided)} traced requests has all steps")
    typical = found[len(found) // 10 : len(found) - len(found) // 10]
    means = [statistics.mean(step) for step in zip(*typical, strict=True)]
    column = {
        name: f"{us:.0f}" if us else "" for name, us in zip(STEPS, means, strict=True)
    }
    column["Total, µs"] = f"{sum(means):.0f}"
    counts = Counter(one[1:] for one in events[starts[0] : starts[-1]])
    for name, kind in (("Wake-ups", "wake-up"), ("System calls", "call")):
        column[f"{name}, client agent + server"] = " + ".join(
            f"{counts[process, kind] / len(divided):.1f}"
            for process in ("agent", "server")
        )
    column["Requests with all steps"] = f"{len(found):,} of {len(divided):,}"
    return column


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=int, default=2, help="default: 2")
    arguments = parse_with_programs(parser, "perf", "wrk")
    exit_on_sigterm()
    programs = {"pyconsul": str(BIN / "pyconsul")}
    programs |= {name_of(program): program for program in arguments.against}
    columns: dict[str, dict[str, str]] = {}
    with certificates() as tls, contextlib.ExitStack() as stack:
        clusters = {
            name: Cluster(stack, program, 2 * number, tls)
            for number, (name, program) in enumerate(programs.items())
        }
        for request, load in LOADS.items():
            for name, cluster in clusters.items():
                # Concurrent reads fill the server's cache in less time.
                (wrk(KV) if request == "read" else load)(cluster, arguments.seconds)
                columns[f"{name}, {request}"] = trace(cluster, load, arguments.seconds)
    print(f"| Step | {' | '.join(columns)} |\n|---|{'--:|' * len(columns)}")
    for row in next(iter(columns.values())):
        print(f"| {row} | {' | '.join(one[row] for one in columns.values())} |")


if __name__ == "__main__":
    main()
