"""The first ``make`` in a clone, with scripts in the place of the interpreters."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

PYTHON = """#!/bin/sh
case $1$2 in
-c*) exit {is_old} ;;
-mvenv) mkdir -p $3/bin; cp $0 $3/bin/python; touch $3/pyvenv.cfg ;;
-mpip) exit {pip_status} ;;
esac
"""


@pytest.fixture
def clone(tmp_path):
    shutil.copy(Path(__file__).parents[3] / "Makefile", tmp_path)
    (tmp_path / "pyproject.toml").touch()
    (tmp_path / "bin").mkdir()
    for name in ("cp", "echo", "make", "mkdir", "rm", "sed", "touch"):
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    install(tmp_path / "bin/python3", is_old=1)
    return tmp_path


def install(path, is_old=0, pip_status=0):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(PYTHON.format(is_old=is_old, pip_status=pip_status))
    path.chmod(0o755)
    return path.read_text()


def make(clone, *settings, venv=".venv"):
    argv, env = ["make", f"{venv}/.runtime", *settings], {"PATH": f"{clone}/bin"}
    return subprocess.run(argv, cwd=clone, env=env, capture_output=True, text=True)


def test_without_a_supported_python_one_line_says_what_to_install(clone):
    done = make(clone)
    [line] = (done.stdout + done.stderr).splitlines()
    assert done.returncode != 0
    assert "needs Python 3.14 or later" in line
    assert not (clone / ".venv").exists()


def test_a_newer_python_is_found_and_replaces_an_old_environment(clone):
    install(clone / ".venv/bin/python", is_old=1)
    (clone / ".venv/pyvenv.cfg").touch()
    newer = install(clone / "bin/python3.15")
    assert make(clone).returncode == 0
    assert (clone / ".venv/bin/python").read_text() == newer


def test_a_failed_attempt_does_not_defeat_the_next(clone):
    install(clone / "bin/python3.14", pip_status=1)
    install(clone / "bin/other")
    assert make(clone).returncode != 0
    assert not (clone / ".venv").exists()
    assert make(clone, "PYTHON=other").returncode == 0


@pytest.mark.parametrize("venv", ["own", ".venv"])
def test_a_failed_attempt_keeps_the_users_directory_and_link(clone, venv):
    install(clone / "bin/python3.14", pip_status=1)
    (clone / "own").mkdir()
    (clone / "own/data").touch()
    (clone / ".venv").symlink_to("own")
    assert make(clone, f"VENV={venv}", venv=venv).returncode != 0
    assert (clone / ".venv/data").exists()


def test_a_failed_update_keeps_an_existing_environment(clone):
    install(clone / ".venv/bin/python", pip_status=1)
    (clone / ".venv/pyvenv.cfg").touch()
    assert make(clone).returncode != 0
    assert (clone / ".venv/bin/python").exists()


def test_help_lists_the_everyday_targets_first_and_installs_nothing(clone):
    env = {"PATH": f"{clone}/bin"}
    text = subprocess.check_output(["make", "help"], cwd=clone, env=env, text=True)
    targets = re.findall(r"(?m)^  make (\S+)", text)
    assert targets[:6] == ["demo", "test", "lint", "format", "docs", "e2e"]
    assert "soak" in targets
    assert not (clone / ".venv").exists()


def test_make_without_a_target_runs_the_tests(clone):
    install(clone / "bin/python3.14")
    env = {"PATH": f"{clone}/bin"}
    text = subprocess.check_output(["make", "-n"], cwd=clone, env=env, text=True)
    assert "tests/run_fast.py" in text
