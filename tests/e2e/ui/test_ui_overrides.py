"""Drain and resume in a real browser."""

import polling
import pytest
from ui_browser import browser, inspect, needs_chromium

from pyconsul.testing import run_agent

__all__ = ["browser"]

pytestmark = needs_chromium
REASON = "new <b>disk</b>"


@pytest.fixture
def agent(tmp_path):
    sink = {"type": "file", "format": "json", "path": str(tmp_path / "audit.json")}
    settings = {"audit": {"enabled": True, "sink": {"file": sink}}}
    with run_agent("-ui", settings=settings) as agent:
        for node in "n1", "n2":
            service = {"Service": "web", "ID": "web1", "Port": 80}
            body = {"Node": node, "Address": "127.0.0.9", "Service": service}
            agent.request("PUT", "/v1/catalog/register", body)
        yield agent


def healthy(agent):
    found = agent.request("GET", "/v1/health/service/web?passing")
    return [entry["Node"]["Node"] for entry in found]


def test_an_instance_and_a_node_are_drained_and_resumed(browser, agent, tmp_path):
    page, ui = browser.new_page(), f"{agent.url}/ui/dc1/"

    def click(role, name):
        with page.expect_navigation():
            page.get_by_role(role, name=name, exact=True).click()

    instance = f"{ui}services/web/instances/n1/web1"
    page.goto(instance)
    click("link", "Drain")
    page.get_by_label("Reason").fill(REASON)
    click("button", "Drain")
    page.get_by_text("pyconsul override delete maint:n1:web1").wait_for()
    assert healthy(agent) == ["n2"]

    page.goto(f"{ui}nodes/n2")
    click("link", "Drain")
    page.get_by_text('No healthy instance of "web" remains.').wait_for()
    inspect(browser, page.url)
    click("button", "Drain")
    assert healthy(agent) == []

    page.goto(f"{ui}services/web")
    rules = page.get_by_role("region", name="Overrides").inner_text()
    assert all(text in rules for text in ("maint:n1:web1", "maint:n2", REASON))
    inspect(browser, page.url)
    page.goto(f"{ui}changes?service=web")
    page.get_by_text("Override maint:n2 was written").wait_for()

    page.goto(instance)
    click("link", "Resume")
    click("button", "Resume")
    assert healthy(agent) == ["n1"]

    page.goto(f"{ui}nodes/n2")
    click("link", "Resume")
    rule = {"Node": "n2", "Drain": True, "Reason": "still broken"}
    agent.request("PUT", "/v1/override/maint:n2", rule)
    click("button", "Resume")
    assert "was not deleted" in page.get_by_role("alert").inner_text()
    click("button", "Resume")
    assert healthy(agent) == ["n1", "n2"]
    page.close()

    def audited():
        text = "".join(path.read_text() for path in tmp_path.glob("audit*"))
        return "/overrides/maint:n1:web1/drain" in text and "/override/maint:n2" in text

    polling.until(audited, "the rules' names in the audit log")
