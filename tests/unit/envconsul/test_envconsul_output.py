"""``-format``: what the programs that read it get, by their grammars and themselves."""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import socketserver
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from pyconsul_envconsul.cli import main
from pyconsul_envconsul.output import render
from pyconsul_envconsul.runner import Runner
from pyconsul_support.runtime.exits import ToolError

LETTERS = "'\"`$\\\n\t #!~=:?{n"
VALUES = (
    "".join(one) for n in range(4) for one in itertools.product(LETTERS, repeat=n)
)
VARIABLES = {f"V{at}": value for at, value in enumerate(VALUES)}
GENERATOR = Path(
    "/usr/lib/systemd/user-environment-generators/30-systemd-environment-d-generator"
)


def written(form: str, variables: dict[str, str]) -> tuple[str, list[str]]:
    """Return the file of variables, and what was complained of."""
    told: list[str] = []
    data = {name.encode(): value.encode() for name, value in variables.items()}
    return render(data, form, told.append).decode(), told


def unescaped(text: str, escapes: dict[str, str]) -> str:
    """Return text without the backslashes that mean something."""
    return re.sub(r"\\(.)", lambda m: escapes.get(m[1], m[0]), text, flags=re.DOTALL)


def by_systemd(text: str) -> dict[str, str]:
    """Read as systemd.exec(5) says; a value is in quotes as a whole, or not."""
    found: dict[str, str] = {}
    while text:
        name, _, text = text.partition("=")
        pattern = r"'([^']*)'\n" if text[0] == "'" else r'"((?:[^"\\]|\\.)*)"\n'
        if text[0] not in "'\"":
            pattern = r"([^\n'\"\\ ]*)\n"
        match = re.match(pattern, text, re.DOTALL)
        assert match, (name, text[:80])
        is_double = text[0] == '"'
        escapes = {"\n": "", **{c: c for c in '"\\`$'}}
        found[name] = unescaped(match[1], escapes) if is_double else match[1]
        text = text[match.end() :]
    return found


def by_compose(text: str) -> dict[str, str]:
    """Read as Compose's "Syntax for environment files" says."""
    found: dict[str, str] = {}
    while text:
        name, _, text = text.partition("=")
        quote = text[0] if text[0] in "'\"" else ""
        inside = rf"((?:[^{quote}\\]|\\.)*)"
        pattern = f"{quote}{inside}{quote}\n" if quote else r"([^\n $#'\"]*)\n"
        match = re.match(pattern, text, re.DOTALL)
        assert match, (name, text[:80])
        escapes = {"'": "'"} if quote == "'" else {}
        if quote == '"':
            assert not re.search(r"(?<!\\)(\\\\)*\$", match[1]), "a variable is put in"
            escapes = {"n": "\n", "r": "\r", "t": "\t", **{c: c for c in '"\\$'}}
        found[name] = unescaped(match[1], escapes)
        text = text[match.end() :]
    return found


