"""A datacenter of Consul's servers and one of ours answer for each other."""

from __future__ import annotations

import base64
import signal
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography import x509
from dnslib import DNSRecord
from real_consul import RealConsul, needs_consul
from running_agent import RunningAgent

pytestmark = [pytest.mark.interop, needs_consul]

CONNECT = "-hcl=connect { enabled = true }"
# By default DNS may miss what a follower has not heard yet.
FRESH = "-hcl=dns_config { allow_stale = false }"


class Side(NamedTuple):
    """An agent, and the name of its datacenter."""

    agent: RunningAgent
    name: str


Sides = tuple[Side, Side]


@pytest.fixture(scope="module", params=["ours", "theirs"])
def sides(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Sides]:
    """Ours and theirs; the parameter is the primary datacenter."""
    folder = tmp_path_factory.mktemp("sides")
    shared = (f'-hcl=primary_datacenter = "{request.param}"', CONNECT, FRESH)
    with ExitStack() as stack:
        ours = RunningAgent(folder, "-dev", "-datacenter=ours", *shared, node="o1")
        stack.callback(ours.stop)
        there = ("-datacenter=theirs", "-retry-interval=1s", "-retry-interval-wan=1s")
        there += (f"-retry-join-wan=127.0.0.1:{ours.ports['serf_wan']}", *shared)
        first = RealConsul(folder, "-dev", *there, node="t1")
        # Its graceful leave can take over 20 s without the second server's vote.
        stack.callback(first.stop, signal.SIGKILL)
        # This one does not lead: it passes on what it is asked.
        second = RealConsul(
            folder,
            "-server",
            f"-data-dir={folder / 't2'}",
            f"-retry-join=127.0.0.1:{first.ports['serf_lan']}",
            *there,
            node="t2",
        )
        stack.callback(second.stop)
        both = Side(ours, "ours"), Side(second, "theirs")
        for side in both:
            side.agent.eventually(
                "/v1/agent/members?wan=1", lambda seen: len(seen) == 3
            )
            side.agent.eventually(
                "/v1/catalog/datacenters", lambda seen: len(seen) == 2
            )
        yield both


def test_both_see_all_servers(sides: Sides) -> None:
    for side in sides:
        members = side.agent.get("/v1/agent/members?wan=1")
        names = {member["Name"] for member in members if member["Status"] == 1}
        assert names == {"o1.ours", "t1.theirs", "t2.theirs"}
        assert set(side.agent.get("/v1/catalog/datacenters")) == {"ours", "theirs"}


def test_keys_are_written_and_read_in_the_other(sides: Sides) -> None:
    for here, there in (sides, sides[::-1]):
        # More than a window of the connection.
        value = bytes(range(256)) * 2000
        assert here.agent.put(f"/v1/kv/from/{here.name}?dc={there.name}", value)
        (entry,) = there.agent.get(f"/v1/kv/from/{here.name}")
        assert base64.b64decode(entry["Value"]) == value
        assert here.agent.get(f"/v1/kv/from/{here.name}?dc={there.name}") == [entry]
        assert here.agent.request("GET", f"/v1/kv/from/{here.name}")[0] == 404


def test_services_of_the_other_are_found_by_http_and_dns(sides: Sides) -> None:
    for here, there in (sides, sides[::-1]):
        name = f"only-{there.name}"
        service = {"Service": name, "Port": 80}
        body = {"Node": "db1", "Address": "10.0.0.9", "Service": service}
        there.agent.put("/v1/catalog/register", body)
        (found,) = here.agent.get(f"/v1/health/service/{name}?dc={there.name}")
        assert found["Node"]["Datacenter"] == there.name
        packet = DNSRecord.question(f"{name}.service.{there.name}.consul", "SRV")
        answer = packet.send("127.0.0.1", here.agent.ports["dns"], timeout=30)
        (record,) = DNSRecord.parse(answer).rr
        assert str(record.rdata.target) == f"db1.node.{there.name}.consul."


def test_a_blocking_query_wakes_by_a_change_in_the_other(sides: Sides) -> None:
    for here, there in (sides, sides[::-1]):
        there.agent.put("/v1/kv/watched", b"old")
        path = f"/v1/kv/watched?dc={there.name}"
        url = f"http://127.0.0.1:{here.agent.ports['http']}{path}"
        with urllib.request.urlopen(url, timeout=30) as answer:
            path += f"&index={answer.headers['X-Consul-Index']}"
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(here.agent.get, f"{path}&wait=60s&raw")
            there.agent.put("/v1/kv/watched", b"new")
            assert waiting.result(30) == "new"


def test_prepared_queries_fail_over_to_the_other(sides: Sides) -> None:
    for here, there in (sides, sides[::-1]):
        name = f"far-{there.name}"
        body = {"Node": "q1", "Address": "10.0.0.7", "Service": {"Service": name}}
        there.agent.put("/v1/catalog/register", body)
        failover = {"Datacenters": [there.name]}
        query = {"Name": name, "Service": {"Service": name, "Failover": failover}}
        status, made = here.agent.request("POST", "/v1/query", query)
        assert status == 200, made
        found = here.agent.get(f"/v1/query/{name}/execute")
        assert (found["Datacenter"], found["Failovers"]) == (there.name, 1)
        assert [node["Node"]["Node"] for node in found["Nodes"]] == ["q1"]


def test_events_are_fired_in_the_other(sides: Sides) -> None:
    for here, there in (sides, sides[::-1]):
        fired = here.agent.put(f"/v1/event/fire/far?dc={there.name}", b"payload")
        (event,) = there.agent.eventually("/v1/event/list?name=far", bool)
        assert event["ID"] == fired["ID"]


def test_config_entries_of_the_primary_are_copied(sides: Sides) -> None:
    for here, there in (sides, sides[::-1]):
        entry = {"Kind": "service-defaults", "Name": here.name, "Protocol": "grpc"}
        assert here.agent.put("/v1/config", entry)
        for side in (here, there):
            path = "/v1/config/service-defaults"
            side.agent.eventually(
                path,
                lambda found, name=here.name: name in {one["Name"] for one in found},
            )


def test_snapshots_of_the_other_are_saved(sides: Sides, tmp_path: Path) -> None:
    for here, there in (sides, sides[::-1]):
        file = str(tmp_path / here.name)
        done = here.agent.run("snapshot", "save", f"-datacenter={there.name}", file)
        assert done.returncode == 0, done
        assert "Saved and verified snapshot" in done.stdout


def test_services_of_both_trust_one_root(sides: Sides) -> None:
    found: list[str] = []
    for side in sides:
        known = side.agent.eventually(
            "/v1/connect/ca/roots", lambda roots: roots["ActiveRootID"]
        )
        found.append(known["ActiveRootID"])
        side.agent.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
        leaf = side.agent.get("/v1/agent/connect/ca/leaf/web")["CertPEM"]
        certificate, *chain = x509.load_pem_x509_certificates(leaf.encode())
        [root] = [one for one in known["Roots"] if one["Active"]]
        chain.append(x509.load_pem_x509_certificate(root["RootCert"].encode()))
        certificate.verify_directly_issued_by(chain[0])
        chain[0].verify_directly_issued_by(chain[-1])
    assert found[0] == found[1]
