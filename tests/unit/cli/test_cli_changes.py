"""``pyconsul changes``."""

from __future__ import annotations

import json
from datetime import datetime
from typing import Any
from urllib.parse import unquote

PATH = "GET /v1/internal/ui/changes"


def test_changes(agent: Any, run: Any, monkeypatch: Any) -> None:
    change = {"Time": "2026-12-24T07:00:01.5Z", "Kind": "check", "State": "critical"}
    change |= {"Name": "web-1", "Node": "n1", "Service": "web", "After": 4}
    agent.answer(PATH, {"Started": "2026-12-24T06:00:00Z", "Changes": [change]})
    code, text, _ = run("changes")
    assert code == 0
    assert text.splitlines()[1].split()[2:] == [
        "check",
        "web-1",
        "critical",
        "n1",
        "web",
    ]
    agent.answer(PATH, {"Started": "2026-12-24T06:00:00Z", "Changes": []})
    assert run("changes")[1].startswith("Nothing has changed since")


def test_since_follows_the_cursor_and_reports_gaps(agent, run):
    path = "GET /v1/internal/ui/timeline?"
    change = {"Time": "2026-12-24T07:00:01Z", "Node": "", "Service": "", "Count": 1}
    flapping = change | {"Kind": "check", "Name": "web-1", "State": "critical"}
    flapping |= {"Flapping": True, "Count": 7}
    update = change | {"Kind": "service", "Name": "web-1", "State": "updated"}
    update |= {"Previous": "1.0", "Version": "1.1"}
    gap = {"Start": None, "End": change["Time"], "Reason": "limit", "Category": "kv"}
    first = {"Changes": [flapping], "Gaps": [gap], "Cursor": "5"}
    agent.answer(f"{path}since=2h", first)
    for query in ("cursor=5&since=2h", "since=2h&cursor=5"):
        agent.answer(path + query, {"Changes": [update], "Gaps": [gap], "Cursor": ""})
    code, text, errors = run("changes", "-since=2h")
    assert code == 0
    assert "updated (1.0 -> 1.1)" in text.splitlines()[1]
    assert "critical (flapping, 7 times)" in text.splitlines()[2]
    [warning] = errors.splitlines()
    assert warning.startswith("Warning: kv changes before 2026-12-2")
    assert json.loads(run("changes", "-since=2h", "-format=json")[1]) == [
        flapping,
        update,
    ]


def test_since_accepts_a_printed_time(agent, run):
    change = {"Time": "2026-12-24T07:00:01Z", "Kind": "key", "Name": "a"}
    change |= {"State": "written", "Node": "", "Service": ""}
    agent.answer(PATH, {"Changes": [change]})
    printed = run("changes")[1].splitlines()[1][:19]
    run("changes", f"-since={printed}")
    since = unquote(agent.asked[-1][0].partition("since=")[2])
    assert datetime.fromisoformat(since) == datetime.fromisoformat(change["Time"])


def test_consul_is_named_as_the_reason_for_having_no_history(agent, run):
    code, text, errors = run("changes", "-service=web")
    assert (code, text) == (1, "")
    assert agent.asked[0][0] == "GET /v1/internal/ui/timeline?service=web"
    assert "the agent runs Consul or an older pyconsul" in errors
    agent.answer(PATH, b"rpc error making call: rpc: can't find method X", 500)
    assert "the servers run Consul or an older pyconsul" in run("changes")[2]
