"""Reverts of many keys, of keys with a TTL, and of keys that the hosts cannot read."""

from __future__ import annotations

import base64
import json
import os
import re
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest
from envconsul_process import Tool, write
from rollouts.commands import run_pyconsul
from rollouts.hosts import PREFIX, app, records, rollout, until_statuses
from running_agent import RunningAgent, free_port

from pyconsul.ui.urls import segment
from pyconsul_client.errors import TransportError
from pyconsul_replicate.sync.rollouts import IncompleteRevertError

ROOT = "00000000-0000-0000-0000-000000000001"
NAMES = [f"K{number:03}" for number in range(150)]


class Scene:
    """One host that reads the prefix ``app``, and an operator."""

    def __init__(self, agent, folder):
        self.agent, self.folder, self.tool = agent, folder, None

    def run(self, line, status=0):
        done = run_pyconsul(self.agent, self.folder, *line.split())
        assert done.returncode == status, done
        return done.stdout + done.stderr

    def start(self, token=ROOT):
        port = free_port()
        block = rollout(port, "a")
        flag = write(self.folder, prefix={"path": "app"}, wait="1ms", rollout=block)
        http = self.agent.ports["http"]
        words = flag, "-exec-env-denylist=A", *app(port)  # It is too large for a child.
        self.tool = Tool(self.folder, http, *words, CONSUL_HTTP_TOKEN=token)
        until_statuses(self.agent, "current")

    def sync(self, **files):
        (folder := self.folder / "files").mkdir(exist_ok=True)
        for file in folder.iterdir():
            file.unlink()
        for name, text in files.items():
            (folder / name).write_text(text)
        self.run("kv sync -prune files app")

    def token(self, *rules):
        """Return the flag for a token with these ``(prefix, policy)`` rules."""
        text = "".join(f'key_prefix "{p}" {{ policy = "{how}" }}\n' for p, how in rules)
        text += 'session_prefix "" { policy = "write" }'
        body = {"Name": os.urandom(4).hex(), "Rules": text}
        policies = [{"ID": self.agent.put("/v1/acl/policy", body)["ID"]}]
        return (
            "-token="
            + self.agent.put("/v1/acl/token", {"Policies": policies})["SecretID"]
        )

    @property
    def keys(self):
        pairs = self.agent.get("/v1/kv/app/?recurse")
        return {p["Key"]: (p["Value"], p["Flags"], p.get("TTL")) for p in pairs}

    @property
    def is_paused(self):
        return records(self.agent.get(f"/v1/kv/{PREFIX}/?recurse"))[0]["Paused"]


@pytest.fixture
def scene(tmp_path, request):
    tokens = f'tokens {{ initial_management = "{ROOT}", default = "{ROOT}" }}'
    acl = f'acl {{ enabled = true, default_policy = "deny", {tokens} }}'
    flags = getattr(request, "param", ())
    agent = RunningAgent(tmp_path, "-dev", f"-hcl={acl}", *flags)
    agent.eventually("/v1/acl/tokens", lambda tokens: len(tokens) > 1)
    yield (scene := Scene(agent, tmp_path))
    if scene.tool is not None:
        scene.tool.process.kill()
        scene.tool.wait()
    agent.stop()


@pytest.mark.parametrize("has_history", [True, False], ids=["history", "undo record"])
def test_no_host_runs_a_part_of_a_large_revert(scene, has_history):
    if has_history:
        scene.run("kv history -enable app/")
    scene.sync(A="x" * 400_000, MODE="one", **dict.fromkeys(NAMES, "old"))
    for name in ("K000", "K149"):
        scene.agent.put(f"/v1/kv/app/{name}?ttl=1h&flags=7", b"old")
    scene.start()
    released = scene.keys
    scene.run(f"rollout pause {PREFIX}")
    scene.sync(MODE="crash", NEW="y", **dict.fromkeys(NAMES[:-1], "new"))
    scene.run(f"rollout resume {PREFIX}")
    scene.run(f"rollout wait {PREFIX}", 2)
    failed, starts = scene.keys, until_statuses(scene.agent, "failed")[0]["Number"]

    reader = scene.token(("app/", "read"), ("rollouts/", "write"))
    assert "; 0 of 153 keys were" in scene.run(f"rollout revert {reader} {PREFIX}", 1)
    assert (scene.keys, scene.is_paused) == (failed, False)

    narrow = scene.token(("", "write"), ("app/MODE", "read"))
    text = scene.run(f"rollout revert {narrow} {PREFIX}", 1)
    assert "; 129 of 153 keys were reverted, and the rollout stays paused" in text
    state, _ = until_statuses(scene.agent, "waiting")
    assert (state["Paused"], state["Number"]) == (True, starts)

    scene.run(f"rollout revert {PREFIX}")
    assert (scene.keys, scene.is_paused) == (released, False)
    scene.run(f"rollout wait {PREFIX}")
    assert scene.tool.text().count("start crash") == 1


def test_a_large_revert_ends_its_own_pause(scene):
    scene.run("kv history -enable app/")
    scene.sync(MODE="one")
    scene.start()
    released = scene.keys
    scene.run(f"rollout pause {PREFIX}")
    for name in NAMES:
        scene.agent.put(f"/v1/kv/app/{name}", b"new")
    scene.run(f"rollout resume {PREFIX}")
    scene.run(f"rollout wait {PREFIX}")
    scene.run(f"rollout revert -previous {PREFIX}")
    assert (scene.keys, scene.is_paused) == (released, False)
    scene.run(f"rollout wait {PREFIX}")
    assert scene.tool.text().count("start") == 3
    accessor_id = scene.agent.get("/v1/acl/token/self")["AccessorID"]
    assert f"(token {accessor_id})" in scene.run(f"rollout status {PREFIX}")


