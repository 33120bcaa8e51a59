"""An agent that takes over Consul's ``data_dir`` has the checks that Consul had."""

import json
from pathlib import Path

RECORDING = Path(__file__).parents[2] / "data/consul-1.20/registrations.json"


def test_maintenance_and_the_checks_of_sidecars_are_kept(agents, tmp_path):
    recorded = json.loads(RECORDING.read_text())
    for name, text in recorded["files"].items():
        (file := tmp_path / "data" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    agent = agents("-server", "-bootstrap", f"-data-dir={tmp_path / 'data'}")
    checks = agent.get("/v1/agent/checks")
    found = {key: [c["Name"], c["Type"], c["Notes"]] for key, c in checks.items()}
    assert found == recorded["checks"]
    assert checks["_node_maintenance"]["Status"] == "critical"

    alias = "service:shop-sidecar-proxy:2"
    agent.put("/v1/agent/maintenance?enable=false")
    agent.put("/v1/agent/check/pass/service:shop")
    agent.eventually("/v1/agent/checks", lambda now: now[alias]["Status"] == "passing")
    agent.put("/v1/agent/check/fail/service:shop")
    agent.eventually("/v1/agent/checks", lambda now: now[alias]["Status"] == "critical")
