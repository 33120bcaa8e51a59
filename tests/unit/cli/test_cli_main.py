from __future__ import annotations

import os
import signal
import subprocess
import sys
from typing import Any

import pytest
from click.testing import CliRunner

from pyconsul.cli.main import COMMANDS, PYCONSUL
from pyconsul.cli.suggestions import SUGGESTIONS


@pytest.mark.parametrize("arguments", [(), ("nope",), ("--nope",), ("nope", "-h")])
def test_an_unknown_command_shows_all_of_them(run: Any, arguments: Any) -> None:
    status, out, err = run(*arguments)
    assert (status, out) == (127, "")
    assert err.startswith("Usage: pyconsul ")
    assert all(name.split()[0] in err for name in COMMANDS)


def test_help_goes_to_stdout(run: Any) -> None:
    status, out, err = run("-help")
    assert (status, err) == (0, "")
    assert out.startswith("Usage:")


def test_each_group_explains_all_of_its_commands(run: Any) -> None:
    groups = {name.rpartition(" ")[0] for name in COMMANDS} - {"", *COMMANDS}
    for group in groups:
        assert f"Usage: pyconsul {group} " in run(*group.split())[2]


@pytest.mark.parametrize(
    "arguments", [("kv",), ("kv", "nope"), ("kv", "-stale", "get")]
)
def test_a_group_shows_its_commands(run: Any, arguments: Any) -> None:
    status, out, err = run(*arguments)
    assert (status, out) == (1, "")
    assert err.startswith("Usage: pyconsul kv ")
    assert "import" in err


@pytest.mark.parametrize(
    ("typed", "last"),
    [
        ("membres", 'There is no command "membres". Did you mean members?'),
        ("get a", 'There is no command "get". Did you mean kv get?'),
        ("kv gte a", 'There is no command "kv gte". Did you mean kv get?'),
        ("kv set a b", 'There is no command "kv set". Did you mean kv put?'),
        ("kv ls", 'There is no command "kv ls". Did you mean kv get -keys?'),
        ("services list", 'There is no command "services list". Did you mean health?'),
        ("catalog members", 'There is no command "catalog members"'),
        ("xyz", 'There is no command "xyz"'),
        ("help xyz", 'There is no command "xyz"'),
        (
            "kv get -recursive a",
            "flag provided but not defined: -recursive. Did you mean -recurse?",
        ),
        ("kv get -xyz a", "flag provided but not defined: -xyz"),
        ("force-leave", "A single node name must be specified to force leave."),
    ],
)
def test_what_was_wrong_comes_last(run: Any, typed: str, last: str) -> None:
    assert run(*typed.split())[2].splitlines()[-1] == last


def test_words_that_people_try_lead_to_commands() -> None:
    assert not SUGGESTIONS.keys() & COMMANDS.keys()
    assert {
        meant.partition(" -")[0] for meant in SUGGESTIONS.values()
    } <= COMMANDS.keys()


@pytest.mark.parametrize("typed", ["", "kv", "kv get", "catalog nodes"])
def test_help_is_a_command_and_a_flag(run: Any, typed: str) -> None:
    words = typed.split()
    asked = run("help", *words)
    assert asked == run(*words, "-h") == run("-help", *words)
    assert asked == run(*words[:1], "help", *words[1:])
    assert (asked[0], asked[1][: 15 + len(typed)]) == (
        0,
        f"Usage: pyconsul {typed}"[:-1],
    )


def test_flags_before_the_command_are_told_so(run: Any) -> None:
    status, _, err = run("-stale", "kv", "get", "x")
    assert status == 1
    assert err.startswith("Invalid flags before the subcommand.")


@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_every_command_explains_itself(agent: Any, run: Any, name: str) -> None:
    status, out, err = run(*name.split(), "operand", "-h")
    assert (status, err, agent.asked) == (0, "", [])
    assert out.startswith(f"Usage: pyconsul {name}")


