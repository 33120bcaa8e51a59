"""The event loop of ``pyconsul lock`` adopts what the command has begun without it."""

import random
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import polling
import psutil
import pytest

pytestmark = pytest.mark.open_agent

LOCK = (sys.executable, "-m", "pyconsul.cli.main", "lock")
LOOP = "echo $$; while :; do sleep 0.02; done"


@pytest.fixture
def lock(agent, tmp_path):
    """Start the command. ``code`` first changes the module ``lock_start``."""
    started = []

    def start(*words, code=""):
        program = "from pyconsul_watch import lock_start as start\n"
        program += f"{code}\nfrom pyconsul.cli.main import program; program()"
        command = (sys.executable, "-c", program, "lock") if code else LOCK
        address = f"-http-addr=127.0.0.1:{agent.ports['http']}"
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        started.append(
            subprocess.Popen([*command, address, *words], cwd=tmp_path, **pipes)
        )
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


def read(agent, path):
    return agent.request("GET", path)[1] or []


def assert_free(agent):
    assert read(agent, "/v1/session/list") == read(agent, "/v1/kv/job/?recurse") == []


def ending(process):
    output = process.communicate(timeout=60)[0]
    return process.returncode, output


NEVER = "start.SHORT_S = 60; start.TIMEOUT_S = 6"
"""The loop starts only for a signal or a failure, however busy the machine is."""


@pytest.mark.parametrize("code", [NEVER, "start.SHORT_S = 0"])
def test_the_childs_status_and_the_cleanup(agent, lock, code):
    child = lock("job", "echo $CONSUL_LOCK_HELD", code=code)
    assert ending(child) == (0, "true\n")
    child = lock("-child-exit-code", "job", "exit 3", code=code)
    assert ending(child) == (2, "Error running handler: exit status 3\n")
    assert_free(agent)


@pytest.mark.parametrize("name", ["INT", "TERM"])
def test_a_signal_before_the_loop_reaches_the_child(agent, lock, name):
    script = f"exec 2>&-; trap '' TERM; trap 'echo {name}; exit 0' {name}; {LOOP}"
    process = lock("job", script, code=NEVER)
    process.stdout.readline()
    process.send_signal(signal.Signals[f"SIG{name}"])
    assert ending(process) == (0, f"{name}\n")
    assert_free(agent)


def test_no_child_starts_after_a_signal_during_the_attempt(agent, lock):
    code = """import signal
attempt = start.Mutex.attempt
def interrupted(*arguments):
    start.Mutex.attempt = attempt
    signal.raise_signal(signal.SIGTERM)
    return attempt(*arguments)
start.Mutex.attempt = interrupted"""
    error = "Shutdown triggered or timeout during lock acquisition\n"
    assert ending(lock("job", "echo started", code=code)) == (1, error)
    # The lock was released, so it has no lock delay.
    assert ending(lock("-skip-if-held", "job", "echo next")) == (0, "next\n")


@pytest.mark.parametrize("has_loop", [False, True])
def test_one_watchdog_ends_the_child_of_a_killed_holder(agent, lock, has_loop):
    process = lock("job", LOOP, code="" if has_loop else NEVER)
    child, holder = (
        psutil.Process(int(process.stdout.readline())),
        psutil.Process(process.pid),
    )
    polling.until(lambda: len(holder.children()) == 2, "a watchdog")
    if has_loop:  # Only the loop keeps a connection open.
        polling.until(holder.net_connections, "the loop")
    assert len(holder.children()) == 2
    process.kill()
    process.communicate(timeout=30)  # A surviving child keeps the pipe open.
    assert not child.is_running() or child.status() == psutil.STATUS_ZOMBIE


