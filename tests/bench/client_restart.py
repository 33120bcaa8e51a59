"""Measures a client agent's restart, and its first DNS lookups, compared with Consul.

    make bench-client-restart ARGS='--rounds 5'

The clusters and the dataset are those of ``production.py``. Each round stops the client
agent with SIGTERM, and starts it as soon as it has exited. An outage is the longest gap
between two correct responses to a probe, which asks for a service every 10 ms. The new
agent has empty caches, and dnsperf then looks up each of the 1,000 services once.

The benchmark alternates between the programs, and prints medians. It requires dnsperf.
"""

import argparse
import contextlib
import http.client
import socket
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from dnslib import DNSRecord
from harness import BIN, parse_with_programs, wait_until
from production import Result, Row, measure, name_of, table_head, table_row
from production_loads import Cluster, dns
from secured_cluster import certificates, cpu_s, exit_on_sigterm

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


def outage_s(probe, agent, has_exited):
    """Probe until the new process responds, and return the longest gap."""
    longest, last = 0.0, time.monotonic()
    while time.monotonic() - last < PATIENCE_S:
        is_new = has_exited.is_set()
        with contextlib.suppress(OSError, http.client.HTTPException):
            if probe(agent):
                longest, last = max(longest, time.monotonic() - last), time.monotonic()
                if is_new:
                    return longest
        time.sleep(0.01)
    raise SystemExit(f"{agent.program} did not respond after its restart")


def restart(agent):
    """Return the outages of DNS and HTTP, and the CPU time of the start."""
    has_exited = threading.Event()
    with ThreadPoolExecutor(2) as pool:
        outages = [
            pool.submit(outage_s, probe, agent, has_exited)
            for probe in (serves_dns, serves_http)
        ]
        try:
            agent.process.terminate()
            wait_until(
                lambda: agent.process.poll() is not None, "the exit", PATIENCE_S, 0.005
            )
        finally:
            has_exited.set()
        agent.start(wait=False)
    return *(outage.result() for outage in outages), cpu_s(agent.pid)


def run_round(cluster):
    times = restart(cluster.client)
    time.sleep(1)  # The agent finishes its start.
    return *times, *measure(cluster, FIRST_LOOKUPS.load, PATIENCE_S)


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
        rounds = [list(map(run_round, clusters)) for _ in range(arguments.rounds)]
    medians = [
        list(map(statistics.median, zip(*results, strict=True)))
        for results in zip(*rounds, strict=True)
    ]
    others = list(map(name_of, arguments.against))
    print("| Client agent | DNS outage | HTTP outage | CPU time of the start |")
    print("|---|--:|--:|--:|")
    for name, values in zip(["pyconsul", *others], medians, strict=True):
        print(f"| {name} |", *(f"{seconds:.2f} s |" for seconds in values[:3]))
    print(f"\n{table_head(others)}")
    print(table_row(FIRST_LOOKUPS, [Result(*values[3:]) for values in medians]))


if __name__ == "__main__":
    main()
