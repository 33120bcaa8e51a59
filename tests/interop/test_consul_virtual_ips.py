"""Servers of both kinds compute the same virtual IPs from the same log."""

import io
import random
import tarfile
from contextlib import closing
from http.client import HTTPConnection

import pytest
from polling import eventually
from real_consul import NewConsul, needs_new_consul
from running_agent import RunningAgent

from pyconsul.state.snapshot_inspect import plain, records

pytestmark = [pytest.mark.interop, needs_new_consul]

NAMES = [f"s{number}" for number in range(6)]
KINDS = {
    "service-defaults": {},
    "service-resolver": {},
    "service-intentions": {"Sources": [{"Name": "web", "Action": "allow"}]},
}


def write_randomly(server, rng):
    name, node = rng.choice(NAMES), {"Node": rng.choice("mn")}
    kind, outbound = rng.choice([*KINDS]), rng.choice(["g1", "g2"])
    proxy = {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": name}}
    service = rng.choice(
        [
            {"Service": name},
            {"Service": name, "Connect": {"Native": True}},
            {"Service": f"{name}-proxy", **proxy},
            {"Service": outbound, "Kind": "terminating-gateway"},
        ]
    )
    instance = {"Address": "127.0.0.2", "Service": {"Port": 1, **service}, **node}
    links = [{"Name": link} for link in rng.sample([*NAMES, "*"], rng.randrange(3))]
    gateway = {"Kind": "terminating-gateway", "Name": outbound, "Services": links}
    manual = {"Service": name, "ManualVIPs": [f"127.0.9.{rng.randrange(3)}"]}
    intention = f"connect/intentions/exact?source=web&destination={name}"
    writes = [
        (5, "PUT", "catalog/register", instance),
        (4, "PUT", "catalog/deregister", node | {"ServiceID": service["Service"]}),
        (1, "PUT", "catalog/deregister", node),
        (1, "PUT", "config", {"Kind": kind, "Name": name, **KINDS[kind]}),
        (5, "DELETE", f"config/{kind}/{name}", None),
        (2, "PUT", "config", gateway),
        (0.5, "DELETE", f"config/terminating-gateway/{outbound}", None),
        (1, "PUT", "internal/service-virtual-ip", manual),
        (0.5, "PUT", intention, {"Action": "deny"}),
        (1, "DELETE", intention, None),
    ]
    [(_, method, path, body)] = rng.choices(writes, [write[0] for write in writes])
    server.request(method, f"/v1/{path}", body)
    return method, path, body


def download_snapshot(server):
    with closing(HTTPConnection("127.0.0.1", server.ports["http"], 20)) as connection:
        connection.request("GET", "/v1/snapshot?stale")
        response = connection.getresponse()
        content = response.read()
        return content if response.status == 200 else None


def addresses(server):
    """Return the virtual IP records and the tagged addresses in a server's snapshot."""
    # Consul rejects a snapshot while it promotes the new server.
    content = eventually(lambda: download_snapshot(server))
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        state = archive.extractfile("state.bin").read()
    facts = set()
    for record in records([state]):
        body = plain(record) if record.number in (0, 32, 33) else {}
        if record.number == 32:
            name = body["Service"]["ServiceName"]["Name"]
            facts.add((name, body["IP"], *(body["ManualIPs"] or ())))
        elif record.number == 33:
            facts.add(("counter" if body["IsCounter"] else "freed", body["IP"]))
        elif service := body.get("Service"):
            for tag, tagged in (service.get("TaggedAddresses") or {}).items():
                facts.add((body["Node"], service["ID"], tag, *sorted(tagged.items())))
    return facts


@pytest.mark.parametrize(
    "kinds", [(NewConsul, RunningAgent), (RunningAgent, NewConsul)]
)
def test_a_follower_has_the_addresses_of_its_leader(agents, tmp_path, kinds):
    def start(node, kind, *flags):
        flags += ("-hcl=connect { enabled = true }", "-hcl=leave_on_terminate = false")
        directory = f"-data-dir={tmp_path / node}"
        return agents("-server", directory, *flags, node=node, kind=kind)

    def compare(step):
        leader.put("/v1/kv/step", step.encode())
        path = "/v1/kv/step?stale&raw"
        eventually(lambda: follower.request("GET", path), (200, step).__eq__)
        assert addresses(follower) == addresses(leader), history[-1]

    rng = random.Random(1)
    leader = start("leader", kinds[0], "-bootstrap")
    history = [write_randomly(leader, rng) for _ in range(30)]
    join = f"-retry-join=127.0.0.1:{leader.ports['serf_lan']}"
    follower = start("follower", kinds[1], join)
    compare("joined")
    for step in range(150):
        history.append(write_randomly(leader, rng))
        compare(f"step {step}")
    assert "240.0.0." in str(addresses(follower))