def test_an_adopted_lock_can_be_lost_and_a_waiter_leaves_no_session(agent, lock):
    first = lock("job", f"exec 2>&-; {LOOP}")
    first.stdout.readline()
    [session] = read(agent, "/v1/session/list")
    assert (session["TTL"], session["Behavior"]) == ("15s", "release")
    waiter = lock("job", "true")
    polling.until(lambda: len(read(agent, "/v1/session/list")) == 2, "two sessions")
    agent.put(
        f"/v1/kv/job/.lock?release={session['ID']}&flags=3304740253564472344", b""
    )
    assert "Lock lost, killing child" in ending(first)[1]
    assert ending(waiter) == (0, "")
    assert read(agent, "/v1/session/list") == []


def test_an_adopted_lock_is_watched_without_another_delay(agent, lock):
    """The start appears to be 8 s old, so a delay of 8 s has already passed."""
    code = """from pyconsul_client import locks
locks.BRIEF_S, start.TIMEOUT_S = 8, 6
start.boot_time_clock = lambda: locks.now() - 8"""
    process = lock("job", "exec 2>&-; echo; sleep 7.9; echo finished", code=code)
    process.stdout.readline()
    agent.request("DELETE", "/v1/kv/job/.lock")
    output = ending(process)[1]
    assert "Lock lost" in output
    assert "finished" not in output


def test_the_loop_repeats_a_failed_release(agent, lock):
    code = f"""{NEVER}
release = start.Mutex.release
async def fail(*_):
    start.Mutex.release = release
    raise start.ClientError("no leader")
start.Mutex.release = fail"""
    assert ending(lock("job", "echo once", code=code)) == (0, "once\n")
    assert ending(lock("-skip-if-held", "job", "echo next")) == (0, "next\n")
    assert_free(agent)


def test_jobs_of_any_length_never_overlap(agent, lock, tmp_path):
    def work(seed):
        generator = random.Random(seed)
        for _ in range(4):
            seconds = generator.choice([0, 0, 0.08, 0.12, 0.3])
            end = generator.choice(["true", "true", "false"])
            job = f"echo in >> log; sleep {seconds}; echo out >> log; {end}"
            assert ending(lock("job", job))[0] == (0 if end == "true" else 2)

    with ThreadPoolExecutor() as pool:
        list(pool.map(work, range(3)))
    assert (tmp_path / "log").read_text().split() == ["in", "out"] * 12
    assert read(agent, "/v1/session/list") == []


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.skipif(not shutil.which("setsid"), reason="needs setsid and timeout")
@pytest.mark.parametrize("launcher", ["timeout 90", "setsid --fork --wait timeout 90"])
@pytest.mark.parametrize("cause", ["loss", "SIGINT", "SIGHUP", "SIGKILL"])
def test_a_stop_reaches_other_process_groups(agent, lock, tmp_path, launcher, cause):
    (tmp_path / "step").write_text(f"exec 2>&-; trap ': >asked' TERM; {LOOP}")
    code = "import signal; signal.signal(signal.SIGHUP, signal.SIG_DFL)"
    process = lock(
        "job", f"{launcher} sh step; true", code=f"{code}; start.GRACE_S = 2"
    )
    step = psutil.Process(int(process.stdout.readline()))
    try:
        polling.until(lambda: len(psutil.Process(process.pid).children()) == 2)
        if cause == "loss":
            agent.request("DELETE", "/v1/kv/job/.lock")
        else:
            process.send_signal(signal.Signals[cause])
        polling.until(lambda: has_ended(step))
    finally:
        if not has_ended(step):
            step.kill()
    assert (tmp_path / "asked").exists()
    if cause == "SIGHUP":
        assert ending(process)[0] == -signal.SIGHUP
        assert_free(agent)


@pytest.mark.skipif(not shutil.which("setsid"), reason="needs setsid")
@pytest.mark.parametrize(
    ("trap", "expected"),
    [("sleep 0.5; echo trap >>log; kill $!; wait", "trap step"), ("exit", "step")],
)
def test_a_trap_gets_the_time_to_stop_its_job(lock, tmp_path, trap, expected):
    step = f"exec 2>&-; trap 'echo step >>log; exit' TERM; {LOOP}"
    (tmp_path / "step").write_text(step)
    process = lock("job", f"trap '{trap}' TERM; setsid sh step & wait")
    assert process.stdout.readline()
    process.terminate()
    ending(process)
    assert (tmp_path / "log").read_text().split() == expected.split()


