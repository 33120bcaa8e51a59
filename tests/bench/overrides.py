"""Measure how quickly a drain reaches HAProxy, and how long a rule stalls a server.

It also measures the catalog's CPU time without rules, for a comparison of two builds.
``make bench-overrides`` runs all three. ``ARGS`` selects ``haproxy``, ``stalls`` or
``no-rules``.
"""

import contextlib
import socket
import statistics
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from urllib.request import urlopen

from haproxy_updates import GUIDE, SHORT, balancer
from harness import BIN, Http, agent, cpu_s, free_ports
from stalls import Ticking

SERVICES, DRAINS, INSTANCES = 1000, 20, 5000


def register(http, instances):
    """Register a passing instance for each node name and service definition."""
    operations = []
    for node, service in instances:
        name = service["Service"]
        check = {"Node": node, "CheckID": name, "ServiceID": name, "Status": "passing"}
        operations += (
            {"Node": {"Verb": "set", "Node": {"Node": node, "Address": "127.0.0.1"}}},
            {
                "Service": {
                    "Verb": "set",
                    "Node": node,
                    "Service": service | {"ID": name},
                }
            },
            {"Check": {"Verb": "set", "Check": check}},
        )
    for at in range(0, len(operations), 60):
        http("PUT", "/v1/txn", operations[at : at + 60])


@contextlib.contextmanager
def traffic(path):
    """Send requests without retries, and count them by their success."""
    outcomes, done = Counter(), threading.Event()

    def send():
        while not done.wait(0.002):
            response = b""
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as front:
                front.settimeout(10)
                front.connect(str(path))
                front.sendall(b"GET / HTTP/1.0\r\n\r\n")
                response = front.recv(100)
            outcomes[b" 200 " in response] += 1

    with ThreadPoolExecutor() as pool:
        pool.submit(send)
        try:
            yield outcomes
        finally:
            done.set()


def bench_haproxy():
    ports, name = free_ports(3), "svc0"
    binds = "".join(f"  bind 127.0.0.1:{port}\n" for port in ports)
    application = f"frontend app\n{binds}  http-request return status 200\n"
    template = f"  default_backend {name}\n{application}{SHORT}"
    rule = {"Service": name, "Node": f"n{ports[0]}", "Drain": True}
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(agent())
        services = [f"svc{number}" for number in range(SERVICES)]
        instances = [
            (f"n{p}", {"Service": s, "Port": p}) for s in services for p in ports
        ]
        register(Http(server.http_port), instances)
        tool = BIN / "pyconsul-template"
        running = stack.enter_context(balancer(server, template, GUIDE, tool))
        running.settle(1.0)
        outcomes = stack.enter_context(traffic(running.work / "front"))
        http, reloads, times = Http(server.http_port), running.reloads(), []
        used = cpu_s(running.process.pid) + server.cpu_s()
        for _ in range(DRAINS):
            sent = time.perf_counter()
            http("PUT", "/v1/override/drain", rule)
            acknowledged = time.perf_counter()
            running.until(lambda: running.ports(name) == {*ports[1:]})
            times.append([time.perf_counter() - at for at in (sent, acknowledged)])
            running.rest()
            http("DELETE", "/v1/override/drain")
            running.until(lambda: running.ports(name) == {*ports})
            running.rest()
        used = cpu_s(running.process.pid) + server.cpu_s() - used
        for column, start in enumerate(("request", "acknowledgement")):
            ms = [row[column] * 1000 for row in times]
            figures = f"median {statistics.median(ms):.0f} ms, worst {max(ms):.0f} ms"
            print(f"A drain among {SERVICES:,} services, from its {start}: {figures}")
        print(f"CPU of agent and tool: {used * 500 / DRAINS:.0f} ms per change")
        print(f"Reloads: {running.reloads() - reloads}")
        print(f"Failed requests: {outcomes[False]} of {outcomes.total()}")


def stall_ms(server, method, rule):
    """Return the longest stall of a write that wakes a query for all instances."""
    path = "/v1/health/service/web"
    with urlopen(f"http://127.0.0.1:{server.port}{path}") as response:
        index = response.headers["X-Consul-Index"]
        response.read()
    with ThreadPoolExecutor() as pool:
        woken = pool.submit(server.get, f"{path}?index={index}&wait=30s")
        computed, _, _ = server.stall(
            lambda: (server.http(method, "/v1/override/all", rule), woken.result())
        )
    return computed


def bench_stalls():
    web = {"Service": "web"}
    actions = {"Drain": True, "AddTags": ["live"], "Weight": 5}
    with tempfile.TemporaryDirectory() as folder:
        server = Ticking(folder)
        try:
            nodes = (f"n{number}" for number in range(INSTANCES))
            register(server.http, [(n, web | {"Tags": ["blue", n]}) for n in nodes])
            print(f"Longest stalls of a rule over {INSTANCES:,} instances, in CPU ms:")
            for action, value in actions.items():
                writes = ("PUT", web | {action: value}), ("DELETE", None)
                stalls = [stall_ms(server, *write) for write in writes * 3]
                median = statistics.median(stalls)
                print(f"{action}: median {median:.0f}, worst {max(stalls):.0f}")
        finally:
            server.stop()


def bench_no_rules():
    nodes = [f"n{number}" for number in range(INSTANCES // 5)]

    def deploy(version):
        services = [{"Service": f"svc{n}", "Tags": [version]} for n in range(5)]
        register(server.http, [(node, one) for node in nodes for one in services])

    def flip_checks(status):
        for node in nodes:
            check = {"CheckID": "svc0", "ServiceID": "svc0", "Status": status}
            body = {"Node": node, "SkipNodeUpdate": True, "Check": check}
            server.http("PUT", "/v1/catalog/register", body)

    def read():
        paths = ["state/any", *(f"service/svc{number}" for number in range(5))]
        for path in (*paths, *(f"node/{node}" for node in nodes)):
            server.http("GET", f"/v1/health/{path}")

    used = Counter()
    with agent() as server:
        for number in range(10):
            for name, step in (
                ("registrations", partial(deploy, f"v{number}")),
                ("check updates", partial(flip_checks, "critical")),
                ("health queries", read),
            ):
                before = server.cpu_s()
                step()
                used[name] += server.cpu_s() - before
    figures = ", ".join(f"{name} {seconds:.2f}" for name, seconds in used.items())
    print(f"CPU seconds without rules, for {INSTANCES:,} instances: {figures}")


if __name__ == "__main__":
    benchmarks = {
        "haproxy": bench_haproxy,
        "stalls": bench_stalls,
        "no-rules": bench_no_rules,
    }
    for selected in sys.argv[1:] or benchmarks:
        benchmarks[selected]()
