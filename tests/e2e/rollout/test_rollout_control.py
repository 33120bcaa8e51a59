"""An operator's commands and monitors, with real hosts."""

from __future__ import annotations

import json
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from envconsul_process import Tool, put, write
from rollouts.commands import run_pyconsul, start_pyconsul
from rollouts.hosts import (
    PREFIX,
    app,
    modes,
    rollout,
    until_statuses,
)
from running_agent import RunningAgent, free_port
from template_process import until

from pyconsul_client.records import SEMAPHORE_FLAGS

WAIT = f"-wait-rollout={PREFIX}"


@pytest.fixture
def start(tmp_path, agent):
    """Return a function that starts hosts, which read the prefix ``app``."""
    put(agent, app__MODE="one")
    tools = []

    def start(*names, wait="10ms", **block):
        for name in names:
            port = free_port()
            (folder := tmp_path / f"{name}-{len(tools)}").mkdir()
            keys = {"prefix": {"path": "app"}, "rollout": rollout(port, name, **block)}
            flag = write(folder, wait=wait, **keys)
            tools.append(Tool(folder, agent.ports["http"], flag, *app(port)))
        return tools[-len(names) :]

    yield start
    for tool in tools:
        tool.process.kill()
        tool.wait()


@pytest.fixture
def pyconsul(tmp_path, agent):
    def pyconsul(line, status=0):
        done = run_pyconsul(agent, tmp_path, *line.split())
        assert done.returncode == status, done
        return done.stdout + done.stderr

    return pyconsul


@pytest.fixture
def sync(tmp_path, pyconsul):
    def sync(flags="", status=0, **files):
        (folder := tmp_path / "files").mkdir(exist_ok=True)
        for name, text in files.items():
            (folder / name).write_text(text) if text else (folder / name).unlink()
        return pyconsul(f"kv sync -prune {flags} files app", status)

    return sync


def values(agent):
    return {k[4:]: agent.get(f"/v1/kv/{k}?raw") for k in agent.get("/v1/kv/app/?keys")}


def test_a_pipeline_gets_the_result_of_its_own_change(agent, start, sync, pyconsul):
    assert "has no live host" in sync(WAIT, 4, MODE="one", OLD="x")
    tools = start("a", "b")
    until_statuses(agent, "current", "current")
    assert "the child exited with status 3" in sync(WAIT, 2, MODE="crash")
    # A retry of the pipeline writes nothing, and must not pass.
    assert "the child exited with status 3" in sync(WAIT, 2)
    # The earlier halt is not the result of the fix.
    assert "2 of 2 hosts run the change" in sync(WAIT, MODE="two")
    assert [modes(tool)[-1] for tool in tools] == ["two", "two"]

    # A host that has not read the change still reports that it is current.
    tools[0].process.send_signal(signal.SIGSTOP)
    assert "Not updated: a" in sync(f"{WAIT} -wait-timeout=1s", 3, OLD="")
    tools[0].process.send_signal(signal.SIGCONT)
    pyconsul(f"rollout wait {PREFIX} app/OLD")
    assert "no live host reads" in pyconsul(f"rollout wait {PREFIX} other/", 4)
    assert "has no live host" in sync(f"{WAIT} -wait-rollout=rollouts/typo", 4)


def test_a_canary_waits_for_promotion_and_a_revert_supersedes_it(
    tmp_path, agent, start, sync, pyconsul
):
    tools = start("a", "b", promote="manual")
    until_statuses(agent, "current", "current")
    assert "no canary that waits" in pyconsul(f"rollout promote {PREFIX}", 1)

    def until_promotable():
        status = f"rollout status {PREFIX}"
        until("the canary", lambda: "canary waits for promotion" in pyconsul(status))

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(sync, WAIT, 5, MODE="two")
        until_promotable()
        pyconsul(f"rollout revert {PREFIX}")
        assert '"app/MODE" was changed again' in waiting.result()
    pyconsul(f"rollout wait {PREFIX}")
    assert sorted(map(modes, tools)) == [["one"], ["one", "two", "one"]]
    put(agent, app__MODE="three")
    until_promotable()
    assert "waits for promotion" in pyconsul(f"rollout wait -timeout=2s {PREFIX}", 3)
    pyconsul(f"rollout promote {PREFIX}")
    pyconsul(f"rollout wait {PREFIX}")
    assert [modes(tool)[-1] for tool in tools] == ["three", "three"]


