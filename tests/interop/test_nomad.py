"""HashiCorp's Nomad with an agent of ours as its Consul."""

from __future__ import annotations

import shutil
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import polling
import pytest
from manual_policies import policy
from real_nomad import Nomad, needs_nomad
from running_agent import free_port
from secured_agent import tool_rules
from shared_fixtures import secured_dev_agent  # noqa: F401

pytestmark = needs_nomad

TEMPLATE = """\
colour={{ key "shop/colour" }}
{{ range service "web" }}web={{ .Port }}{{ end }}
"""


@pytest.fixture
def nomad(agent: Any, tmp_path: Path) -> Iterator[Nomad]:
    token = agent.new_token(policy("docs/how-to/use/nomad.md"))
    # Nomad renders the job's template without its own token.
    reader = agent.new_token(tool_rules("template"))
    agent.put("/v1/agent/token/default", {"Token": reader})
    one = Nomad(tmp_path, agent.ports["http"], consul_token=token)
    yield one
    one.stop()


def job(port: int) -> dict[str, Any]:
    """Return a job that renders a page from Consul, serves it, and is checked."""
    check = {"Type": "http", "Path": "/", "Interval": 1_000_000_000}
    service = {
        "Name": "web",
        "PortLabel": "http",
        "Tags": ["v1"],
        "Provider": "consul",
        "Checks": [check | {"Timeout": 2_000_000_000}],
    }
    template = {
        "DestPath": "local/index.html",
        "EmbeddedTmpl": TEMPLATE,
        "ChangeMode": "noop",
        "Wait": {"Min": 10_000_000, "Max": 1_000_000_000},
    }
    task = {
        "Name": "server",
        "Driver": "raw_exec",
        "Config": {
            "command": shutil.which("python3"),
            "args": [
                "-m",
                "http.server",
                str(port),
                "--bind=127.0.0.1",
                "--directory=local",
            ],
        },
        "Templates": [template],
        "Resources": {"CPU": 20, "MemoryMB": 32},
    }
    network = {"ReservedPorts": [{"Label": "http", "Value": port}]}
    group = {
        "Name": "web",
        "Networks": [network],
        "Services": [service],
        "Tasks": [task],
    }
    return {"ID": "web", "Type": "service", "TaskGroups": [group]}


def test_jobs_are_found_checked_and_configured_by_our_agent(
    agent: Any, nomad: Nomad
) -> None:
    agent.put("/v1/kv/shop/colour", b"red")
    nodes = nomad.eventually(
        "nodes", lambda found: [one for one in found if one["Status"] == "ready"]
    )
    node = nomad.ask("GET", f"node/{nodes[0]['ID']}")
    assert node["Attributes"]["consul.datacenter"] == "dc1"
    assert node["Attributes"]["unique.consul.name"] == agent.node

    port = free_port()
    nomad.ask("PUT", "jobs", {"Job": job(port)})
    passing = "/v1/health/service/web?passing"
    (found,) = agent.eventually(passing, lambda listed: listed, 60)
    assert found["Service"]["Port"] == port
    assert found["Service"]["Meta"] == {"external-source": "nomad"}

    def page() -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=20) as answer:
            return answer.read().decode()

    assert "colour=red\n" in page()
    agent.put("/v1/kv/shop/colour", b"green")
    polling.until(lambda: "colour=green\nweb=" in page(), page)

    nomad.ask("DELETE", "job/web")
    agent.eventually("/v1/catalog/service/web", lambda listed: not listed, 60)
    # Its own doors, each with a check.
    health = agent.get("/v1/health/service/nomad")
    assert {tag for one in health for tag in one["Service"]["Tags"]} == {
        "http",
        "rpc",
        "serf",
    }
