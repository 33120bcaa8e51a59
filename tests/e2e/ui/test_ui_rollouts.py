"""The rollout pages of the web UI, in a real browser."""

import json

from envconsul_process import Tool, put, write
from rollouts.hosts import PREFIX, app, records, rollout, until_statuses
from running_agent import free_port
from ui_browser import browser, inspect, needs_chromium

from pyconsul_client.lock_keys import SEMAPHORE_FLAGS

__all__ = ["browser"]

pytestmark = needs_chromium


def fill(agent):
    """Write the records of a rollout that has failed on its second host."""
    reason = "the child exited with status 1"
    hosts = [
        {"Host": "web-1", "Status": "current", "Version": 9},
        {"Host": "web-2", "Status": "failed", "Version": 7, "NextVersion": 9},
        {"Host": "<b>web-3", "Status": "held", "Version": None, "NextVersion": 9},
    ]
    hosts[1]["Reason"] = reason
    for host in hosts:
        session = agent.put("/v1/session/create", {"Name": f"rollout {PREFIX}"})["ID"]
        agent.put(f"/v1/kv/{PREFIX}/{session}?acquire={session}", host)
    state = {"Limit": 1, "Number": 2, "Version": 9, "Halt": "failed"}
    state |= {"FailedHost": "web-2", "Reason": reason, "FailedVersions": [9]}
    agent.put(
        f"/v1/kv/{PREFIX}/.lock?flags={SEMAPHORE_FLAGS}", json.dumps(state).encode()
    )


def test_a_rollout_is_shown_and_controlled(browser, agent):
    fill(agent)
    address = f"http://127.0.0.1:{agent.ports['http']}/ui/dc1/rollouts"
    inspect(browser, address)
    page = browser.new_page()
    page.goto(address)
    page.get_by_role("link", name=PREFIX).click()
    page.get_by_text("Version 9 failed on web-2").wait_for()
    assert page.locator("tbody th").all_inner_texts() == ["web-2", "<b>web-3", "web-1"]
    inspect(browser, page.url)
    for button, following in [
        ("Retry the failed version", "Abort"),
        ("Pause", "Resume"),
        ("Abort", None),
    ]:
        page.get_by_role("button", name=button, exact=True).click()
        if following:
            page.get_by_role("button", name=following, exact=True).wait_for()
    page.get_by_text("Version 9 was aborted.").wait_for()
    state, _ = records(agent.get(f"/v1/kv/{PREFIX}/?recurse"))
    assert (state["Number"], state["Paused"], state["Halt"]) == (3, True, "aborted")
    assert agent.run("rollout", "resume", PREFIX).returncode == 0
    page.get_by_role("button", name="Pause", exact=True).wait_for()  # A live update.
    page.close()


def test_a_change_is_promoted_and_a_failed_one_is_reverted(browser, agent, tmp_path):
    put(agent, app__MODE="one")
    port = free_port()
    block = rollout(port, "web-1", promote="manual")
    flag = write(tmp_path, prefix={"path": "app"}, wait="10ms", rollout=block)
    tool = Tool(tmp_path, agent.ports["http"], flag, *app(port))
    page = browser.new_page()
    base = f"http://127.0.0.1:{agent.ports['http']}/ui/dc1"
    try:
        until_statuses(agent, "current")
        put(agent, app__MODE="crash")
        until_statuses(agent, "failed")
        page.goto(f"{base}/overview")
        page.get_by_role("heading", name="1 rollout has failed.").wait_for()
        page.get_by_role("link", name=PREFIX).first.click()
        page.get_by_role("link", name="Revert…").click()
        page.get_by_text("KV history does not have the released keys").wait_for()

        assert agent.run("kv", "history", "-enable", "app/").returncode == 0
        put(agent, app__MODE="two")
        page.get_by_role("link", name=PREFIX).click()
        page.get_by_role("button", name="Promote").click()
        until_statuses(agent, "current")
        put(agent, **{"app__MODE": "crash", "app__<b>": "x"})
        assert agent.run("rollout", "wait", PREFIX).returncode == 2
        page.get_by_text("the child exited with status 3").first.wait_for()
        page.get_by_role("link", name="app/<b>").wait_for()
        assert page.locator(".acts .main").all_inner_texts() == ["Revert…"]
        page.get_by_role("link", name="Revert…").click()
        page.get_by_role("button", name="Revert 2 keys").wait_for()
        assert "two" in page.locator(".diff .plus").inner_text()
        inspect(browser, preview := page.url)
        put(agent, app__OTHER="y")
        # A revert changes only keys that a host has reported reading.
        assert agent.run("rollout", "wait", PREFIX).returncode == 2
        page.get_by_role("button", name="Revert 2 keys").click()
        page.get_by_text("The keys have changed since the preview").wait_for()
        put(agent, **{f"app__K{number}": "z" for number in range(130)})
        assert agent.run("rollout", "wait", PREFIX).returncode == 2
        page.goto(preview)
        page.get_by_text("This page omits 83 keys.").wait_for()
        page.get_by_role("button", name="Revert 133 keys").click()
        page.get_by_text("Reverted 133 keys.").wait_for()
        assert not records(agent.get(f"/v1/kv/{PREFIX}/?recurse"))[0]["Paused"]
        assert agent.get("/v1/kv/app/?keys") == ["app/MODE"]
        assert agent.get("/v1/kv/app/MODE?raw") == "two"
        page.get_by_role("link", name="Revert to the previous version…").wait_for()

        put(agent, app__MODE="three")
        page.get_by_role("button", name="Promote").wait_for()
        page.get_by_role("link", name="Release…").click()
        page.get_by_role("button", name="Release to all hosts").wait_for()
        page.get_by_role("link", name="app/MODE").wait_for()
        inspect(browser, preview := page.url)
        put(agent, app__MODE="four")
        page.get_by_role("button", name="Release to all hosts").click()
        page.get_by_text("The version is now").wait_for()
        page.goto(preview)
        page.get_by_role("button", name="Release to all hosts").click()
        page.get_by_text("with 'release' by a user of the web UI").wait_for()
        assert agent.run("rollout", "wait", PREFIX).returncode == 0
        assert tool.text().split()[-1] == "four"
    finally:
        page.close()
        tool.process.kill()
        tool.wait()
