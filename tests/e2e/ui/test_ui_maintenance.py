"""The pages show maintenance mode as such, and not as a failure."""

import html
import re

import httpx
import pytest

from pyconsul.testing import run_agent

INSTANCE = "services/web/instances/node-1/web%201"
PAGES = "overview", "services", "services/web", INSTANCE, "nodes/node-1"


@pytest.fixture
def http():
    with (
        run_agent("-ui") as agent,
        httpx.Client(base_url=agent.url, trust_env=False, timeout=60) as client,
    ):
        check = {"TTL": "1h", "Status": "passing", "CheckID": "ttl"}
        service = {"Name": "web", "ID": "web 1", "Check": check}
        client.put("/v1/agent/service/register", json=service).raise_for_status()
        agent.wait_for("/v1/health/service/web", bool)
        client.agent = agent
        yield client


def text(http, page):
    body = http.get(f"/ui/dc1/{page}").raise_for_status().text.partition("<main")[2]
    body = re.sub(r'<ul class="legend".*?</ul>', "", body, flags=re.S)
    return html.unescape(re.sub(r"<[^>]*>", " ", body))


@pytest.mark.parametrize(
    ("path", "flag"),
    [("service/maintenance/web 1", " -service='web 1'"), ("maintenance", " ")],
)
def test_maintenance_is_not_an_outage(http, path, flag):
    def wait_for_critical(count):
        path = "/v1/health/state/critical"
        http.agent.wait_for(path, lambda checks: len(checks) == count)

    assert "pyconsul maint -enable -service='web 1'" in text(http, INSTANCE)
    http.put(f"/v1/agent/{path}?enable=true").raise_for_status()
    http.put("/v1/agent/check/fail/ttl")  # The operator stops the service.
    wait_for_critical(2)
    for page in PAGES:
        shown = text(http, page)
        assert "Maintenance" in shown, page
        assert not re.search(r"Down|Degraded|is down|1 of 1 critical", shown), page
    overview = text(http, "overview")
    assert "in maintenance." in overview
    assert "Every instance is in maintenance" in overview
    assert f"pyconsul maint -disable{flag}" in text(http, INSTANCE)
    assert "Critical" not in text(http, "cluster/datacenters")
    http.put(f"/v1/agent/{path}?enable=false").raise_for_status()
    wait_for_critical(1)
    assert "Down" in text(http, "services")
