"""Measures the memory of a server and a client agent while objects come and go.

    make bench-memory ARGS='[--cycles 100000] [--rate 60]'

``tests/support/lifecycles.py`` defines a cycle. The benchmark fails unless both agents
stay below twice their initial size and are flat at the end. KV tombstones are kept for
15 minutes, so the server can still be growing in a run of less than 25 minutes.
"""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path
from statistics import median

import psutil
from lifecycles import run_cycles
from secured_cluster import ROOT_TOKEN, SecuredAgent, certificates, exit_on_sigterm

SAMPLES = 200
GROWTH_MAX = 0.02
"""The share by which the median of the last fifth can exceed that of the one before."""


def measure(
    server: SecuredAgent, client: SecuredAgent, cycles: int, rate: float
) -> list[list[float]]:
    """Run the cycles, and return samples of each agent's resident memory in MiB."""
    processes = [psutil.Process(agent.pid) for agent in (server, client)]
    samples: list[list[float]] = [[], []]
    step, began = cycles // SAMPLES, time.monotonic()
    print("| Cycles | Minutes | Server (MiB) | Client agent (MiB) |\n|---|---|---|---|")
    for number in range(SAMPLES + 1):
        if number:
            due = time.monotonic() + step / rate
            run_cycles((client.address, client.http_port), ROOT_TOKEN, step)
            time.sleep(max(due - time.monotonic(), 0))
        for process, sizes in zip(processes, samples, strict=True):
            sizes.append(process.memory_info().rss / (1 << 20))
        if number % 10 == 0:
            minutes = (time.monotonic() - began) / 60
            cells = " | ".join(f"{sizes[-1]:.1f}" for sizes in samples)
            print(f"| {number * step:,} | {minutes:.1f} | {cells} |", flush=True)
    return samples


def passes(name: str, sizes: list[float]) -> bool:
    """Print one agent's result, and return whether it meets both goals."""
    fifth = SAMPLES // 5
    factor = max(sizes) / sizes[0]
    growth = median(sizes[-fifth:]) / median(sizes[-2 * fifth : -fifth]) - 1
    is_ok = factor < 2 and growth <= GROWTH_MAX
    print(
        f"{'ok' if is_ok else 'FAILED'}: the {name} peaked at {max(sizes):.0f} MiB, "
        f"{factor:.2f} times its initial size, and grew {growth:.1%} in the last fifth."
    )
    return is_ok


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--cycles", type=int, default=100_000)
    parser.add_argument("--rate", type=float, default=60, help="cycles per second")
    options = parser.parse_args()
    if options.cycles < SAMPLES:
        parser.error(f"--cycles must be at least {SAMPLES}")
    exit_on_sigterm()
    program = str(Path(sys.executable).with_name("pyconsul"))
    with (
        certificates() as tls,
        SecuredAgent(program, 0, tls) as server,
        SecuredAgent(program, 1, tls, server=False, join=server.lan_address) as client,
    ):
        server.start()
        client.start()
        for _ in range(300):  # A session needs the node's health check.
            if b"passing" in client.request("GET", "/v1/health/node/n1"):
                break
            time.sleep(0.1)
        samples = measure(server, client, options.cycles, options.rate)
    results = list(map(passes, ("server", "client agent"), samples, strict=False))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
