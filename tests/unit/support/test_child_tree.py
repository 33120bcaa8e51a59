"""Which processes belong to a child, for scripts that real shells run."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys

import anyio
import polling
import psutil
import pytest
from system_features import is_gone, needs_proc

from pyconsul_client.process import Child
from pyconsul_support.platform import watchdog
from pyconsul_support.platform.shell import _SHELLS
from pyconsul_support.platform.watchdog import ChildTree

pytestmark = needs_proc
RECORD = "echo $$ > pid; exec sleep 120"
HELPER = f"sh -c '{RECORD}'"
HANDLING = (
    f'{sys.executable} -IS -c "import os, signal, time\n'
    "for number in 2, 3: signal.signal(number, print)\n"
    "print(os.getpid(), file=open('pid', 'w'), flush=True); time.sleep(120)\""
)
"""Its handlers hide that it is a background job."""
BELONGS = {
    "a command with its own group": f"timeout 1h {HELPER}",
    "a job with its own group": f"timeout 1h {HELPER} & sleep 120",
    "a foreground command with its own session": f"setsid {HELPER}",
    "a nested command": 'timeout 1h sh -c "setsid sh record; exit"',
    "a command of a subshell": f"(cd .; setsid {HELPER}; exit)",
    "an only job that handles both signals": f"setsid {HANDLING} & wait",
}
STAYS_OUT = {
    "an only job": f"setsid {HELPER} & wait",
    "a job before the application": f"sleep 120 & setsid {HANDLING} & sleep 120",
    "a job after the application": f"sleep 120 & setsid {HANDLING} & wait",
    "a job of a sourced function": ". ./library; detach; wait",
    "a job that is a list": f"cd . && setsid {HELPER} & sleep 120",
    "a job that is a function": f"job() {{ setsid {HELPER}; :; }}; job & wait",
    "a job with a subshell": f"{{ (cd .; setsid {HELPER}; :); :; }} & wait",
    "a forked command": f"setsid --fork {HANDLING}; sleep 120",
    "another program's command": f"timeout 1h setsid {HELPER}",
}


@pytest.fixture
def run(tmp_path):
    """Start a program in its own session; return it, and the process in ``pid``."""
    (tmp_path / "record").write_text(RECORD)
    (tmp_path / "library").write_text(f"detach() {{ setsid {HELPER} & }}")
    started = []

    def reset_signals():  # pytest itself can be a background job.
        for number in (signal.SIGINT, signal.SIGQUIT):
            signal.signal(number, signal.SIG_DFL)

    def start(*argv):
        options = {"start_new_session": True, "preexec_fn": reset_signals}
        started.append(child := psutil.Popen(argv, cwd=tmp_path, **options))
        read = (tmp_path / "pid").read_text
        pid = polling.until(lambda: int(read()), ignored=(OSError, ValueError))
        started.extend([psutil.Process(pid), *child.children(recursive=True)])
        return child, pid

    yield start
    with contextlib.suppress(psutil.Error):
        started += started[0].children(recursive=True)
    for each in started:
        with contextlib.suppress(psutil.Error):
            each.kill()
    started[0].wait()


@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize("name", [*BELONGS, *STAYS_OUT])
def test_the_rule(run, shell, name):
    child, pid = run(shell, "-c", (BELONGS | STAYS_OUT)[name] + "; exit")
    found = ChildTree(child.pid).scan()
    assert (child.pid in found, pid in found) == (True, name in BELONGS)


def test_the_whole_tree_includes_a_detached_job(run):
    child, pid = run("sh", "-c", STAYS_OUT["an only job"])
    assert pid in ChildTree(child.pid, is_whole=True).scan()


def test_a_process_that_was_left_out_stays_out(run):
    child, pid = run("sh", "-c", STAYS_OUT["a job after the application"])
    assert pid not in (tree := ChildTree(child.pid)).scan()
    (application,) = (each for each in child.children() if each.pid != pid)
    application.kill()
    polling.until(lambda: is_gone(application.pid))
    assert pid not in tree.scan()
    assert pid in ChildTree(child.pid).scan()


@pytest.mark.parametrize("is_stopping", [False, True])
def test_the_orphan_of_a_finished_command_belongs_only_during_a_stop(run, is_stopping):
    child, pid = run("sh", "-c", "timeout 1h sh -c 'sh record & wait'; sleep 120")
    assert pid in (tree := ChildTree(child.pid)).scan()
    command = psutil.Process(os.getpgid(pid))
    psutil.Process(pid).parent().kill()
    polling.until(lambda: is_gone(command.pid))
    assert (pid in tree.scan(is_stopping=is_stopping)) == is_stopping


@pytest.fixture
def under_su(run, tmp_path):
    """Run a script as another user, because ``su`` gives root no new session."""
    if os.getuid() != 0:
        pytest.skip("su needs root")
    tmp_path.chmod(0o777)
    return lambda text: run("su", "nobody", "--shell", shutil.which("bash"), "-c", text)


def test_the_command_of_su_belongs_although_bash_ignores_sigquit(under_su):
    child, pid = under_su(f"{HELPER}; exit")
    assert os.getsid(pid) != child.pid
    assert pid in ChildTree(child.pid).scan()


def test_only_the_group_is_known_without_proc(run, monkeypatch):
    child, _ = run("sh", "-c", BELONGS["a command with its own group"] + "; exit")
    monkeypatch.setattr(os, "readlink", lambda _: "the PID in another namespace")
    assert ChildTree(child.pid).scan() == {}


@pytest.mark.parametrize(
    "step", ["timeout 1h sh step", "su nobody -s /bin/sh -c '. ./step'"]
)
def test_a_step_in_another_group_can_finish_its_cleanup(tmp_path, step):
    if step.startswith("su") and os.getuid() != 0:
        pytest.skip("su needs root")
    tmp_path.chmod(0o777)
    (tmp_path / "step").write_text(
        "trap 'trap \"\" TERM; sleep .3; : > cleaned; exit' TERM\n"
        ": > ready; while :; do sleep .05; done"
    )
    argv = "sh", "-c", f"{step}; exit"
    child = Child(argv, cwd=str(tmp_path), stderr=subprocess.DEVNULL)
    polling.until((tmp_path / "ready").exists)
    assert anyio.run(child.stop, signal.SIGTERM, 60) == -signal.SIGTERM
    assert (tmp_path / "cleaned").exists()


@pytest.mark.parametrize(
    ("script", "number", "is_whole", "is_sent"),
    [
        (RECORD, signal.SIGTERM, False, False),
        (RECORD, signal.SIGTERM, True, True),
        (RECORD, signal.SIGHUP, False, True),
        (f"{HELPER}; exit", signal.SIGTERM, False, True),
    ],
)
def test_a_program_gets_a_stop_signal_only_from_su(
    under_su, monkeypatch, script, number, is_whole, is_sent
):
    child, pid = under_su(script)
    polling.until(lambda: psutil.Process(pid).cmdline()[:1] == ["sleep"])
    tree, sent = ChildTree(child.pid, is_whole=is_whole), []
    groups = set(tree.scan().values())
    with monkeypatch.context() as patch:  # Two real signals can merge into one.
        patch.setattr(os, "killpg", lambda group, _: sent.append(group))
        tree.send(groups, number)
    assert (child.pid in sent, os.getpgid(pid) in sent) == (True, is_sent)


def test_a_step_gets_the_signal_if_su_has_already_ended_its_shell(under_su):
    child, pid = under_su(f"{HELPER}; exit")
    tree, shell = ChildTree(child.pid), psutil.Process(os.getpgid(pid))
    groups = set(tree.scan().values()) - {child.pid}
    child.suspend()  # It must not exit with its shell.
    shell.kill()
    polling.until(lambda: is_gone(shell.pid))
    tree.send(groups, signal.SIGTERM)
    polling.until(lambda: is_gone(pid))


def test_the_watchdog_and_the_tools_recognize_the_same_shells():
    # The watchdog runs as an isolated script, so it cannot import the other list.
    assert {name.decode() for name in watchdog._SHELLS} == _SHELLS