def test_a_revert_restores_only_a_released_version(agent, start, sync, pyconsul):
    sync(MODE="one", OLD="x")
    start("a")
    until_statuses(agent, "current")
    revert = f"rollout revert {PREFIX}"
    sync(WAIT, 2, MODE="crash", OLD="", NEW="y")
    plan = pyconsul(f"rollout revert -dry-run {PREFIX}").splitlines()
    assert plan == ["restore app/MODE", "delete app/NEW", "re-create app/OLD"]
    assert values(agent) == {"MODE": "crash", "NEW": "y"}
    pyconsul(revert)
    assert values(agent) == {"MODE": "one", "OLD": "x"}
    until("no halt", lambda: agent.run("rollout", "status", PREFIX).returncode == 0)

    # After two runs, the undo record has the first failed version.
    sync(WAIT, 2)
    sync(WAIT, 2, NEW="z")
    assert "neither KV history nor an undo record" in pyconsul(revert, 1)
    assert values(agent) == {"MODE": "crash", "NEW": "z"}


def test_history_names_the_changes_and_reverts_them(tmp_path, monkeypatch):
    secret = "00000000-0000-0000-0000-000000000001"
    acl = f'acl {{ enabled = true, tokens {{ initial_management = "{secret}" }} }}'
    agent = RunningAgent(tmp_path, "-dev", f"-hcl={acl}")
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", secret)

    def pyconsul(line, status=0):
        done = run_pyconsul(agent, tmp_path, *line.split())
        assert done.returncode == status, done
        return done.stdout + done.stderr

    agent.eventually("/v1/acl/tokens?token=" + secret, lambda tokens: len(tokens) > 1)
    put(agent, app__MODE="one", app__OLD="x")
    port = free_port()
    flag = write(tmp_path, prefix={"path": "app"}, rollout=rollout(port, "a"))
    tool = Tool(tmp_path, agent.ports["http"], flag, *app(port))
    try:
        until_statuses(agent, "current")
        pyconsul("kv history -enable app/")  # After the release.
        pyconsul("kv put app/MODE crash")
        pyconsul("kv delete app/OLD")
        pyconsul(f"rollout wait {PREFIX}", 2)
        status = pyconsul(f"rollout status {PREFIX}", 2)
        who = r"20\S+Z  [-0-9a-f]{36} \(.+\)"
        assert re.search(rf"app/MODE +set +{who}\napp/OLD +delete +{who}", status)
        pyconsul(f"rollout revert {PREFIX}")
        pyconsul(f"rollout wait {PREFIX}")
        assert values(agent) == {"MODE": "one", "OLD": "x"}

        pyconsul("kv put app/MODE two")
        pyconsul(f"rollout wait {PREFIX}")
        assert "add -previous" in pyconsul(f"rollout revert {PREFIX}", 1)
        pyconsul(f"rollout revert -previous {PREFIX}")
        pyconsul(f"rollout wait {PREFIX}")
        assert modes(tool)[-2:] == ["two", "one"]

        last = json.loads(pyconsul(f"rollout status -format=json {PREFIX}"))[
            "Releases"
        ][0]
        assert str(last) in pyconsul(f"rollout revert -to=1 {PREFIX}", 1)
        pyconsul(f"rollout revert -to={last} {PREFIX}")
        pyconsul(f"rollout wait {PREFIX}")
        assert modes(tool)[-1] == "two"

        # A token that cannot pause the rollout can still restore the keys.
        pyconsul("kv put app/MODE crash")
        pyconsul(f"rollout wait {PREFIX}", 2)
        rules = {"Name": "keys", "Rules": 'key_prefix "rollouts/" { policy = "read" }'}
        agent.put(f"/v1/acl/policy?token={secret}", rules)
        token = agent.put(
            f"/v1/acl/token?token={secret}", {"Policies": [{"Name": "keys"}]}
        )
        monkeypatch.setenv("CONSUL_HTTP_TOKEN", token["SecretID"])
        assert "Without key:write" in pyconsul(f"rollout revert {PREFIX}")
        assert values(agent)["MODE"] == "two"
    finally:
        tool.process.kill()
        tool.wait()
        agent.stop()


