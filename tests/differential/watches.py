"""Run generated histories, and collect the calls of every type of watch.

``python -m differential.watches SEED...`` records the calls of the Consul in
``CONSUL_NEW``. ``tests/e2e/watch/test_watch_histories.py`` replays the recordings.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import UUID

from polling import eventually
from real_consul import NewConsul

RECORDINGS = Path(__file__).parents[1] / "data" / "watches"
# The filters omit the agents' own entries, whose changes depend on gossip timing.
WATCHES = {
    "key": {"key": "app/a"},
    "keyprefix": {"prefix": "app/"},
    "services": {"filter": 'Node matches "^external"'},
    "nodes": {"filter": 'Node matches "^external"'},
    "service": {"service": "web", "tag": "v1", "passingonly": True},
    "checks": {"service": "web"},
    "event": {"name": "deploy"},
}
# Consul rejects connect_roots and connect_leaf in the command and in an agent.
AGENT_WATCHES = {"agent_service": {"service_id": "local"}}
DISTURBANCES = ("restart", "restart_tools", "reload", "join", "elect")
HANDLER = """\
input=$(cat)
printf '%s\\t%s\\n' "$(env | grep ^CONSUL | tr '\\n' ' ')" "$input" >>"$1"
exit $2
"""
_VARYING = ("CreateIndex", "ModifyIndex", "LTime", "ContentHash")


def generate(seed):
    """Return steps that have each disturbance, between events and other writes."""
    rng = random.Random(seed)

    def write():
        key, node = f"app/{rng.choice('aab')}", f"external-{rng.randrange(2)}"
        service, tag = rng.choice([("web", "v1")] * 3 + [("web", "v2"), ("db", "v1")])
        status = rng.choice(["passing", "passing", "warning", "critical"])
        steps = (
            ["put", key, rng.choice(["", "1", "<é>"])],
            ["delete", key],
            ["register", node, service, tag, status],
            ["deregister", node, rng.choice(["", service])],
        )
        return rng.choices(steps, (3, 1, 4, 1))[0]

    steps = []
    for name in ("start", *rng.sample(DISTURBANCES, len(DISTURBANCES))):
        payloads = [f"{name}-{'x' * rng.randrange(3)}{n}" for n in range(2)]
        fire = ["fire", "deploy", *payloads[: rng.randint(1, 2)]]
        writes = [write(), write(), write(), write(), fire]
        steps += [[name], *rng.sample(writes, len(writes))]
    # The last steps call the handlers again, which shows any late, repeated call.
    return [
        *steps,
        ["fire", "other", "last"],
        ["put", "app/a", "last"],
        ["register", "external-last", "web", "v1", "passing"],
        ["fire", "deploy", "last"],
    ]


class WatchedCluster(contextlib.ExitStack):
    """Three servers, client agents with watches, and a watch command of each type."""

    def __init__(self, kind, directory):
        super().__init__()
        self._kind, self._directory = kind, directory
        self._servers, self._tools, self._taken = [], [], {}
        (directory / "calls").mkdir()
        (directory / "handler.sh").write_text(HANDLER)
        self.callback(self._stop_tools)

    def apply(self, step):
        getattr(self, step[0])(*step[1:])

    def take_calls(self):
        """Return the calls since the last use, by the name of the watch."""
        calls = {}
        for file in sorted((self._directory / "calls").iterdir()):
            lines = file.read_bytes().split(b"\n")[:-1]
            for line in lines[self._taken.get(file, 0) :]:
                calls.setdefault(file.name, []).extend(_parse(file.name, line.decode()))
            self._taken[file] = len(lines)
        return calls

    def start(self):
        for name in ("s1", "s2", "s3"):
            config = {
                "server": True,
                "bootstrap": name == "s1",
                "performance": {"raft_multiplier": 2},
                "autopilot": {
                    "server_stabilization_time": "1s",
                    "cleanup_dead_servers": False,
                },
            }
            self._servers.append(self._agent(name, config))
        self._until(
            "GET",
            "operator/raft/configuration",
            right=lambda raft: sum(one["Voter"] for one in raft["Servers"]) == 3,
        )
        self._client = self._agent("agent", self._client_config("agent"))
        self.restart_tools()

    def put(self, key, value):
        self._until("PUT", f"kv/{key}", value.encode())

    def delete(self, key):
        self._until("DELETE", f"kv/{key}")

    def register(self, node, service, tag, status):
        entry = {
            "Node": node,
            "Address": "127.0.0.9",
            "Service": {"ID": service, "Service": service, "Tags": [tag], "Port": 80},
            "Check": {"Name": service, "ServiceID": service, "Status": status},
        }
        self._until("PUT", "catalog/register", entry)

    def deregister(self, node, service):
        self._until("PUT", "catalog/deregister", {"Node": node, "ServiceID": service})

    def fire(self, name, *payloads):
        for payload in payloads:
            self._servers[0].put(f"/v1/event/fire/{name}", payload.encode())

    def restart(self):
        self._client.stop()
        self._client.start()
        self._wait_for_gossip(self._client)

    def restart_tools(self):
        self._stop_tools()
        address = f"-http-addr=127.0.0.1:{self._client.ports['http']}"
        for kind, params in WATCHES.items():
            flags = [f"-{name}={value}" for name, value in params.items()]
            argv = [*self._kind.PROGRAM, "watch", address, f"-type={kind}", *flags]
            argv += self._handler(f"tool.{kind}")
            with open(self._directory / "tools.log", "ab") as log:
                self._tools.append(subprocess.Popen(argv, stdout=log, stderr=log))

    def reload(self):
        file = self._directory / "agent.json"
        config = json.loads(file.read_text())
        config["service"]["port"] += 1
        file.write_text(json.dumps(config))
        self._client.put("/v1/agent/reload")

    def join(self):
        self._agent("newcomer", self._client_config("newcomer"))

    def elect(self):
        address = self._until("GET", "status/leader", right=bool)
        port = int(address.rpartition(":")[2])
        (leader,) = (one for one in self._servers if one.ports["server"] == port)
        leader.stop(signal.SIGKILL)
        self._servers.sort(key=lambda server: server is leader)
        self._until("PUT", "kv/elected")
        leader.start()
        self._wait_for_gossip(leader)

    def _until(self, method, path, body=None, right=lambda _: True):
        return eventually(
            lambda: self._servers[0].request(method, f"/v1/{path}", body),
            lambda response: response[0] == 200 and right(response[1]),
        )[1]

    def _agent(self, name, config):
        file = self._directory / f"{name}.json"
        join = [f"127.0.0.1:{server.ports['serf_lan']}" for server in self._servers]
        shared = {"data_dir": str(self._directory / name), "retry_join": join}
        file.write_text(json.dumps(config | shared))
        agent = self._kind(self._directory, f"-config-file={file}", node=name)
        self.callback(agent.stop, signal.SIGKILL)
        self._wait_for_gossip(agent)
        return agent

    def _wait_for_gossip(self, agent):
        def is_alive(members):
            return any((m["Name"], m["Status"]) == (agent.node, 1) for m in members)

        for server in self._servers:
            server.eventually("/v1/agent/members", is_alive, 90)

    def _client_config(self, name):
        watches = [
            {"type": kind, **params, "args": self._handler(f"{name}.{kind}")}
            for kind, params in (WATCHES | AGENT_WATCHES).items()
        ]
        failing = self._handler(f"{name}.failing.event", status=1)
        watches.append({"type": "event", "args": failing})
        return {"watches": watches, "service": {"name": "local", "port": 80}}

    def _handler(self, name, status=0):
        root = self._directory
        return ["sh", f"{root}/handler.sh", f"{root}/calls/{name}", str(status)]

    def _stop_tools(self):
        for tool in self._tools:
            tool.terminate()
        while self._tools:
            self._tools.pop().wait(30)


def _parse(watch, line):
    """Return a call without the values that differ between runs.

    A call with several events becomes one call for each, because timing groups them.
    """
    variables, _, text = line.partition("\t")
    pairs = (word.partition("=") for word in variables.split())
    env = {name: value for name, _, value in pairs if name not in os.environ}
    data, index = json.loads(text), int(env["CONSUL_INDEX"])
    parts = [data]
    env["CONSUL_INDEX"] = "positive" if index else "0"
    if watch.endswith(".event") and data:
        high, low = divmod(UUID(data[-1]["ID"]).int, 1 << 64)
        env["CONSUL_INDEX"] = "hash of the ID" if index == high ^ low else index
        parts = [[event] for event in data]
    elif watch.endswith(".key") and data:
        env["CONSUL_INDEX"] = "ModifyIndex" if index == data["ModifyIndex"] else index
    return [{"env": env, "input": _masked(part)} for part in parts]


def _masked(value, name=""):
    if isinstance(value, dict):
        return {key: _masked(item, key) for key, item in value.items()}
    if isinstance(value, list):
        items = [_masked(item) for item in value]
        # The tags of several instances have no order.
        return sorted(items) if name in ("web", "db") else items
    if value and (name in _VARYING or (name == "ID" and len(value) >= 36)):
        return f"<{type(value).__name__}>"
    return value


def record(seed):
    """Write one line for each step, with the calls that it caused in Consul."""
    lines = []
    with (
        tempfile.TemporaryDirectory() as directory,
        WatchedCluster(NewConsul, Path(directory)) as cluster,
    ):
        for step in generate(seed):
            cluster.apply(step)
            # Consul's watches retry a failed request after 5 s, and then after 20 s.
            pauses = {"elect": 30, "restart": 10, "start": 7, "join": 7}
            time.sleep(pauses.get(step[0], 3 if len(step) == 1 else 1))
            entry = {"step": step, "calls": cluster.take_calls()}
            lines.append(json.dumps(entry, separators=(",", ":")) + "\n")
    (RECORDINGS / f"{seed}.jsonl").write_text("".join(lines))


if __name__ == "__main__":
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(record, map(int, sys.argv[1:])))
