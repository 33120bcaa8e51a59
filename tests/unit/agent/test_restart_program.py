"""The successor is the program that an ordinary start would run."""

import os
import sys

import pytest

from pyconsul.agent.restart.program import _installed_command


@pytest.fixture(params=["archive", "single file"])
def start(request, tmp_path, monkeypatch):
    """Returns the successor of the release ``old``, if it was started by a path."""
    program = tmp_path / "old/bin/pyconsul"
    program.parent.mkdir(parents=True)
    program.touch(0o755)
    (tmp_path / "other").touch(0o755)
    (tmp_path / "current").symlink_to("old")
    monkeypatch.chdir(tmp_path)

    def start(path):
        with monkeypatch.context() as patch:
            if request.param == "archive":
                patch.setattr(sys.modules["__main__"], "LAUNCHER", path, raising=False)
                path = str(tmp_path / "old/runtimes/1-a/scripts/pyconsul")
            else:
                patch.setattr(sys, "executable", "/proc/self/exe")
                patch.setattr(os, "readlink", lambda _: str(program))
            patch.setattr(sys, "argv", [path, "agent"])
            successor, argument = _installed_command()
        assert argument == "agent"
        return os.path.relpath(successor) if os.path.isabs(successor) else None

    return start


def test_a_link_stays_unresolved(start, tmp_path):
    path = "current/bin/pyconsul"
    assert start(path) == start(str(tmp_path / path)) == path


@pytest.mark.parametrize("path", ["", "a-title", "./other"])
def test_a_name_that_is_not_this_program_is_ignored(start, path):
    assert start(path) == "old/bin/pyconsul"


def test_a_descriptor_is_ignored(start):
    with open("old/bin/pyconsul") as file:
        assert start(f"/dev/fd/{file.fileno()}") == "old/bin/pyconsul"
