"""An agent starts on files in the form that Consul 1.20 writes."""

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
