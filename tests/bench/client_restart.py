"""Measures a client agent's restart, and its first DNS lookups, compared with Consul.

    make bench-client-restart ARGS='--rounds 5'

The clusters and the dataset are those of ``production.py``. Each round runs
``pyconsul restart``. It also stops each program's client agent with SIGTERM, and starts
it as soon as it has exited. Two probes ask for a service every 10 ms, and never retry.
A wait is the gap between two correct responses. The new agent has empty caches, and
dnsperf then looks up each of the 1,000 services once.

The benchmark alternates between the programs. It prints the failures and the longest
waits of all rounds, and the medians of the other figures. It requires dnsperf.
"""

import argparse
import contextlib
import http.client
import os
import socket
import statistics
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psutil
from dnslib import DNSRecord
from harness import BIN, parse_with_programs, wait_until
from production import Result, Row, measure, name_of, table_head, table_row
from production_loads import Cluster, dns
from secured_cluster import ROOT_TOKEN, certificates, cpu_s, exit_on_sigterm

FIRST_LOOKUPS = Row("DNS, first lookup of each service", partial(dns, once=True))
PATIENCE_S = 60


def serves_dns(agent):
    query = DNSRecord.question("consul.service.consul")
    # Unlike a datagram, a connection to a closed port fails without a timeout.
    with socket.create_connection((agent.address, agent.dns_port), 5) as connection:
        connection.sendall(len(query.pack()).to_bytes(2) + query.pack())
        response = connection.recv(4096)[2:]
    return response and DNSRecord.parse(response).rr


def serves_http(agent):
    return b"serfHealth" in agent.request("GET", "/v1/health/service/consul", None, 5)


def observe(probe, agent, is_replaced):
    """Probe until the new process responds; return the counts and the longest gap."""
    sent = failed = 0
    longest, last = 0.0, time.monotonic()
    while time.monotonic() - last < PATIENCE_S:
        is_new, is_correct = is_replaced.is_set(), False
        with contextlib.suppress(OSError, http.client.HTTPException):
            is_correct = bool(probe(agent))
        sent, failed = sent + 1, failed + (not is_correct)
        if is_correct:
            longest, last = max(longest, time.monotonic() - last), time.monotonic()
            if is_new:
                return sent, failed, longest
        time.sleep(0.01)
    raise SystemExit(f"{agent.program} did not respond after its restart")


def stop_and_start(agent):
    """Return the CPU time that the agent has used before the restart."""
    agent.process.terminate()
    wait_until(lambda: agent.process.poll() is not None, "the exit", PATIENCE_S, 0.005)
    agent.start(wait=False)
    return 0


def in_place(agent):
    before = total_cpu_s(agent)
    subprocess.run(
        [agent.program, "restart", f"-http-addr={agent.address}:{agent.http_port}"],
        env=os.environ | {"CONSUL_HTTP_TOKEN": ROOT_TOKEN},
        stdout=subprocess.DEVNULL,
        check=True,
    )
    # The bridge's CPU time counts once it has been reaped.
    wait_until(
        lambda: not psutil.Process(agent.pid).children(), "the bridge", 60, 0.005
    )
    return before


def total_cpu_s(agent):
    times = psutil.Process(agent.pid).cpu_times()
    return cpu_s(agent.pid) + times.children_user + times.children_system


def restart(agent, how):
    """Return the calls, the failures, the waits for DNS and HTTP, and the CPU time."""
    is_replaced = threading.Event()
    with ThreadPoolExecutor(2) as pool:
        probes = [
            pool.submit(observe, probe, agent, is_replaced)
            for probe in (serves_dns, serves_http)
        ]
        try:
            before = how(agent)
        finally:
            is_replaced.set()
    sent, failed, waits = zip(*(probe.result() for probe in probes), strict=True)
    return sum(sent), sum(failed), *waits, total_cpu_s(agent) - before


def run_round(clusters):
    """Return the results of the restarts, and those of the first lookups."""
    restarts, lookups = [restart(clusters[0].client, in_place)], []
    for cluster in clusters:
        restarts.append(restart(cluster.client, stop_and_start))
        time.sleep(1)  # The agent finishes its start.
        lookups.append(measure(cluster, FIRST_LOOKUPS.load, PATIENCE_S))
    return restarts, lookups


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    arguments = parse_with_programs(parser, "dnsperf")
    exit_on_sigterm()
    with certificates() as tls, contextlib.ExitStack() as stack:
        clusters = [
            Cluster(stack, program, 2 * number, tls)
            for number, program in enumerate(
                [str(BIN / "pyconsul"), *arguments.against]
            )
        ]
        rounds = [run_round(clusters) for _ in range(arguments.rounds)]
    restarts, lookups = (zip(*each, strict=True) for each in zip(*rounds, strict=True))
    others = list(map(name_of, arguments.against))
    names = [
        "`pyconsul restart`",
        *(f"{n}, stop and start" for n in ("pyconsul", *others)),
    ]
    print(
        "| Restart | Failed requests | Longest wait, DNS | Longest wait, HTTP |",
        "CPU time |",
    )
    print("|---|--:|--:|--:|--:|")
    for name, results in zip(names, restarts, strict=True):
        sent, failed, dns_s, http_s, cpu = zip(*results, strict=True)
        times = max(dns_s), max(http_s), statistics.median(cpu)
        print(
            f"| {name} | {sum(failed)} of {sum(sent)} |",
            *(f"{s:.2f} s |" for s in times),
        )
    medians = [
        Result(*map(statistics.median, zip(*results, strict=True)))
        for results in lookups
    ]
    print(f"\n{table_head(others)}")
    print(table_row(FIRST_LOOKUPS, medians))


if __name__ == "__main__":
    main()
