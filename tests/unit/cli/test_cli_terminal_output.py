"""Text of others on a terminal: shown, not obeyed, and never a row of its own."""

from __future__ import annotations

import base64
import re
import sys
from typing import Any

import pytest

from pyconsul import __version__
from pyconsul.cli.main import main

EVIL = "x\x1b[2J\rforged\nforged \u202e\x9b"
VALUE = base64.b64encode(EVIL.encode()).decode()
KEY = {
    "CreateIndex": 1,
    "Flags": 0,
    "Key": EVIL,
    "LockIndex": 0,
    "ModifyIndex": 1,
    "Value": VALUE,
}
MEMBER = {
    "Name": EVIL,
    "Addr": "::1",
    "Port": 8301,
    "Status": 1,
    "Tags": {"role": "node", "build": EVIL, "segment": EVIL},
}
NODE = {"Node": EVIL, "ID": EVIL, "Address": EVIL, "Meta": {EVIL: EVIL}}
PEER = {"Node": EVIL, "ID": EVIL, "Address": EVIL}
POOL = {"WAN": False, "Datacenter": EVIL, "Messages": {EVIL: EVIL}, "Keys": {EVIL: 1}}
CHECK = {"CheckID": EVIL, "Name": EVIL, "Status": EVIL, "Output": EVIL}
INSTANCE = {"Node": NODE, "Service": {"Service": EVIL, "ID": EVIL}, "Checks": [CHECK]}
SERVER = {"Name": EVIL, "Meta": {EVIL: EVIL}}
RECORD = {
    **dict.fromkeys(("AccessorID", "ID", "Name", "Description", "CreateTime"), EVIL),
    "Policies": [{"ID": EVIL, "Name": EVIL}],
}
COLOUR = re.compile(r"\x1b\[\d*m")


