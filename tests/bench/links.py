"""Measure the tools over slow links, beside the originals: ``make bench-links``.

- ``template``: the first render of 300 services with 4,800 instances, and a change.
- ``import``: ``kv import`` of 200 keys.
- ``replicate``: the replicator's first copy of 20,000 keys, its lag, and its traffic.
- ``idle``: blocking queries on a key that does not change, for ten minutes.

A tool either connects to a server across the link ("direct"), or to a local server that
forwards its requests ("federated"). ``CONSUL_NEW`` and ``CONSUL_TEMPLATE`` name the
originals. The script runs in its own network namespace, so several can run at once.
"""

import argparse
import base64
import contextlib
import http.client
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from harness import BIN, agent, consul_program, wait_until
from lossy_link import LINKS
from over_link import FAR, NEAR, isolate, local_link

SERVICES, NODES = 300, 16
IMPORTED_KEYS, REPLICATED_KEYS = 200, 20_000
CHANGES = 3
OURS = str(BIN / "pyconsul")
SETTINGS = """
disable_update_check = true
# consul-template needs a connection for each service.
limits { http_max_conns_per_client = 5000 }
# These are the defaults, which -dev shortens.
gossip_wan {
  gossip_interval = "500ms"
  probe_interval = "5s"
  probe_timeout = "3s"
  suspicion_mult = 6
}
"""
TEMPLATE = """{{ range services "%s" }}{{ range service (print .Name "%s") }}
{{ .Name }} {{ .Address }}:{{ .Port }}{{ end }}{{ end }}"""


def report(link, subject, text):
    print(f"{link}, {subject}: {text}", flush=True)


def summary(seconds):
    return f"{statistics.median(seconds):.3f} s ({min(seconds):.3f}-{max(seconds):.3f})"


def time_until(condition, started):
    wait_until(condition, "the result did not arrive", 600, 0.004, ignored=(OSError,))
    return time.perf_counter() - started


@contextlib.contextmanager
def datacenters(program, *flags):
    """Run a server on each side. The benchmark reaches both without the link."""

    def server(host, *more):
        addresses = f"-bind={host}", f"-client=127.0.0.1 {host}"
        has_tls_port = program == os.environ.get("CONSUL_NEW")
        tls_port = ["-hcl=ports { grpc_tls = -1 }"] if has_tls_port else []
        words = *addresses, f"-hcl={SETTINGS}", *tls_port, *more
        return agent(*words, pin=False, program=Path(program))

    with (
        server(FAR, "-datacenter=dc2") as far,
        server(NEAR, f"-retry-join-wan={FAR}:{far.wan_port}", *flags) as near,
    ):
        time_until(lambda: b"dc2" in near.http("GET", "/v1/catalog/datacenters"), 0)
        yield near, far


@contextlib.contextmanager
def running(*command):
    with subprocess.Popen([*command, "-log-level=err"]) as process:
        try:
            yield
        finally:
            process.kill()


def register(server, service, instances, port):
    name, operations = f"service-{service}", []
    for number in range(instances):
        node = {"Node": f"node-{service % 20}-{number}"}
        address = {"Address": f"127.1.{service % 20}.{number + 1}"}
        instance = {"ID": name, "Service": name, "Port": port, "Tags": ["http", "v1"]}
        check = {"CheckID": name, "Name": "up", "ServiceID": name, "Status": "passing"}
        operations += [
            {"Node": {"Verb": "set", "Node": node | address}},
            {"Service": {"Verb": "set", **node, "Service": instance}},
            {"Check": {"Verb": "set", "Check": node | check}},
        ]
    server.http("PUT", "/v1/txn", operations)


def render(tool, address, suffix, far, ports):
    """Return the time of a template's first render, and the times of some changes."""
    with tempfile.TemporaryDirectory() as directory:
        source, target = Path(directory, "in.ctmpl"), Path(directory, "out")
        source.write_text(TEMPLATE % (suffix, suffix))
        started = time.perf_counter()
        with running(tool, f"-consul-addr={address}", f"-template={source}:{target}"):
            first, changes = time_until(target.exists, started), []
            assert target.read_text().count("service-") == SERVICES * NODES
            time.sleep(2)
            for _ in range(CHANGES):
                time.sleep(0.5)
                port, started = next(ports), time.perf_counter()
                register(far, port % SERVICES, 1, port)
                has_port = partial(contains, target, f":{port}\n")
                changes.append(time_until(has_port, started))
    return first, changes


def contains(path, text):
    return text in path.read_text()


def bench_template(link, options):
    ours, consul = str(BIN / "pyconsul-template"), consul_program()
    servers = {OURS: [ours]}
    if consul and (original := os.environ.get("CONSUL_TEMPLATE")):
        servers[consul] = [original, ours]
    with contextlib.ExitStack() as stack:
        cases, ports = {}, iter(range(10_000, 30_000))
        for program, tools in servers.items():
            near, far = stack.enter_context(datacenters(program))
            for number in range(SERVICES):
                register(far, number, NODES, 8000)
            routes = {
                "direct": (f"{FAR}:{far.http_port}", ""),
                "federated": (f"127.0.0.1:{near.http_port}", "@dc2"),
            }
            for tool in tools:
                name = f"{Path(tool).name} with {Path(program).name}, {options.route}"
                cases[name] = partial(render, tool, *routes[options.route], far, ports)
        stack.enter_context(local_link(LINKS[link]))
        rounds = [[run() for run in cases.values()] for _ in range(options.rounds)]
    for name, results in zip(cases, zip(*rounds, strict=True), strict=True):
        first = summary([first for first, _ in results])
        change = summary([one for _, changes in results for one in changes])
        report(link, name, f"first render {first}, change {change}")