def test_a_bad_flag_shows_the_usage(agent: Any, run: Any) -> None:
    status, out, err = run("kv", "get", "-nope", "a")
    assert (status, out, agent.asked) == (1, "", [])
    assert err.startswith(
        "flag provided but not defined: -nope\nUsage: pyconsul kv get"
    )


def test_flags_after_an_operand_are_operands(agent: Any, run: Any) -> None:
    error = "Too many arguments (expected 1, got 2)\n"
    assert run("kv", "get", "a", "-stale") == (1, "", error)


def test_an_unknown_scheme_is_refused(
    agent: Any, run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CONSUL_HTTP_ADDR", "ftp://x")
    error = "Error connecting to Consul agent: Unknown protocol scheme: ftp\n"
    assert run("kv", "get", "a") == (1, "", error)


def test_an_agent_that_is_down_is_told(agent: Any, run: Any) -> None:
    agent.down = True
    assert run("kv", "get", "a")[2].startswith("Error querying Consul agent: ")
    assert run("members")[2].startswith("Error retrieving members: ")
    assert run("kv", "put", "a")[2].startswith("Error! Failed writing data: ")


def test_the_token_is_sent(
    agent: Any, run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", "from-environment")
    run("kv", "get", "a")
    run("kv", "get", "-token=from-flag", "a")
    tokens = [headers["X-Consul-Token"] for _, _, headers in agent.asked]
    assert tokens == ["from-environment", "from-flag"]


@pytest.mark.parametrize("word", ["version", "--version", "-v"])
def test_version(run: Any, word: str) -> None:
    status, out, _ = run(word)
    assert (status, out.splitlines()[0]) == (0, "Consul v1.22.0")


def test_version_in_an_unknown_format_fails(run: Any) -> None:
    assert run("version", "-format=xml") == (1, "", "Unknown format: xml\n")
    assert '\n   "RPC": {' in run("version", "-format=json")[1]


def test_click_runs_the_commands_too(agent: Any) -> None:
    agent.answer("GET /v1/kv/a?raw", b"x")
    runner = CliRunner()
    assert runner.invoke(PYCONSUL, ["kv", "get", "a"]).exit_code == 0
    assert runner.invoke(PYCONSUL, ["kv", "get", "b"]).exit_code == 1
    agent.answer("GET /v1/agent/members?segment=_all", [])
    assert runner.invoke(PYCONSUL, ["members"]).exit_code == 2
    shown = runner.invoke(PYCONSUL, ["kv", "get", "--help"])
    assert (shown.exit_code, shown.output[:16]) == (0, "Usage: pyconsul ")


def test_who_has_no_reader_ends_by_the_signal_for_that() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as output:
        command = [sys.executable, "-m", "pyconsul.cli.main", "version"]
        done = subprocess.run(command, stdout=output, stderr=subprocess.PIPE)
    assert (done.returncode, done.stderr) == (-signal.SIGPIPE, b"")


def test_reading_a_key_imports_nothing_slow() -> None:
    heavy = "asyncio dataclasses httpx json msgspec ssl"
    code = (
        "import sys, pyconsul.cli.main, pyconsul.cli.commands.kv.get\n"
        f"print(sorted(set({heavy.split()}) & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-S", "-c", code],
        capture_output=True,
        text=True,
        check=True,
        env={"PYTHONPATH": ":".join(path for path in sys.path if path)},
    )
    assert done.stdout == "[]\n"


@pytest.mark.parametrize(
    "tool",
    [
        "watch",
        "watch alerts",
        "exec",
        "lock",
        "kv sync",
        "snapshot agent",
        "external-checks",
    ],
)
def test_a_tools_help_starts_with_an_example_and_the_token(run, tool):
    usage = run(*tool.split(), "--help")[1].partition("Command Options")[0]
    assert f"$ pyconsul {tool} " in usage
    assert "-token-file=PATH or set CONSUL_HTTP_TOKEN" in usage