def environment_of(shell: str, script: str, folder: Path) -> dict[str, str]:
    """Return the variables of ours that a shell has after a script."""
    (folder / "script").write_text(script)
    done = subprocess.run(
        [shell, "-c", "set -a; . ./script; exec env -0"],
        cwd=folder,
        env={"PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stderr == ""
    pairs = (one.split("=", 1) for one in done.stdout.split("\0") if one)
    return {name: value for name, value in pairs if name in VARIABLES}


@pytest.mark.parametrize("shell", ["sh", "bash", "zsh"])
@pytest.mark.parametrize("form", ["dotenv", "export"])
def test_shells_read_what_was_written(form: str, shell: str, tmp_path: Path) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"no {shell}")
    text, _ = written(form, VARIABLES)
    assert environment_of(shell, text, tmp_path) == VARIABLES


@pytest.mark.parametrize("form", ["dotenv", "systemd"])
def test_systemd_reads_what_was_written(form: str) -> None:
    assert by_systemd(written(form, VARIABLES)[0]) == VARIABLES


@pytest.mark.skipif(not GENERATOR.exists(), reason="no environment.d of systemd")
@pytest.mark.parametrize("form", ["dotenv", "systemd"])
def test_systemds_own_reader_agrees(form: str, tmp_path: Path) -> None:
    # There, other than in an EnvironmentFile=, a $ puts in another variable, and a
    # variable without a value is none.
    variables = {
        name: value for name, value in VARIABLES.items() if value and "$" not in value
    }
    folder = tmp_path / "environment.d"
    folder.mkdir()
    (folder / "a.conf").write_text(written(form, variables)[0])
    done = subprocess.run(
        [GENERATOR],
        env={"XDG_CONFIG_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stderr == ""
    escapes = {"n": "\n", "t": "\t", **{c: c for c in '"\\`'}}
    pairs = (line.split("=", 1) for line in done.stdout.splitlines())
    found = {name: re.sub('^"(.*)"$', r"\1", value) for name, value in pairs}
    assert {name: unescaped(found[name], escapes) for name in variables} == variables


def test_compose_reads_what_was_written_or_we_say_so() -> None:
    text, told = written("dotenv", VARIABLES)
    found = by_compose(text)
    wrong = {name for name, value in VARIABLES.items() if found[name] != value}
    assert wrong == {line.partition(":")[0] for line in told}
    assert all("`" in VARIABLES[name] for name in wrong)


@pytest.fixture
def docker(tmp_path: Path) -> Iterator[Callable[[str], dict[str, str]]]:
    """Docker's client, before a daemon that only notes what it is asked to make."""
    asked: list[list[str]] = []

    class Daemon(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            length = int(self.headers["Content-Length"])
            asked.append(json.loads(self.rfile.read(length))["Env"])
            self.answer(201, b'{"Id": "x", "Warnings": []}')

        def do_HEAD(self) -> None:
            self.answer(200, b"")

        def answer(self, status: int, body: bytes) -> None:
            self.send_response(status)
            self.send_header("Api-Version", "1.41")
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if body:
                self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            pass

    def read(text: str) -> dict[str, str]:
        (tmp_path / "vars").write_text(text)
        subprocess.run(
            ["docker", "create", "--pull=never", "--env-file=vars", "image"],
            cwd=tmp_path,
            env={
                "PATH": os.environ["PATH"],
                "DOCKER_HOST": f"unix://{tmp_path}/daemon",
                "DOCKER_CONFIG": str(tmp_path),
            },
            capture_output=True,
            check=True,
        )
        return dict(one.split("=", 1) for one in asked.pop())

    with socketserver.ThreadingUnixStreamServer(f"{tmp_path}/daemon", Daemon) as daemon:
        thread = threading.Thread(target=daemon.serve_forever)
        thread.start()
        yield read
        daemon.shutdown()
        thread.join()


@pytest.mark.skipif(shutil.which("docker") is None, reason="no docker")
def test_docker_reads_what_was_written(
    docker: Callable[[str], dict[str, str]],
) -> None:
    single = {name: value for name, value in VARIABLES.items() if "\n" not in value}
    assert docker(written("docker", single)[0]) == single
    plain = {"A": "", "B": "http://a.b:80/c?d=1", "C": "a,b@c%d+e=f"}
    assert docker(written("dotenv", plain)[0]) == plain


@pytest.mark.parametrize(
    ("name", "value", "forms"),
    [
        (b"LATIN", b"caf\xe9", "docker dotenv systemd"),
        (b"A", "\ufffe".encode(), "dotenv systemd"),
        (b"A", "\U0010ffff".encode(), "dotenv systemd"),
        (b"LONG", b"x" * 70_000, "docker"),
        (b"A", b"x\r", "docker"),
        (b"A", b"x\ny", "docker"),
        (b"A", b"x\0y", "docker dotenv export systemd"),
        (b"x;touch pwned;y", b"1", "docker dotenv export systemd"),
        (b"a\nB", b"1", "docker dotenv export systemd"),
        (b"UTF", "café".encode(), ""),
    ],
    ids=lambda given: ascii(given)[:20],
)
def test_a_variable_that_a_format_cannot_represent_is_an_error(name, value, forms):
    for form in ("docker", "dotenv", "export", "json", "systemd"):
        variables = {b"GOOD": b"1", name: value}
        if form in forms.split():
            with pytest.raises(ToolError, match=re.escape(repr(name.decode()))):
                render(variables, form, pytest.fail)
        else:
            assert b"GOOD" in render(variables, form, pytest.fail)


@pytest.mark.parametrize(
    ("terminal", "shown"), [(True, b"A='\\x1b[2J\n'\n"), (False, b"A='\x1b[2J\n'\n")]
)
def test_values_do_not_steer_a_terminal(
    *,
    terminal: bool,
    shown: bytes,
    monkeypatch: pytest.MonkeyPatch,
    capfdbinary: pytest.CaptureFixture[bytes],
) -> None:
    monkeypatch.setattr(Runner, "fetch_variables", lambda _: {b"A": b"\x1b[2J\n"})
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    assert main(["-prefix=app", "-format=dotenv"]) == 0
    assert capfdbinary.readouterr().out == shown
