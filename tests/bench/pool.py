"""Measures one real server and one real client agent in a large gossip pool.

    make bench-pool
    make bench-pool ARGS='--members 66000 --segments 14 --steps rest --against none'
    make bench-pool ARGS='--members 20000 --steps churn --against none'

The agents have ACLs, TLS and gossip encryption, and Consul gets one core. The other
members are emulated (``pool_members.py``) in a new network namespace. The results are
therefore the costs of single agents, and not times of convergence.

The members always join the server, and then the client agent joins. The steps are:

exchange  Two push/pulls without news, and one that repairs a missed event.
rest      70 idle seconds, which include one reconciliation by the leader.
failure   A tenth of the members fail, and then return.
churn     A tenth of the members are replaced each minute, for ten minutes. The step
          then waits up to 20 minutes for the gossip queues to drain.

A stall is an agent's CPU time while a request, sent every 10 ms, has no response. For
pyconsul, only the event loop's thread counts. The costs include those requests.
"""

import argparse
import contextlib
import http.client
import json
import multiprocessing
import os
import select
import socket
import subprocess
import time
import uuid
from pathlib import Path

from harness import BIN, parse_with_programs, rss_mb, wait_until
from over_link import isolate
from pool_members import Members, name_of, push_pull
from secured_cluster import (
    ROOT_TOKEN,
    SecuredAgent,
    certificates,
    cpu_s,
    exit_on_sigterm,
)

RECOVERY = str(uuid.uuid4())  # An agent that has not joined can resolve no other token.
PATIENCE_S = 600
CHURN_MINUTES, DRAIN_MINUTES = 10, 20


def probe_stalls(agent, is_consul, longest_ms):
    request = f"GET /v1/agent/checks HTTP/1.1\r\nHost: a\r\nX-Consul-Token: {RECOVERY}"
    stat = Path(f"/proc/{agent.pid}/task/{agent.pid}/schedstat")

    def used_ms():
        if is_consul:
            return cpu_s(agent.pid) * 1000
        return int(stat.read_text().split()[0]) / 1e6

    with socket.create_connection((agent.address, agent.http_port)) as link:
        while True:
            link.sendall(request.encode() + b"\r\n\r\n")
            began = now = used_ms()
            while not select.select([link], [], [], 0.003)[0]:
                longest_ms.value = max(longest_ms.value, now - began)
                now = used_ms()
            if not link.recv(65536):
                return
            time.sleep(0.01)


def until(condition, what):
    return wait_until(condition, what, PATIENCE_S, 0.5, ignored=(OSError,))


def local(agent, path, method="GET"):
    link = http.client.HTTPConnection(agent.address, agent.http_port, PATIENCE_S)
    with contextlib.closing(link):
        link.request(method, f"/v1/agent/{path}", None, {"X-Consul-Token": RECOVERY})
        response = link.getresponse()
        content = response.read()
    if response.status != 200:
        raise OSError(f"{path}: {content[:200]}")
    return json.loads(content or "null")


def serf_stats(agent):
    return local(agent, "self")["Stats"]["serf_lan"]


