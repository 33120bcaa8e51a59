"""Measures requests through a client agent, with ACLs and TLS, compared with Consul.

    make bench-production
    make bench-production ARGS='--rows "health|put" --against OTHER/.venv/bin/pyconsul'

Each program runs one durable server and one client agent. The benchmark alternates
between the programs and prints medians. The warm-up of a read workload fills the caches
and lets the client agent subscribe. HTTP/2 rows use one connection with 32 streams. The
CPU time of the churn is included. A busy neighbour is an endless loop on each core, at
the agents' priority. The agents cannot raise their priority unless
``BENCH_PRIVILEGED=1`` is set.

The output has the rows of the first two tables of ``docs/performance.md``. The
benchmark requires wrk, h2load and dnsperf.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import re
import statistics
import subprocess
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from harness import BIN, parse_with_programs
from production_loads import (
    KEYS,
    NODES,
    SERVICES,
    TOKENS,
    Cluster,
    Load,
    dns,
    h2load,
    locks,
    with_busy_neighbours,
    with_churn,
    wrk,
)
from secured_cluster import certificates, cpu_s, exit_on_sigterm

WARM_UP_ROUNDS_MAX = 10
KV = f'"/v1/kv/app/" .. R({KEYS})'
KV_PATH = "/v1/kv/app/{}"
HEALTH = f'"/v1/health/service/svc-" .. R({SERVICES}) .. "?passing"'
HEALTH_PATH = "/v1/health/service/svc-{}?passing"
FILTER = quote(
    'Service.Meta.version == "1.1" and "http" in Service.Tags'
    ' and Node.Meta.zone != "z0"'
)
# Each write has a new value, because both programs skip the work for an unchanged one.
VALUE = 'string.format("%064d", n)'
_SET = (
    f"""'{{"KV":{{"Verb":"set","Key":"app/' .. R({KEYS}) .. """
    """'","Value":"' .. string.format("%084d", n) .. '"}}'"""
)
TXN = '"[" .. ' + ' .. "," .. '.join([_SET] * 8) + ' .. "]"'
REGISTER = (
    """string.format('{"Node":"node-%d","SkipNodeUpdate":true,"""
    """"Service":{"ID":"job-%d","Service":"job-%d","Tags":["http"],"Port":%d},"""
    """"Check":{"CheckID":"job-%d","Name":"alive","Status":"passing","""
    """"ServiceID":"job-%d"}}', """
    f"n % {NODES}, n % 1000, n % 200, 1 + n % 60001, n % 1000, n % 1000)"
)


class Row(NamedTuple):
    name: str
    load: Load
    cache: str = "none"
    """The pyconsul process whose cache serves a repeated request."""
    optional: bool = False
    """Whether the row runs only with ``--all`` or ``--rows``."""
    warm_up: int = 0
    """The number of operations to run before the measurement."""


ROWS = [
    Row("KV GET, 10,000 keys", wrk(KV), "server", warm_up=3 * KEYS),
    Row("KV GET, 1,000 tokens", wrk(KV, token=f"R({TOKENS})"), warm_up=4 * TOKENS),
    Row("KV GET ?stale", wrk(KV + ' .. "?stale"'), "server", True),
    Row("KV GET, 1 connection", wrk(KV, connections=1), "server"),
    Row(
        "KV GET, 1 connection, at a server",
        wrk(KV, connections=1, at_server=True),
        "server",
        warm_up=3 * KEYS,
    ),
    Row("KV GET, HTTPS", wrk(KV, tls=True), "server", warm_up=KEYS),
    Row("KV GET, HTTP/2", h2load(KV_PATH, KEYS), "server", warm_up=2 * KEYS),
    Row(
        "KV GET, HTTPS, at a server",
        wrk(KV, tls=True, at_server=True),
        "server",
        optional=True,
        warm_up=6 * KEYS,
    ),
    Row(
        "KV GET, HTTPS, 1,000 tokens, at a server",
        wrk(KV, token=f"R({TOKENS})", tls=True, at_server=True),
        warm_up=4 * TOKENS,
    ),
    Row(
        "KV GET, HTTP/2, at a server",
        h2load(KV_PATH, KEYS, at_server=True),
        "server",
        optional=True,
        warm_up=3 * KEYS,
    ),
    Row("Health, 1,000 services", wrk(HEALTH), "server", warm_up=8 * SERVICES),
    Row("Health ?filter", wrk(HEALTH + f' .. "&filter={FILTER}"'), "server", True),
    Row(
        "Health, HTTP/2, at a server",
        h2load(HEALTH_PATH, SERVICES, at_server=True),
        "server",
        True,
    ),
    Row("Health under churn", with_churn(wrk(HEALTH)), "server"),
    Row("KV PUT", wrk(KV, "PUT", VALUE)),
    Row("KV PUT, busy neighbours", with_busy_neighbours(wrk(KV, "PUT", VALUE))),
    Row("KV PUT, 1 connection", wrk(KV, "PUT", VALUE, connections=1)),
    Row(
        "KV PUT, 1 connection, busy neighbours",
        with_busy_neighbours(wrk(KV, "PUT", VALUE, connections=1)),
    ),
    *(
        Row(
            f"KV PUT, {count} connection{'s' * (count > 1)}, at a server",
            wrk(KV, "PUT", VALUE, connections=count, at_server=True),
            optional=count == 16,
        )
        for count in (1, 16, 64)
    ),
    *(
        Row(
            f"KV PUT, {connections}, at a server, busy neighbours",
            with_busy_neighbours(
                wrk(KV, "PUT", VALUE, connections=count, at_server=True)
            ),
            optional=True,
        )
        for count, connections in ((1, "1 connection"), (16, "16 connections"))
    ),
    Row("Transaction of 8 sets", wrk('"/v1/txn"', "PUT", TXN)),
    Row("Session create, acquire, release, destroy", locks),
    Row("Catalog register", wrk('"/v1/catalog/register"', "PUT", REGISTER)),
    # These rows are last because the client agent continues to watch the services.
    Row("DNS, 1,000 services", dns, "client agent", warm_up=8 * SERVICES),
    Row(
        "Health ?cached under churn",
        with_churn(wrk(HEALTH + ' .. "&cached"')),
        "client agent",
        warm_up=8 * SERVICES,
    ),
]


