"""What a new user tries first. ``make test-posix`` runs this under ``reduced.py``."""

import os
import pty
import resource
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import readme_examples
from polling import until
from system_features import can_bind
from typed_docs import ROOT, typed

from pyconsul.testing import run_agent

PYCONSUL = str(Path(sys.executable).with_name("pyconsul"))
AGENT = "pyconsul agent -dev {} > agent.log &\npyconsul wait\n"


@pytest.fixture(autouse=True)
def _the_environment_is_reduced():
    assert not os.listdir("/proc")
    assert not hasattr(os, "memfd_create")
    assert not can_bind("127.0.0.2")
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == 256
    assert len(tempfile.gettempdir()) > 103


def output_of(directory, script):
    done = typed(directory, script, is_isolated=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


def test_the_demo_updates_haproxy():
    if not shutil.which("haproxy"):
        pytest.skip("haproxy is not installed")
    output = output_of(ROOT, "make demo ARGS=")
    assert "requests through HAProxy were served by web-1, web-3" in output
    assert "ms; reloads: 0" in output
    assert "ms; reloads: 1" in output


def test_without_haproxy_the_demo_says_what_to_install_and_shows_the_files():
    code = "import run, shutil; shutil.which = lambda *_, **__: None; exit(run.main())"
    output = output_of(ROOT / "demo", f"python -c '{code}'")
    assert "brew install haproxy" in output
    assert "-  server web-2" in output


def test_the_readme_examples_work(tmp_path):
    output = output_of(tmp_path, readme_examples.commands(with_cluster=False))
    readme_examples.check_single_agent(output)


@pytest.mark.parametrize("psutil_works", [True, False])
def test_the_tools_run_commands(tmp_path, monkeypatch, psutil_works):
    if not psutil_works:
        monkeypatch.delenv("REDUCED_POSIX_PROCFS")
    check = 'check { name = "c", args = ["true"], interval = "1s" }'
    flags = f"-enable-script-checks -hcl='{check}'"
    script = """
        pyconsul kv put app/a 1
        echo '{{ key("app/a") }}' > in.j2
        pyconsul-template -once -reap -template 'in.j2:out:echo rendered $(cat out)'
        envconsul -prefix app sh -c 'exit 7' || echo envconsul $?
        pyconsul lock -child-exit-code job 'sleep 0.5; echo locked'
        pyconsul lock -child-exit-code job false || echo lock $?
        until_ok sh -c 'curl -s 127.0.0.1:8500/v1/agent/checks | grep passing'
    """
    output = output_of(tmp_path, AGENT.format(flags) + script)
    assert "rendered 1\nenvconsul 7\nlocked\nlock 2\n" in output


def test_the_child_of_lock_reads_the_terminal(tmp_path):
    terminal, device = pty.openpty()
    command = f"read line; echo $line > {tmp_path}/line; exit 3"
    with run_agent() as agent:
        flags = [f"-http-addr={agent.url}", "-pass-stdin", "-child-exit-code"]
        argv = ["setsid", "--ctty", PYCONSUL, "lock", *flags, "job", command]
        with subprocess.Popen(argv, stdin=device) as lock:
            try:
                os.write(terminal, b"typed\n")
                until(lambda: lock.poll() is not None, "lock exits")
            finally:
                lock.kill()
                os.close(terminal)
                os.close(device)
    assert lock.returncode == 2
    assert (tmp_path / "line").read_text() == "typed\n"