class Run:
    """One program's server and client agent, and their emulated members."""

    def __init__(self, program, options, tls, stack):
        version = subprocess.check_output([program, "version"], text=True)
        self.is_consul = "pyconsul" not in version
        ports = {f"s{n}": 27000 + n for n in range(options.segments)}
        tokens = {"initial_management": ROOT_TOKEN, "agent": ROOT_TOKEN}
        tokens["agent_recovery"] = RECOVERY
        common = {"acl": {"enabled": True, "default_policy": "deny", "tokens": tokens}}
        segments = [{"name": name, "port": port} for name, port in ports.items()]
        self.server = SecuredAgent(
            program, 0, tls, address="127.0.26.1",
            settings=common | ({"segments": segments} if ports else {}),
        )  # fmt: skip
        self.client = SecuredAgent(
            program, 1, tls, address="127.0.26.2", server=False,
            settings=common | ({"segment": "s0"} if ports else {}),
        )  # fmt: skip
        self.roles = {self.server: "server", self.client: "client"}
        stack.enter_context(self.server).start()
        stack.enter_context(self.client).start(wait=False)
        tags = until(lambda: local(self.client, "self"), "a start")["Member"]["Tags"]
        tags.pop("unsynced", None)
        self.stalls = {}
        for agent in self.roles:
            longest = self.stalls[agent] = multiprocessing.RawValue("d", 0)
            arguments = agent, self.is_consul, longest
            probe = multiprocessing.Process(target=probe_stalls, args=arguments)
            probe.start()
            stack.callback(probe.kill)
        ports = ports or {"": self.server.lan_port}
        self.targets = {}
        """The real agents' gossip addresses in each pool, the server's first."""
        for at, (segment, port) in enumerate(ports.items()):
            numbers = range(at, options.members, len(ports))
            pool = Members(numbers, tags | {"segment": segment}, self.is_consul)
            self.targets[pool] = [(self.server.address, port)]
        self.pool = next(iter(self.targets))
        self.targets[self.pool].append((self.client.address, self.client.lan_port))
        self.next_number = options.members

    @contextlib.contextmanager
    def measure(self, title, *agents, count=1):
        before = {agent: cpu_s(agent.pid) for agent in agents}
        for agent in agents:
            self.stalls[agent].value = 0
        yield
        for agent in agents:
            used_ms = (cpu_s(agent.pid) - before[agent]) * 1000 / count
            print(
                f"{title:22} {self.roles[agent]}  CPU {used_ms:7.0f} ms  longest stall "
                f"{self.stalls[agent].value:4.0f} ms  "
                f"memory {rss_mb(agent.pid):4.0f} MiB",
                flush=True,
            )

    def status(self, name):
        checks = json.loads(self.server.request("GET", f"/v1/health/node/{name}"))
        return checks[0]["Status"] if checks else ""

    def await_status(self, names, status):
        until(lambda: all(self.status(name) == status for name in names), status)
        self.settle(self.server)

    def settle(self, agent):
        """Wait until an agent is idle, because Consul merges after it has responded."""
        for _ in range(40):
            before = cpu_s(agent.pid)
            time.sleep(0.3)
            if cpu_s(agent.pid) - before < 0.025:
                return

    def join(self):
        parts = [
            (targets[0], pool.state(pool.names[at : at + 1000]))
            for pool, targets in self.targets.items()
            for at in range(0, len(pool.names), 1000)
        ]
        with self.measure("the members join", self.server):
            for target, state in parts:
                until(lambda t=target, s=state: push_pull(t, s), "a push/pull")
            self.await_status([pool.names[-1] for pool in self.targets], "passing")
        for pool in self.targets:
            pool.is_complete = True
        address = "{}:{}".format(*self.targets[self.pool][0])
        with self.measure("it joins", self.client):
            until(lambda: not local(self.client, f"join/{address}", "PUT"), "the join")
        assert int(serf_stats(self.client)["members"]) == len(self.pool.names) + 2

    def exchange(self):
        state = self.pool.state()
        for agent, target in zip(self.roles, self.targets[self.pool], strict=True):
            self.settle(agent)
            with self.measure("a push/pull", agent, count=2):
                for _ in range(2):
                    push_pull(target, state)
                self.settle(agent)
        push_pull(target, self.pool.state(event=50))
        self.settle(self.client)
        is_repaired = b"missed" in self.client.request("GET", "/v1/event/list")
        print(f"a push/pull repairs a missed event: {is_repaired}")

    def rest(self):
        self.settle(self.server)
        with self.measure("at rest, per second", *self.roles, count=70):
            time.sleep(70)

    def failure(self):
        failing = {pool: pool.names[5::10] for pool in self.targets}
        last = [names[-1] for names in failing.values()]
        with self.measure("a tenth fail", *self.roles):
            for pool, names in failing.items():
                pool.gossip(pool.fail(names), self.targets[pool])
            self.await_status(last, "critical")
        with self.measure("a tenth return", *self.roles):
            for pool, targets in self.targets.items():
                pool.gossip(pool.revive(), targets)
            self.await_status(last, "passing")

    def churn(self):
        names, seconds = self.pool.names, CHURN_MINUTES * 60
        began = time.monotonic()
        with self.measure("churn, per second", *self.roles, count=seconds):
            for second in range(seconds):
                first, end = (len(names) * at // seconds for at in (second, second + 1))
                messages = []
                for name in names[first:end]:
                    messages += self.pool.replace(name, self.next_number)
                    self.next_number += 1
                self.pool.gossip(messages, self.targets[self.pool])
                time.sleep(max(0, began + second + 1 - time.monotonic()))
                if second % 60 == 59:
                    self.report_queues(f"minute {second // 60 + 1} of the churn")
        self.await_status([name_of(self.next_number - 1)], "passing")
        nodes = self.server.request("GET", "/v1/catalog/nodes").count(b'"Address"')
        print(f"nodes in the catalog: {nodes}")
        for minute in range(1, DRAIN_MINUTES + 1):
            time.sleep(60)
            if not self.report_queues(f"minute {minute} after the churn"):
                return

    def report_queues(self, title):
        """Print each agent's queues, and return whether any has a message."""
        depths = {}
        for agent, role in self.roles.items():
            metrics = local(agent, "metrics")
            depths[f"{role} intents"] = int(serf_stats(agent)["intent_queue"])
            depths[f"{role} members"] = max(
                (
                    int(one.get("Max", one.get("Value")))
                    for one in metrics["Samples"] + metrics["Gauges"]
                    if one["Name"].endswith("memberlist.queue.broadcasts")
                    and one["Labels"].get("network") == "lan"
                ),
                default=None,
            )
        print(f"{title}: {depths}", flush=True)
        return any(depths.values())


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--members", type=int, default=5000)
    parser.add_argument("--segments", type=int, default=0, help="Consul has none")
    parser.add_argument("--steps", default="exchange,rest,failure")
    parser.add_argument("--program", default=str(BIN / "pyconsul"))
    options = parse_with_programs(parser)
    isolate()
    exit_on_sigterm()
    os.environ["GOMAXPROCS"] = "1"
    for program in options.program, *options.against:
        print(f"== {program}: {options.members} members", flush=True)
        with certificates() as tls, contextlib.ExitStack() as stack:
            run = Run(program, options, tls, stack)
            for step in "join", *filter(None, options.steps.split(",")):
                getattr(run, step)()
            accused = sum(len(pool.accused) for pool in run.targets)
            print(f"members falsely accused: {accused}")


if __name__ == "__main__":
    main()