@pytest.mark.skipif(not shutil.which("setsid"), reason="needs setsid")
@pytest.mark.parametrize(
    ("target", "remedy"),
    [("group", "let it forward the signal"), ("child", "set -signal-target=group")],
)
def test_a_slow_stop_does_not_suggest_the_current_setting(lock, target, remedy):
    launcher = "setsid" if target == "group" else ""
    script = f"trap : TERM; {launcher} sh -c '{LOOP}' & wait; wait"
    process = lock(f"-signal-target={target}", "job", script)
    assert process.stdout.readline()
    process.terminate()
    assert f"to avoid this delay, {remedy}" in ending(process)[1]


def test_a_long_wait_for_the_lock_is_reported(agent, lock):
    holder = lock("job", "echo held; exec sleep 60")
    holder.stdout.readline()
    code = "from pyconsul_watch import lock_run; lock_run.QUIET_WAIT_S = 0.1"
    assert ending(lock("-skip-if-held", "-try=2s", "job", "true", code=code)) == (0, "")
    waiter = lock("job", "true", code=code)
    assert waiter.stdout.readline().startswith("Waiting for the lock at job: ")
    holder.terminate()
    assert ending(waiter) == (0, "")


@pytest.mark.parametrize("limit", ["-n=1", "-n=2"])
def test_a_failed_job_fails_the_command(lock, limit):
    assert ending(lock(limit, "job", "exit 3"))[0] == 2
    assert ending(lock(limit, "-child-exit-code=false", "job", "exit 3"))[0] == 0


@pytest.mark.parametrize(
    ("flags", "status"), [("", 0), ("-child-exit-code", 2), ("-n=2", 0)]
)
def test_a_requested_stop_succeeds_by_default(lock, flags, status):
    process = lock(*flags.split(), "job", "echo; exec sleep 60")
    process.stdout.readline()
    process.terminate()
    assert ending(process)[0] == status


def destroy_session(agent):
    [session] = read(agent, "/v1/session/list")
    agent.request("PUT", f"/v1/session/destroy/{session['ID']}")


@pytest.mark.parametrize("limit", ["-n=1", "-n=2"])
def test_a_lost_lock_fails_although_the_job_exits_cleanly(agent, lock, limit):
    process = lock(limit, f"lost{limit}", f"trap 'exit 0' TERM; {LOOP}")
    process.stdout.readline()
    destroy_session(agent)
    assert ending(process)[0] == 2


UNWATCHED = """from pyconsul_client import locks
locks.BRIEF_S, start.SHORT_S = 60, 0"""


@pytest.mark.parametrize("code", [NEVER, UNWATCHED], ids=["no-loop", "loop"])
def test_the_release_reveals_an_unnoticed_loss(agent, lock, tmp_path, code):
    job = "echo; until [ -e end ]; do sleep 0.02; done"
    process = lock(tmp_path.name, job, code=code)
    process.stdout.readline()
    destroy_session(agent)
    (tmp_path / "end").touch()
    assert ending(process) == (2, "Lock lost before the child exited\n")


def test_a_release_without_a_response_is_not_a_loss(agent, lock):
    code = f"""{NEVER}
release = start.Mutex.release
async def time_out(*arguments):
    start.Mutex.release = release
    await release(*arguments)
    raise start.ClientError("timeout")
start.Mutex.release = time_out"""
    assert ending(lock("job", "echo once", code=code)) == (0, "once\n")


def test_the_token_flag_overrides_an_inherited_file_but_not_for_the_child(
    lock, monkeypatch
):
    monkeypatch.setenv("CONSUL_HTTP_TOKEN_FILE", "missing")
    monkeypatch.delenv("CONSUL_HTTP_TOKEN", raising=False)
    job = "env | grep ^CONSUL_HTTP_TOKEN"
    output = "CONSUL_HTTP_TOKEN_FILE=missing\n"
    assert ending(lock("-token=own", "job", job)) == (0, output)
