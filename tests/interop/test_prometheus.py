"""Prometheus finds its targets in our catalog, and reads our agent's metrics."""

from __future__ import annotations

import json
import urllib.request
from pathlib import Path
from typing import Any

import pytest
from foreign import Site, needs, running
from polling import eventually
from running_agent import free_port

pytestmark = [pytest.mark.interop, needs("prometheus")]


def test_services_and_the_agent_are_targets(agents: Any, tmp_path: Path) -> None:
    agent = agents("-dev", '-hcl=telemetry { prometheus_retention_time = "60s" }')
    ours, port = f"127.0.0.1:{agent.ports['http']}", free_port()
    found = {"server": ours, "refresh_interval": "50ms"}
    label = {"source_labels": ["__meta_consul_tags"], "target_label": "tags"}
    jobs = [
        {
            "job_name": "agent",
            "metrics_path": "/v1/agent/metrics",
            "params": {"format": ["prometheus"]},
            "static_configs": [{"targets": [ours]}],
        },
        {
            "job_name": "tagged",
            "consul_sd_configs": [{**found, "tags": ["measured"]}],
            "relabel_configs": [label],
        },
    ]
    # JSON is YAML, too.
    config = tmp_path / "prometheus.yml"
    often = {"scrape_interval": "100ms", "scrape_timeout": "100ms"}
    config.write_text(json.dumps({"global": often, "scrape_configs": jobs}))

    def ask(path: str) -> Any:
        url = f"http://127.0.0.1:{port}/api/v1/{path}"
        with urllib.request.urlopen(url, timeout=20) as answer:
            return json.load(answer)["data"]

    def targets() -> dict[str, tuple[str, str, str]]:
        return {
            one["labels"]["instance"]: (
                one["health"],
                one["lastError"],
                one["labels"].get("tags", ""),
            )
            for one in ask("targets?state=active")["activeTargets"]
        }

    words = (
        "prometheus",
        f"--config.file={config}",
        f"--storage.tsdb.path={tmp_path / 'data'}",
        f"--web.listen-address=127.0.0.1:{port}",
    )
    with Site("orders 7\n").open() as site:
        service = {"Name": "shop", "Address": "127.0.0.1", "Port": site.server_port}
        tags = {"Tags": ["measured", "v2"]}
        agent.put("/v1/agent/service/register", {"Name": "other", "Port": 1})
        agent.put("/v1/agent/service/register", service | tags)
        with running(tmp_path / "prometheus.log", *words):
            up = {
                ours: ("up", "", ""),
                f"127.0.0.1:{site.server_port}": ("up", "", ",measured,v2,"),
            }
            eventually(targets, up.__eq__)
            of_agent = f"targets/metadata?match_target=%7Binstance=%22{ours}%22%7D"
            kinds = {
                ("consul_rpc_local", "counter"),
                ("consul_state_services", "gauge"),
                ("consul_api_http", "summary"),
                ("process_open_fds", "gauge"),
            }
            eventually(
                lambda: {(one["metric"], one["type"]) for one in ask(of_agent)},
                kinds.issubset,
            )