class Result(NamedTuple):
    rate: float
    client_us: float
    server_us: float


def measure(cluster: Cluster, load: Load, seconds: int) -> Result:
    """Return the rate, and the CPU time per operation of both agents."""
    pids = cluster.client.pid, cluster.server.pid
    before = [cpu_s(pid) for pid in pids]
    completed = load(cluster, seconds)
    count = completed.operations or math.nan
    client, server = (
        (cpu_s(pid) - start) * 1e6 / count
        for pid, start in zip(pids, before, strict=True)
    )
    return Result(count / completed.seconds, client, server)


def compare(
    clusters: list[Cluster], load: Load, rounds: int, seconds: int, warm_up: int
) -> list[Result]:
    """Return each cluster's median result. Unmeasured rounds fill caches first."""
    for cluster in clusters:
        # On a slow machine, one round does not request every service.
        operations = 0
        for _ in range(WARM_UP_ROUNDS_MAX):
            operations += load(cluster, seconds).operations
            if operations >= warm_up:
                break
    runs = [
        [measure(cluster, load, seconds) for cluster in clusters] for _ in range(rounds)
    ]
    return [
        Result(*map(statistics.median, zip(*results, strict=True)))
        for results in zip(*runs, strict=True)
    ]


def name_of(program: str) -> str:
    """Return a column title for a program that pyconsul is compared with."""
    if "pyconsul" in Path(program).name:
        return program
    output = subprocess.check_output([program, "version"], text=True)
    version = re.match(r"Consul v(\d+\.\d+)", output)
    return f"Consul {version[1]}" if version else program


def table_head(others: list[str]) -> str:
    """Return the first two lines of the table."""
    titles = [
        "pyconsul",
        *others,
        *(f"Rate relative to {name}" for name in others),
        "CPU µs per request, pyconsul (agent + server)",
        *(f"CPU µs per request, {name}" for name in others),
    ]
    alignments = "|---|---|" + "--:|" * len(titles)
    return f"| Workload | Cache hit in | {' | '.join(titles)} |\n{alignments}"


def table_row(row: Row, results: list[Result]) -> str:
    """Return one line of the table. A ratio above 1 means that pyconsul is faster."""
    ours, *others = results
    ratios = [ours.rate / other.rate for other in others]
    cells = [
        row.name,
        row.cache,
        *(f"{result.rate:,.0f}/s" for result in results),
        *(f"{ratio:.{2 if ratio < 2 else 1}f}×" for ratio in ratios),
        *(f"{one.client_us:,.0f} + {one.server_us:,.0f}" for one in results),
    ]
    return f"| {' | '.join(cells)} |"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rows", metavar="REGEX", help="run only the matching rows")
    parser.add_argument("--all", action="store_true", help="add the optional rows")
    parser.add_argument("--rounds", type=int, default=9, help="default: 9")
    parser.add_argument("--seconds", type=int, default=1, help="per round; default: 1")
    arguments = parse_with_programs(parser, "wrk", "h2load", "dnsperf")
    if arguments.rows:
        selected = [row for row in ROWS if re.search(arguments.rows, row.name, re.I)]
        if not selected:
            names = "".join(f"\n  {row.name}" for row in ROWS)
            parser.error(f"--rows matches none of these rows:{names}")
    else:
        selected = [row for row in ROWS if arguments.all or not row.optional]
    arguments.rows = selected
    return arguments


def main() -> None:
    arguments = parse_arguments()
    exit_on_sigterm()
    with certificates() as tls, contextlib.ExitStack() as stack:
        programs = [str(BIN / "pyconsul"), *arguments.against]
        clusters = [
            Cluster(stack, program, 2 * number, tls)
            for number, program in enumerate(programs)
        ]
        print(table_head([name_of(one) for one in arguments.against]), flush=True)
        for row in arguments.rows:
            results = compare(
                clusters, row.load, arguments.rounds, arguments.seconds, row.warm_up
            )
            print(table_row(row, results), flush=True)


if __name__ == "__main__":
    main()