def bench_import(link, _):
    keys = [{"key": f"app/{n}", "value": "dmFsdWU="} for n in range(IMPORTED_KEYS)]
    for program in filter(None, (OURS, consul_program())):
        with datacenters(program) as (_, far), local_link(LINKS[link]):
            command = [program, "kv", "import", f"-http-addr={FAR}:{far.http_port}"]
            started = time.perf_counter()
            subprocess.run(
                [*command, json.dumps(keys)], check=True, capture_output=True
            )
            seconds = time.perf_counter() - started
        report(link, f"{Path(program).name} kv import", f"{seconds:.1f} s")


def read(port, target, host="127.0.0.1"):
    """Return a response's status, index and body. This client sends no keepalives."""
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=340)) as one:
        one.request("GET", target)
        response = one.getresponse()
        return response.status, response.headers["X-Consul-Index"], response.read()


def bench_replicate(link, options):
    rng, value = random.Random(1), base64.b64encode(b"v" * 20).decode()
    teams = (int(rng.paretovariate(1)) for _ in range(REPLICATED_KEYS))
    keys = [f"app/team-{team}/{rng.getrandbits(48):x}" for team in teams]
    with datacenters(OURS) as (near, far):
        writes = [{"KV": {"Verb": "set", "Key": key, "Value": value}} for key in keys]
        for start in range(0, len(writes), 64):
            far.http("PUT", "/v1/txn", writes[start : start + 64])

        def lag(key):
            _, index, _ = read(near.http_port, f"/v1/kv/{key}")
            started, body = time.perf_counter(), b""
            far.http("PUT", f"/v1/kv/{key}", "new")
            while body != b"new":
                assert time.perf_counter() - started < 600, "the edit did not arrive"
                _, index, body = read(near.http_port, f"/v1/kv/{key}?raw&index={index}")
            return time.perf_counter() - started

        command = [BIN / "pyconsul-replicate", "-prefix=app/@dc2"]
        command.append(f"-consul-addr=127.0.0.1:{near.http_port}")
        if options.route == "direct":
            command.append(f"-source-addr={FAR}:{far.http_port}")
        with local_link(LINKS[link]) as relay, running(*command):
            first = lag(max(keys))
            time.sleep(first)
            lags = [lag(key) for key in rng.sample(keys, 3 * options.rounds)]
            before = relay.size_bytes()
            time.sleep(options.seconds)
            rate = (relay.size_bytes() - before) / options.seconds
    text = f"first copy {first:.1f} s, lag {summary(lags)}, {rate:,.0f} bytes/s at rest"
    report(link, f"pyconsul-replicate, {options.route}", text)


def bench_idle(link, options):
    with (
        tempfile.TemporaryDirectory() as logs,
        local_link(LINKS[link]),
        datacenters(OURS, f"-log-file={logs}/", "-log-level=info") as (near, far),
    ):
        far.http("PUT", "/v1/kv/flag", "on")
        index = read(far.http_port, "/v1/kv/flag")[1]
        end = time.monotonic() + options.seconds

        def poll(host, port, wait_s):
            statuses = []
            while (left_s := end - time.monotonic()) > 0:
                query = f"dc=dc2&index={index}&wait={min(wait_s, int(left_s) + 1)}s"
                statuses.append(read(port, f"/v1/kv/flag?{query}", host)[0])
            return statuses

        agents = ("127.0.0.1", near.http_port), (FAR, far.http_port)
        with ThreadPoolExecutor(8) as threads:
            waits = 1, 10, 90, 300
            polls = [threads.submit(poll, *at, wait) for at in agents for wait in waits]
        statuses = [status for one in polls for status in one.result()]
        log = "".join(path.read_text() for path in Path(logs).iterdir())
    assert "EventMemberJoin: bench.dc2" in log, log
    failed = len(statuses) - statuses.count(200)
    marked = log.count("server is not responding") + log.count("EventMemberFailed")
    text = f"{failed} of {len(statuses)} failed, {marked} servers marked as failed"
    report(link, "idle queries", text)
    if failed or marked:
        sys.exit(log)


PARTS = {
    "template": bench_template,
    "import": bench_import,
    "replicate": bench_replicate,
    "idle": bench_idle,
}


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--part", action="append", choices=PARTS, help="default: all")
    add("--link", action="append", choices=LINKS, help="default: regions and overseas")
    add("--route", choices=("direct", "federated"), default="direct")
    add("--rounds", type=int, default=5)
    add("--seconds", type=int, default=600, help="the time at rest (default: 600)")
    options = parser.parse_args()
    isolate()
    for link in options.link or ("regions", "overseas"):
        for part in options.part or PARTS:
            PARTS[part](link, options)


if __name__ == "__main__":
    main()
