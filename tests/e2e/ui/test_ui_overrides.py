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

    assert "Maintenance" in page.locator(".head").inner_text()
    assert page.locator(".head .button").inner_text() == "Resume"
    page.goto(f"{ui}nodes?state=maintenance")
    assert page.get_by_role("rowheader").all_inner_texts() == ["n2"]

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


def test_the_list_deletes_a_rule_whose_node_is_gone(browser, agent):
    page = browser.new_page()
    for node in "n1", "n2":
        rule = {"Node": node, "Drain": True, "Reason": REASON}
        agent.request("PUT", f"/v1/override/out-{node}", rule)
    agent.request("PUT", "/v1/catalog/deregister", {"Node": "n2"})
    page.goto(f"{agent.url}/ui/dc1/services")
    page.get_by_role("link", name="Overrides").click()
    page.get_by_text("2 rules, including 2 drains").wait_for()
    assert REASON in page.locator("#o-out-n2").inner_text()
    inspect(browser, page.url)
    for verb, text in ("Delete", "1 rule,"), ("Resume", "There are no overrides"):
        page.get_by_role("link", name=verb).click()
        page.get_by_role("button", name=verb).click()
        page.get_by_text(text).wait_for()
    assert healthy(agent) == ["n1"]
    page.close()


def test_a_service_marks_the_tags_and_weights_of_rules(browser, agent):
    for node, tag in ("n1", "canary"), ("n2", "blue"), ("n3", "green"):
        service = {"Service": "web", "ID": "web1", "Tags": [tag]}
        body = {"Node": node, "Address": "127.0.0.9", "Service": service}
        agent.request("PUT", "/v1/catalog/register", body)
    rules = {
        "live": {"Tag": "blue", "AddTags": ["live"], "Weight": 19},
        "canary": {"Tag": "canary", "RemoveTags": ["canary"], "Weight": 9},
        "first": {"Tag": "canary", "Node": "n1", "Weight": 1},
        "unused": {"Tag": "red", "AddTags": ["green"], "Weight": 2},
    }
    for name, rule in rules.items():
        agent.request("PUT", f"/v1/override/{name}", rule | {"Service": "web"})
    page = browser.new_page()

    def marks(selector):
        found = page.locator(f"{selector} .by-rule").all()
        return [mark.get_attribute("href") for mark in found]

    page.goto(f"{agent.url}/ui/dc1/services/web")
    tags = page.locator("#tags").inner_text().split()
    assert (tags, marks("#tags")) == (
        ["blue", "green", "live", "override"],
        ["#o-live"],
    )
    weights = [marks(f"#i-n{number}-web1") for number in (1, 2, 3)]
    assert weights == [["#o-first"], ["#o-live"], []]
    inspect(browser, page.url)
    page.goto(f"{agent.url}/ui/dc1/services/web/instances/n2/web1")
    assert marks("main") == ["#o-live"] * 2
    page.close()
