"""Locality and named ports through a client agent, with ACLs and TLS."""

import json

import polling
import pytest
from certificates import server_files
from dnslib import RCODE, DNSRecord

from pyconsul.testing import run_cluster
from pyconsul_client.errors import ApiError

ROOT = "5e3c7a52-0000-4000-8000-000000000002"
LOCALITY = {"Region": "eu", "Zone": "eu-1"}
PORTS = [
    {"Name": "http", "Port": 80, "Default": True},
    {"Name": "Admin", "Port": 81, "Default": False},
]


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    (files,) = server_files(tmp_path_factory.mktemp("tls"), "dc1")
    settings = {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "verify_outgoing": True,
        "acl": {"tokens": {"dns": ROOT}},
        "locality": {"region": "eu", "zone": "eu-1"},
    }
    with run_cluster(1, 1, settings=settings, token=ROOT, process=True) as cluster:
        (client,) = cluster.clients
        body = {"Name": "web", "Ports": PORTS, "Locality": {"Zone": "rack-4"}}
        client.request("PUT", "/v1/agent/service/register", body)
        client.wait_for("/v1/health/service/web?stale", seconds=60)
        yield client


def test_every_read_path_has_the_fields(client):
    for mode in ("", "?stale", "?cached", "?merge-central-config"):
        [found] = client.wait_for(f"/v1/health/service/web{mode}", seconds=60)
        assert found["Node"]["Locality"] == LOCALITY
        service = found["Service"]
        assert (service["Port"], service["Ports"]) == (80, PORTS)
        assert service["Locality"] == {"Region": "", "Zone": "rack-4"}
    [flat] = client.request("GET", "/v1/catalog/service/web")
    assert flat["ServicePorts"] == PORTS
    path = "/v1/catalog/services?filter=ServiceLocality.Zone==`rack-4`"
    assert client.request("GET", path) == {"web": []}


def test_dns_selects_a_port_by_name(client):
    def ports(name):
        query = DNSRecord.question(f"web.service.{name}consul", "SRV")
        answer = DNSRecord.parse(query.send(*client.dns_address, timeout=30))
        return [one.rdata.port for one in answer.rr] or RCODE[answer.header.rcode]

    polling.until(lambda: ports("") == [80])
    assert ports("admin.port.") == ports("admin.port.dc1.") == [81]
    assert ports("http.port.") == [80]
    assert ports("other.port.") == "NXDOMAIN"


def test_members_can_be_filtered(client):
    found = client.request("GET", "/v1/agent/members?filter=Tags.role==consul")
    assert [one["Tags"]["role"] for one in found] == ["consul"]


@pytest.mark.parametrize(
    ("path", "noun"),
    [
        ("service/deregister/x", "service"),
        ("service/maintenance/x?enable=true", "service"),
        ("check/deregister/x", "check"),
        ("check/pass/x", "check"),
    ],
)
def test_an_unknown_id_is_not_found(client, path, noun):
    with pytest.raises(ApiError, match=f'Unknown {noun} ID "x"') as caught:
        client.request("PUT", f"/v1/agent/{path}")
    assert caught.value.status == 404


def test_a_registration_from_a_file_survives_a_restart(agents, tmp_path):
    agent = agents("-server", "-bootstrap", f"-data-dir={tmp_path / 'data'}")
    ports = [{key.lower(): value for key, value in one.items()} for one in PORTS]
    service = {
        "name": "web",
        "ports": ports,
        "locality": {"region": "eu", "zone": "eu-1"},
    }
    (tmp_path / "web.json").write_text(json.dumps({"service": service}))
    assert agent.run("services", "register", str(tmp_path / "web.json")).returncode == 0
    agent.stop()
    agent.start()
    found = agent.get("/v1/agent/service/web")
    assert (found["Port"], found["Ports"], found["Locality"]) == (80, PORTS, LOCALITY)
    [flat] = agent.eventually("/v1/catalog/service/web", bool)
    assert (flat["ServicePorts"], flat["ServiceLocality"]) == (PORTS, LOCALITY)
    watch = agent.run("watch", "-type=services", "-filter=ServicePorts.Name == Admin")
    assert json.loads(watch.stdout) == {"web": []}
    [entry] = json.loads(agent.run("watch", "-type=service", "-service=web").stdout)
    assert (entry["Service"]["Ports"], entry["Service"]["Locality"]) == (
        PORTS,
        LOCALITY,
    )
