"""Commands run even if ``SHELL`` is the login shell of a service account."""

import subprocess

import pytest

from pyconsul_support.platform.shell import user_argv


@pytest.mark.parametrize("shell", ["/usr/sbin/nologin", "/bin/false", "/bin/true", ""])
def test_a_shell_that_runs_nothing_is_replaced(monkeypatch, shell):
    monkeypatch.setenv("SHELL", shell)
    assert subprocess.check_output(user_argv("echo $((6*7))")) == b"42\n"


def test_any_other_shell_is_used(monkeypatch):
    monkeypatch.setenv("SHELL", "/opt/fish")
    assert user_argv("true") == ["/opt/fish", "-c", "true"]