def test_a_revert_restores_ttls_after_renewals(scene):
    put = scene.agent.put
    scene.run("kv history -enable app/")
    put("/v1/kv/app/MODE", b"one")
    for name in ("GONE", "LONGER", "RENEWED", "GONE", "RENEWED"):
        put(f"/v1/kv/app/{name}?ttl=1h", b"x")
    put("/v1/kv/app/LASTING", b"x")
    scene.start()
    released = scene.keys
    put("/v1/kv/app/MODE", b"crash")
    scene.agent.request("DELETE", "/v1/kv/app/GONE")
    for name, ttl in (("LONGER", "2h"), ("RENEWED", "1h"), ("LASTING", "1h")):
        put(f"/v1/kv/app/{name}?ttl={ttl}", b"x")
    scene.run(f"rollout wait {PREFIX}", 2)
    assert "RENEWED" not in scene.run(f"rollout revert {PREFIX}")
    assert scene.keys == released
    scene.run(f"rollout wait {PREFIX}")


@pytest.mark.parametrize("how", ["new", "renewed"])
def test_a_revert_leaves_keys_that_acls_hide_from_the_hosts(scene, how):
    put = scene.agent.put
    scene.run("kv history -enable app/")
    put("/v1/kv/app/MODE", b"one")
    if how == "renewed":  # With a TTL, the released keys are found by their index.
        put("/v1/kv/app/billing/database?ttl=1h", b"old")
    own = scene.token(("app/MODE", "write"), ("rollouts/", "write"))
    scene.start(own.removeprefix("-token="))
    put("/v1/kv/app/billing/database", b"new")
    put("/v1/kv/app/MODE", b"crash")
    until_statuses(scene.agent, "failed")
    failed, problem = scene.keys, "no host has reported reading"

    text = scene.run(f"rollout revert {PREFIX}", 1)
    assert "app/billing/database" in text.partition(problem)[2]
    page = scene.agent.get(f"/ui/dc1/rollouts/{segment(PREFIX)}?do=revert")
    assert (problem in page, 'value="revert"' in page) == (True, False)
    assert (scene.keys, scene.is_paused) == (failed, False)

    scene.run(f"rollout revert {own} {PREFIX}")
    assert scene.keys == failed | {"app/MODE": ("b25l", 0, None)}


NO_SESSION_LIST = '-hcl=http_config { block_endpoints = ["/v1/session/list"] }'


@pytest.mark.parametrize("scene", [[NO_SESSION_LIST]], ids=["blocked"], indirect=True)
def test_the_ui_completes_a_revert_and_admits_that_it_cannot_see_syncs(scene):
    scene.run("kv history -enable app/")
    scene.agent.put("/v1/kv/app/MODE", b"one")
    scene.start()
    released = scene.keys
    scene.agent.put("/v1/kv/app/MODE", b"crash")
    until_statuses(scene.agent, "failed")

    browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
    port = scene.agent.ports["http"]
    url = f"http://127.0.0.1:{port}/ui/dc1/rollouts/{segment(PREFIX)}"
    with browser.open(f"{url}?do=revert", timeout=60) as preview:
        page = preview.read().decode()
    form = dict(re.findall(r'name="(form|plan)" value="(.*?)"', page))
    body = urlencode(form | {"action": "revert"}).encode()
    with browser.open(url, body, timeout=120) as result:
        page = result.read().decode()
    assert "Reverted 1 key. It is unknown whether a stalled" in page
    assert (scene.keys, scene.is_paused) == (released, False)


@pytest.mark.parametrize("flag", ["", "-previous"])
def test_a_revert_in_an_outage_prints_the_commands_that_end_it(scene, flag):
    agent = scene.agent
    scene.run("kv history -enable app/")
    scene.sync(MODE="one", OLD="kept")
    scene.start()
    good = scene.keys
    if flag:
        scene.sync(MODE="two")
        scene.run(f"rollout wait {PREFIX} app/MODE")
    else:
        scene.sync(MODE="crash")
        until_statuses(agent, "failed")
    scene.tool.end()
    until_statuses(agent)
    agent.put("/v1/kv/app/LIMIT", b"secret")
    failed, revert = scene.keys, f"rollout revert {flag} {PREFIX}"

    text = scene.run(revert, 1)
    assert "no host is running" in text
    assert ("secret" in text, scene.keys) == (False, failed)
    for command in re.findall(r"(?m)^  pyconsul (kv .*)", text):
        scene.run(command)
    scene.run(revert)
    assert scene.keys == good
    scene.start()


def test_a_record_that_only_names_other_keys_cannot_delete_them(scene):
    agent, path = scene.agent, f"/v1/kv/{PREFIX}/.ledger"
    scene.run("kv history -enable billing/")
    agent.put("/v1/kv/app/MODE", b"one")
    scene.start()
    index = agent.get(path)[0]["ModifyIndex"]
    agent.put("/v1/kv/billing/database", b"db1")
    ledger = json.loads(base64.b64decode(agent.get(path)[0]["Value"]))
    ledger["Released"]["prefix:billing/"] = [["absent", index]]
    agent.put(path, ledger)
    session = agent.put("/v1/session/create", {})["ID"]
    record = {"Host": "b", "NextSources": {"prefix:billing/": ["wrong", index + 1]}}
    agent.put(f"/v1/kv/{PREFIX}/{session}?acquire={session}", record)
    assert "reading billing/database" in scene.run(f"rollout revert {PREFIX}", 1)
    assert agent.get("/v1/kv/billing/database?raw") == "db1"


def test_a_write_without_a_response_does_not_count_as_rejected():
    error = IncompleteRevertError(TransportError("timed out"), 0, 70)
    assert ("at least 0 of 70" in str(error), error.is_unchanged) == (True, False)