@pytest.fixture
def terminal(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the streams that are captured be terminals."""
    del run
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("_pytest.capture.EncodedFile.isatty", lambda _: True)
    for name in ("stdout", "stderr"):
        # ``main`` puts others there.
        monkeypatch.setattr(sys, name, getattr(sys, name))


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    ("typed", "path", "answer", "lines"),
    [
        ("acl policy list", "acl/policies", [RECORD], 5),
        ("acl role list", "acl/roles", [RECORD], 6),
        ("acl token list", "acl/tokens", [RECORD], 9),
        ("catalog datacenters", "catalog/datacenters", [EVIL], 1),
        ("catalog nodes -detailed", "catalog/nodes", [NODE], 2),
        ("catalog services -tags", "catalog/services", {EVIL: [EVIL]}, 1),
        ("config list -kind=k", "config/k", [{"Name": EVIL}], 1),
        ("config read -kind=k -name=n", "config/k/n", {"Name": EVIL}, 3),
        ("health x", "health/service/x", [INSTANCE], 2),
        ("info", "agent/self", {"Stats": {EVIL: {EVIL: EVIL}}}, 2),
        ("keyring -list", "operator/keyring?without=%2A", [POOL], 5),
        ("kv export", "kv/?recurse", [KEY], 7),
        ("kv get -detailed k", "kv/k", [KEY], 7),
        ("kv get -keys", "kv/?keys&separator=/", [EVIL], 1),
        ("kv get -recurse", "kv/?recurse", [KEY], 1),
        ("members", "agent/members?segment=_all", [MEMBER], 2),
        ("members -detailed", "agent/members?segment=_all", [MEMBER], 2),
        (
            "operator autopilot state",
            "operator/autopilot/state",
            {"Leader": EVIL, "Voters": [EVIL], "Servers": {EVIL: SERVER}},
            20,
        ),
        (
            "operator raft list-peers",
            "operator/raft/configuration",
            {"Servers": [PEER]},
            2,
        ),
    ],
)
def test_a_command_shows_it(
    agent: Any, run: Any, typed: str, path: str, answer: object, lines: int
) -> None:
    agent.answer(f"GET /v1/{path}", answer)
    status, out, err = run(*typed.split())
    assert (status, err) == (0, "")
    out = COLOUR.sub("", out)
    assert not set(out) & set("\x1b\r\x9b\u202e")
    assert "\nforged" not in out
    assert r"\x1b[2J" in out or r"\u001b[2J" in out or VALUE in out
    assert len(out.splitlines()) == lines


@pytest.mark.usefixtures("terminal")
def test_a_value_keeps_its_lines(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/kv/k?raw", EVIL.encode() + b"\t\xff")
    shown = "x\\x1b[2J\\rforged\nforged \\u202e\\x9b\t\\xff\n"
    assert run("kv", "get", "k") == (0, shown, "")


@pytest.mark.usefixtures("terminal")
def test_the_version_is_followed_by_our_own(run: Any) -> None:
    assert run("version")[1].endswith(f"\npyconsul v{__version__}\n")


@pytest.mark.usefixtures("terminal")
def test_errors_show_it(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/agent/self", EVIL.encode(), status=500)
    status, out, err = run("info")
    assert (status, out) == (1, "")
    assert "x\\x1b[2J\\rforged" in err


def test_others_than_terminals_get_what_there_is(
    agent: Any, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    agent.answer("GET /v1/kv/k?raw", b"\x1b[2J\r\xff")
    assert main(["kv", "get", "k"]) == 0
    assert capfdbinary.readouterr().out == b"\x1b[2J\r\xff\n"


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("kv get a -recurse", "-recurse is treated as an argument here. Put flags"),
        ("kv put a -cas", "-cas is treated as an argument here. Put flags before"),
        ("kv get app/", "Use 'kv get -recurse app/' to print the keys"),
        ("kv get -keys app", "No key begins with 'app'."),
        ("kv get -recurse app", "No key begins with 'app'."),
        ("maint", "Neither the node nor any of its services is in maintenance mode."),
        ("members -status=dead", "No members match."),
        ("services deregister web", "Arguments must be files. To specify "),
        ("agent -bind=127.0.0.1", "Use 'pyconsul agent -dev' to try it in memory"),
        ("watch -type=servce a", "The types are key, keyprefix, "),
    ],
)
def test_people_get_advice(agent: Any, run: Any, typed: str, advice: str) -> None:
    agent.answer("GET /v1/agent/members?segment=_all", [MEMBER])
    agent.answer("GET /v1/agent/self", {})
    agent.answer("GET /v1/agent/checks", {})
    agent.answer("PUT /v1/kv/a", True)
    assert run(*typed.split())[2].splitlines()[-1].startswith(advice)


@pytest.mark.usefixtures("terminal")
def test_who_finds_no_agent_is_told_how_to_start_one(agent: Any, run: Any) -> None:
    agent.down = True
    assert "agent with 'pyconsul agent -dev'" in run("members")[2]


def test_scripts_get_the_texts_of_consul(agent: Any, run: Any) -> None:
    agent.down = True
    error = "Error retrieving members: connection refused\n"
    assert run("members") == (1, "", error)


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    ("said", "asked"),
    [
        ("Permission denied", "RESOURCE:ACCESS:NAME"),
        ("Permission denied: Missing service:write on db", "service:write:db"),
        ("Permission denied: Missing service:write on a;b", "RESOURCE:ACCESS:NAME"),
    ],
)
def test_a_refusal_leads_to_its_reason(
    agent: Any, run: Any, said: str, asked: str
) -> None:
    agent.answer("GET /v1/catalog/datacenters", said.encode(), 403)
    advice = run("catalog", "datacenters")[2].splitlines()[-1]
    assert f"'pyconsul acl explain {asked}'" in advice


@pytest.mark.usefixtures("terminal")
def test_who_may_not_use_a_key_is_told_the_right(agent: Any, run: Any) -> None:
    agent.answer("PUT /v1/kv/a/b", b"Permission denied", 403)
    advice = run("kv", "put", "a/b", "1")[2].splitlines()[-1]
    assert "'pyconsul acl explain key:write:a/b'" in advice
