"""Completion as ``pyconsul completion install`` gives it to each shell."""

from __future__ import annotations

import os
import pty
import re
import select
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import polling
import pytest
from scale import sampled

from pyconsul.cli.main import COMMANDS
from pyconsul_client import completion

BIN = Path(sys.executable).parent
TOP = sorted({one.split()[0] for one in COMMANDS})
CASES = [
    ("k", ["keygen", "keyring", "kv"]),
    ("operator raft l", ["list-peers"]),
    ("kv get -stale -re", ["-recurse"]),
    ("agent -dev -config-format ", ["hcl", "json"]),
    ("", TOP),
]
ZSH = """\
PROMPT=
compadd() {{
    local -a hits
    # With these options nothing is added: somebody only asks.
    if [[ " $@ " != *" -"[OAD]" "* ]]; then
        builtin compadd -O hits "$@"
        (( $#hits )) && print -rl -- "${{(@)hits}}" >>{found}
    fi
    builtin compadd "$@"
}}
zle-line-init() {{ : >{ready} }}
zle -N zle-line-init
"""
PATIENCE_S = 40.0


def home(shell: str, folder: Path, monkeypatch: pytest.MonkeyPatch, run: Any) -> None:
    """Install completion in a home of its own, which programs then have."""
    for name in ("XDG_DATA_HOME", "XDG_CONFIG_HOME", "ZDOTDIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(folder))
    monkeypatch.setenv("SHELL", f"/bin/{shell}")
    monkeypatch.setenv("PATH", f"{BIN}:{os.environ['PATH']}")
    assert run("completion", "install")[0] == 0


def output(*argv: str, folder: Path) -> list[str]:
    done = subprocess.run(argv, capture_output=True, text=True, check=True, cwd=folder)
    assert done.stderr == ""
    return done.stdout.splitlines()


@pytest.mark.skipif(shutil.which("bash") is None, reason="no bash")
@pytest.mark.parametrize(("typed", "expected"), CASES)
def test_bash_completes(
    typed: str, expected: list[str], tmp_path: Path, monkeypatch: Any, run: Any
) -> None:
    home("bash", tmp_path, monkeypatch, run)
    words = ["pyconsul", *typed.split(" ")]
    script = (
        '. ~/.bashrc; COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1)); '
        "_pyconsul_completion pyconsul; printf '%s\\n' \"${COMPREPLY[@]}\""
    )
    assert output("bash", "-c", script, "bash", *words, folder=tmp_path) == expected


@pytest.mark.skipif(shutil.which("fish") is None, reason="no fish")
@pytest.mark.parametrize(
    ("typed", "expected"),
    sampled([*CASES, ("agent -config-format=h", ["-config-format=hcl"])], 1, -1),
)
def test_fish_completes(
    typed: str, expected: list[str], tmp_path: Path, monkeypatch: Any, run: Any
) -> None:
    home("fish", tmp_path, monkeypatch, run)
    shown = output("fish", "-c", f"complete -C 'pyconsul {typed}'", folder=tmp_path)
    assert sorted(line.split("\t")[0] for line in shown) == expected


def zsh_offers(typed: str, folder: Path) -> list[str]:
    """Type words and a tab into an interactive zsh; return what it offers."""
    found, done, ready = folder / "found", folder / "done", folder / "ready"
    with (folder / ".zshrc").open("a") as file:
        file.write(ZSH.format(found=found, ready=ready))
    ours, theirs = pty.openpty()
    shell = subprocess.Popen(
        ["zsh", "-i"],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        cwd=folder,
        env={"PATH": os.environ["PATH"], "TERM": "dumb", "HOME": str(folder)},
        start_new_session=True,
    )
    os.close(theirs)
    shown = bytearray()

    def until(mark: Path) -> None:
        def exists() -> bool:
            if select.select([ours], [], [], 0)[0]:
                shown.extend(os.read(ours, 65536))
            return mark.exists()

        polling.until(exists, lambda: shown.decode(errors="replace"), PATIENCE_S)

    try:
        # Only the line editor takes a tab and Ctrl-U for what they are.
        until(ready)
        # The tab, then the line is thrown away, and another one is run.
        os.write(ours, f"pyconsul {typed}\t\x15: >{done}\n".encode())
        until(done)
    finally:
        shell.kill()
        shell.wait()
        os.close(ours)
    return sorted(found.read_text().splitlines()) if found.exists() else []


@pytest.mark.skipif(shutil.which("zsh") is None, reason="no zsh")
@pytest.mark.parametrize(
    ("typed", "expected"),
    sampled([*CASES, ("agent -config-format=h", ["-config-format=hcl"])], -1),
)
def test_zsh_completes(
    typed: str, expected: list[str], tmp_path: Path, monkeypatch: Any, run: Any
) -> None:
    home("zsh", tmp_path, monkeypatch, run)
    assert zsh_offers(typed, tmp_path) == expected


def test_installing_twice_adds_one_line(
    tmp_path: Path, monkeypatch: Any, run: Any
) -> None:
    (tmp_path / ".bashrc").write_text("alias ll='ls -l'")
    home("bash", tmp_path, monkeypatch, run)
    home("bash", tmp_path, monkeypatch, run)
    first, second = (tmp_path / ".bashrc").read_text().splitlines()
    assert (first, second.count("completion.bash")) == ("alias ll='ls -l'", 2)


def test_the_tools_are_completed_too(run: Any) -> None:
    status, out, _ = run("completion", "show", "bash")
    assert status == 0
    for name in ("envconsul", "pyconsul-replicate", "pyconsul-template"):
        assert re.search(rf"^ *complete .* {name};?$", out, re.MULTILINE), name


def test_a_shell_that_has_no_completion_is_told(run: Any) -> None:
    status, out, err = run("completion", "install", "tcsh")
    assert (status, out) == (1, "")
    assert err == "Unsupported shell 'tcsh': specify one of bash, zsh, fish\n"


def offered(monkeypatch: Any, run: Any, typed: str) -> list[str]:
    words = ["pyconsul", *typed.split(" ")]
    monkeypatch.setenv("_PYCONSUL_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", " ".join(words))
    monkeypatch.setenv("COMP_CWORD", str(len(words) - 1))
    status, out, err = run()
    assert (status, err) == (0, "")
    return out.split()


def test_values_are_those_of_the_agent(agent: Any, monkeypatch: Any, run: Any) -> None:
    def request(*asked: Any, options: Any, timeout: float) -> Any:
        return agent.request(*asked, options=options)

    monkeypatch.setattr(completion, "request", request)
    agent.answer("GET /v1/kv/a?keys&separator=/", ["app/"])
    agent.answer("GET /v1/kv/app/?keys&separator=/", ["app/x", "app/y/"])
    assert offered(monkeypatch, run, "kv get a") == ["plain,app/x", "plain,app/y/"]
    agent.answer("GET /v1/catalog/services?dc=dc2", {"web": [], "db": []})
    typed = "catalog nodes -datacenter dc2 -service "
    assert offered(monkeypatch, run, typed) == ["plain,db", "plain,web"]
    agent.down = True
    assert offered(monkeypatch, run, typed) == []
