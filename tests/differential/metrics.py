"""Record the labels of Consul's metrics, for ``test_consul_metrics.py``.

CONSUL_NEW=/path/to/consul python -m differential.metrics
"""

import contextlib
import json
import re
import signal
import socket
import tempfile
import time
from pathlib import Path

from polling import eventually
from real_consul import NewConsul
from running_agent import free_port

from differential.servers import ROOT

RECORDING = Path(__file__).parents[1] / "data" / "consul-1.20" / "metric-labels.json"
_PATH = "/v1/agent/metrics"
_SETTINGS = {
    "primary_datacenter": "east",
    "datacenter": "east",
    "connect": {"enabled": True},
    "log_level": "warn",
    "retry_interval": "1s",
    "acl": {"enabled": True, "tokens": {"initial_management": ROOT, "agent": ROOT}},
    "telemetry": {
        "prometheus_retention_time": "1h",
        "disable_hostname": True,
        "enable_host_metrics": True,
    },
}
_DNS_QUERY = b"\0\1\0\0\0\1\0\0\0\0\0\0\3web\7service\6consul\0\0\1\0\1"


def start(stack, folder, kind, node, **settings):
    config = folder / f"{node}.json"
    config.write_text(
        json.dumps(_SETTINGS | {"data_dir": str(folder / node)} | settings)
    )
    flags = [f"-config-file={config}"]
    if settings.get("server"):
        flags.append(f"-hcl=ports {{ grpc_tls = {free_port()} }}")
    agent = kind(folder, *flags, node=node)
    stack.callback(agent.stop, signal.SIGKILL)
    agent.management_token = ROOT
    return agent


def active_agents(stack, folder, kind):
    """Return a leader and its client agent, which have served many kinds of calls."""
    first = {"server": True, "bootstrap": True, "performance": {"raft_multiplier": 1}}
    limits = {"request_limits": {"mode": "permissive", "write_rate": 1}}
    server = start(stack, folder, kind, "server", limits=limits, **first)
    eventually(lambda: server.request("GET", "/v1/acl/tokens")[0] == 200)
    client = start(stack, folder, kind, "client", retry_join=_address(server, "lan"))
    agents = {"server": server, "client": client}
    for agent in agents.values():
        agent.put("/v1/agent/service/register", {"Name": "web"})
        agent.put("/v1/config", {"Kind": "service-defaults", "Name": "web"})
        agent.put("/v1/event/fire/deploy")
        agent.put("/v1/acl/token", {})
        agent.put("/v1/txn", [{"KV": {"Verb": "set", "Key": "a"}}])
        agent.put("/v1/session/create", {"Node": "server", "NodeChecks": []})
        for number in range(10):
            agent.put("/v1/kv/a", number)
        agent.request("GET", "/v1/kv/a?dc=missing")
        with socket.socket(type=socket.SOCK_DGRAM) as dns:
            dns.settimeout(60)
            dns.sendto(_DNS_QUERY, ("127.0.0.1", agent.ports["dns"]))
            dns.recv(512)
    return agents


def _address(agent, pool):
    return [f"127.0.0.1:{agent.ports[f'serf_{pool}']}"]


def add_servers(stack, folder, kind, leader):
    """Add a follower, a secondary datacenter, a peer, and a client that leaves."""
    first = {"server": True, "bootstrap": True, "acl": {}}
    lan, wan = _address(leader, "lan"), _address(leader, "wan")
    start(stack, folder, kind, "west", datacenter="west", retry_join_wan=wan, **first)
    eventually(lambda: leader.request("GET", "/v1/kv/a?dc=west")[0] == 404)
    peer = start(stack, folder, kind, "peer", **first)
    body = {"PeerName": "other"}
    status, token = leader.request("POST", "/v1/peering/token", body)
    assert status == 200, token
    assert peer.request("POST", "/v1/peering/establish", body | token)[0] == 200
    start(stack, folder, kind, "follower", server=True, retry_join=lan)
    start(stack, folder, kind, "left", retry_join=lan).stop()
    start(stack, folder, kind, "failed", retry_join=lan).stop(signal.SIGKILL)


def _series(agent):
    status, summary = agent.request("GET", _PATH)
    if status == 200:  # Consul cannot encode an interval in which a gauge is NaN.
        for row in (*summary["Gauges"], *summary["Counters"], *summary["Samples"]):
            yield row["Name"], row["Labels"]
    for line in agent.get(f"{_PATH}?format=prometheus").splitlines():
        if name := re.match(r"consul_\w+", line):
            labels = dict(re.findall(r'(\w+)="([^"]*)"', line))
            labels.pop("quantile", None)
            if not name[0].endswith(("_sum", "_count")):
                yield name[0], labels


def add_labels(found, agents):
    """Add the label names of each metric to ``found``, by its Prometheus name."""
    for agent in agents.values():
        for name, labels in _series(agent):
            name = re.sub("[.-]", "_", name).removeprefix("consul_")
            if not re.search("_[0-9a-f]{12}$", name):  # It ends in a random peer ID.
                found[name] = sorted({*found.get(name, ()), *labels})


def observe(kind):
    """Return the labels of a leader and a client in a cluster with every feature."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        agents, found = active_agents(stack, folder, kind), {}

        def poll(seconds):
            for _ in range(seconds // 5):
                add_labels(found, agents)
                time.sleep(5)

        poll(15)
        add_servers(stack, folder, kind, agents["server"])
        poll(45)
    return found


if __name__ == "__main__":
    rows = (json.dumps({k: v})[1:-1] for k, v in sorted(observe(NewConsul).items()))
    RECORDING.write_text("{\n" + ",\n".join(rows) + "\n}\n")