def test_a_halt_reaches_the_monitors(tmp_path, agent, start, pyconsul):
    start("a", "b")
    until_statuses(agent, "current", "current")
    record = "import sys; print(sys.stdin.read().strip(), file=open('alerts', 'a'))"
    flags = "-for=0s", "-group-wait=0s", sys.executable, "-IS", "-c", record
    (sent := tmp_path / "alerts").touch()

    def alerts():
        messages = map(json.loads, sent.read_text().splitlines())
        return [
            (a["kind"], a["name"], a["status"]) for m in messages for a in m["alerts"]
        ]

    def doctor():
        checks = json.loads(agent.run("doctor", "-format=json").stdout)["Checks"]
        return checks["rollouts"]

    with start_pyconsul(agent, tmp_path, "watch", "alerts", *flags) as sender:
        try:
            put(agent, app__MODE="crash")
            until_statuses(agent, "failed", "held")
            until("the alert", lambda: ("rollout", PREFIX, "critical") in alerts())
            assert doctor()["Status"] == "warning"

            start("c", on_halted_start="wait")
            until_statuses(agent, "failed", "held", "held")
            assert "Hosts cannot start: c." in doctor()["Findings"][0]["Message"]
            status = pyconsul(f"rollout status {PREFIX}", 2)
            assert re.search(r"\nc +waiting +- +\d+ +waits to start", status)
            assert re.search(r"\napp/MODE +set", status)
            assert "1 of 3 hosts is unhealthy or cannot start: c." in status
            link = re.search(
                r'href="[^"]*(rollouts/rollouts[^"]*)"', agent.get("/ui/dc1/rollouts")
            )
            page = agent.get(f"/ui/dc1/{link[1]}").partition("Other actions")[0]
            assert page.index("1 of 3 hosts is unhealthy") < page.index(" failed on ")
            assert ("Revert…" in page, "Release…" in page) == (True, False)
            page = agent.get("/ui/dc1/overview")
            assert "1 rollout has failed." in page
            changes = page.partition("Recent changes")[2]
            assert "app/MODE" in changes
            assert PREFIX not in changes

            put(agent, app__MODE="one")
            until("the recovery", lambda: ("rollout", PREFIX, "resolved") in alerts())
            assert doctor()["Status"] == "ok"
        finally:
            sender.terminate()


def test_sessions_with_invalid_prefixes_do_not_break_the_list(agent, pyconsul):
    agent.put(f"/v1/kv/{PREFIX}/.lock?flags={SEMAPHORE_FLAGS}", {"Limit": 1})
    for name in (PREFIX, ".pyconsul", "a\nb", "", "a//b", "../x", "é" * 2000):
        agent.put("/v1/session/create", {"Name": f"rollout {name}"})
    listed = json.loads(pyconsul("rollout status -format=json"))
    assert [each["Prefix"] for each in listed] == [PREFIX]
    checks = json.loads(agent.run("doctor", "-format=json").stdout)["Checks"]
    assert [PREFIX in f["Message"] for f in checks["rollouts"]["Findings"]] == [True]


def test_the_status_lists_each_host_once_and_warns_about_older_ones(
    agent, start, pyconsul, tmp_path
):
    (killed,) = start("a")
    until_statuses(agent, "current")
    killed.process.kill()
    start("a")

    def has_restarted():
        # The exit status is 4 while the new process starts its child.
        done = run_pyconsul(agent, tmp_path, "rollout", "status", PREFIX)
        return done.returncode == 0 and "2 sessions" in done.stdout

    until("both sessions", has_restarted)
    session = agent.put("/v1/session/create", {"Name": f"rollout {PREFIX}"})["ID"]
    older = f"/v1/kv/{PREFIX}/{session}?acquire={session}"
    agent.put(older, {"Host": "old", "Version": 1})
    status = pyconsul(f"rollout status {PREFIX}")
    assert "2 sessions" in status
    assert ("of 2 hosts updated" in status, status.count("\na  ")) == (True, 1)
    assert re.search("Warning: Hosts with an older release.*: old", status)
    assert "Not updated: old" in pyconsul(f"rollout wait -timeout=2s {PREFIX}", 3)
    version = agent.get("/v1/kv/app/MODE")[0]["ModifyIndex"]
    agent.put(older, {"Host": "old", "Version": version})
    pyconsul(f"rollout wait {PREFIX}")
