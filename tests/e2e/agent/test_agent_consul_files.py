"""An agent reads and writes its files in the form that Consul 1.20 uses."""

import json
import signal
from hashlib import sha256

from running_agent import RunningAgent, free_port


def test_what_consul_derives_from_its_files_is_restored(tmp_path):
    def save(kind, key, **body):
        (directory := tmp_path / "data" / kind).mkdir(parents=True, exist_ok=True)
        (directory / sha256(key.encode()).hexdigest()).write_text(json.dumps(body))

    place = {"Address": "127.0.0.1", "Port": free_port()}
    web = {"ID": "web", "Service": "web", "Tags": ["new"], **place}
    save("services", "web", Service=web | {"Proxy": {"Mode": "", "Expose": {}}})
    name = "web-sidecar-proxy"
    sidecar = {"ID": name, "Service": name, "Kind": "connect-proxy", **place}
    sidecar["Proxy"] = {"DestinationServiceName": "web"}
    save("services", name, Service=sidecar, LocallyRegisteredAsSidecar=True)
    drained = "_service_maintenance:web"
    check = {"CheckID": drained, "Type": "maintenance", "Status": "critical"}
    check |= {"ServiceID": "web", "ServiceTags": ["old"]}
    save("checks", drained, Check=check, ChkType=None)
    agent = RunningAgent(
        tmp_path, "-server", "-bootstrap", f"-data-dir={tmp_path}/data"
    )
    try:
        service = agent.get("/v1/agent/services")["web"]
        checks = agent.get("/v1/agent/checks")
    finally:
        agent.stop(signal.SIGKILL)
    assert "Proxy" not in service
    assert service["TaggedAddresses"] == {"lan_ipv4": place, "wan_ipv4": place}
    assert {*checks} == {drained, f"service:{name}:1", f"service:{name}:2"}
    assert checks[drained]["Status"] == "critical"
    assert checks[drained]["ServiceTags"] == ["new"]


def test_sidecars_are_marked_for_consul_and_keep_their_checks(tmp_path):
    ttl = {"TTL": "1h"}
    sidecars = {"web": {}, "db": {"Check": ttl}, "two": {"Checks": [ttl, ttl]}}
    data = tmp_path / "data"
    agent = RunningAgent(tmp_path, "-server", "-bootstrap", f"-data-dir={data}")
    try:
        for name, sidecar in sidecars.items():
            connect = {"SidecarService": sidecar | {"Port": free_port()}}
            body = {"Name": name, "Port": free_port(), "Connect": connect}
            agent.put("/v1/agent/service/register", body)
        agent.stop(signal.SIGKILL)
        deleted_by_consul = sha256(b"service:web-sidecar-proxy:1").hexdigest()
        (data / "checks" / deleted_by_consul).unlink()
        agent.start()
        checks = agent.get("/v1/agent/checks")
    finally:
        agent.stop(signal.SIGKILL)
    assert {name: check["Type"] for name, check in checks.items()} == {
        "service:web-sidecar-proxy:1": "tcp",
        "service:web-sidecar-proxy:2": "alias",
        "service:db-sidecar-proxy": "ttl",
        "service:two-sidecar-proxy:1": "ttl",
        "service:two-sidecar-proxy:2": "ttl",
    }
    files = [json.loads(path.read_text()) for path in (data / "services").iterdir()]
    marked = {f["Service"]["ID"] for f in files if f.get("LocallyRegisteredAsSidecar")}
    assert marked == {"web-sidecar-proxy", "db-sidecar-proxy"}
