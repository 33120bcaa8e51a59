"""``pyconsul lock``: command lines that make no sense, and the guard."""

import signal
import subprocess
import sys
import time

import pytest
from client_stub import StubAgent
from watch_mains import lock_main

from pyconsul_support.platform import watchdog
from pyconsul_watch import guard


def run(capfd, *words):
    code = lock_main(list(words))
    out, err = capfd.readouterr()
    return code, out, err


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("", "Key prefix and child command must be specified\n"),
        ("a", "Key prefix and child command must be specified\n"),
        ("-n=0 a b", "Lock holder limit must be positive\n"),
        ("-timeout=-1s a b", "Timeout must be positive\n"),
        ("-try=-1s a b", "Timeout must be positive\n"),
        ("-monitor-retry=-1 a b", "Number for 'monitor-retry' must be >= 0\n"),
        ("-try=x a b", 'invalid value "x" for flag -try: parse error\nUsage: '),
        ("-http-addr=ftp://x a b", "Error connecting to Consul agent: Unknown prot"),
    ],
)
def test_commands_that_cannot_be(refused, words, text):
    assert refused(lock_main, words).startswith(text)


def test_an_empty_command_is_no_successful_job(capfd):
    assert lock_main(["jobs/backup", ""]) == 1
    assert "child command must be specified" in capfd.readouterr().err


def test_an_agent_that_refuses(capfd, monkeypatch):
    with StubAgent() as stub:
        monkeypatch.setenv("CONSUL_HTTP_ADDR", stub.address)
        stub.put("/v1/agent/self", b"Permission denied", status=403)
        refused = "Unexpected response code: 403 (Permission denied)\n"
        hint = (
            "Hint: the ACL token needs {} on the agent's node; check its policies and "
            "-token-file, -token or CONSUL_HTTP_TOKEN\n"
        )
        failed = f"Error querying Consul agent: {refused}"
        assert run(capfd, "a", "true")[2] == failed
        monkeypatch.setattr("_pytest.capture.EncodedFile.isatty", lambda _: True)
        assert run(capfd, "a", "true")[2] == failed + hint.format("agent:read")
        stub.put("/v1/agent/self", {})
        stub.put("/v1/session/create", b"Permission denied", status=403)
        code, out, err = run(capfd, "-verbose", "/a/", "true")
        failed = f"Lock acquisition failed: failed to create session: {refused}"
        assert (code, err) == (1, failed + hint.format("session:write"))
        assert out == "Setting up lock at path: a/.lock\nAttempting lock acquisition\n"


@pytest.fixture
def child():
    process = subprocess.Popen(["sleep", "60"], start_new_session=True)
    yield process
    process.kill()
    process.wait()


def guarding(child):
    return subprocess.Popen(
        [sys.executable, "-I", "-S", watchdog.__file__, str(child.pid), "2"],
        stdin=subprocess.PIPE,
    )


def test_the_guard_ends_the_child_of_a_keeper_that_is_gone(child):
    with guarding(child) as process:
        process.stdin.write(f"{guard.clock() + 60}\n".encode())
    assert child.wait(60) == -signal.SIGTERM


def test_the_guard_ends_the_child_of_a_keeper_that_is_silent(child):
    with guarding(child) as process:
        process.stdin.write(f"{guard.clock() + 0.01}\n".encode())
        process.stdin.flush()
        assert child.wait(60) == -signal.SIGTERM
        process.wait(60)


def test_the_guard_leaves_a_child_alone_when_told_so(child):
    with guarding(child) as process:
        process.stdin.write(f"{guard.clock() + 60}\n{guard.clock()}".encode())
        process.stdin.write(b"\ndone\n")
    assert child.poll() is None


def test_a_guarded_child_that_is_deaf_is_killed():
    code = "import signal; signal.signal(15, signal.SIG_IGN); print(flush=True);"
    with subprocess.Popen(
        [sys.executable, "-c", code + "signal.pause()"],
        start_new_session=True,
        stdout=subprocess.PIPE,
    ) as deaf:
        deaf.stdout.readline()
        began = time.monotonic()
        guard.end(deaf.pid, 0.2)
        assert deaf.wait(60) == -signal.SIGKILL
        assert time.monotonic() - began >= 0.2


@pytest.mark.parametrize("limit", ["-n=1", "-n=2"])
def test_an_outage_is_not_taken_for_a_holder(capfd, monkeypatch, limit):
    with StubAgent() as stub:
        monkeypatch.setenv("CONSUL_HTTP_ADDR", stub.address)
        stub.put("/v1/agent/self", {})
        stub.put("/v1/session/create", b"No cluster leader", status=500)
        code, _, err = run(capfd, limit, "-skip-if-held", "-try=1ns", "a", "true")
    assert (code, err.count("No cluster leader")) == (1, 1)
