"""envconsul fails instead of running its child with less than it was given."""

import json
import signal
import sys

import polling
import pytest
from envconsul_process import put, shown, write

LOOP = 'echo "start $A"; exec sleep 200'
STATUS = "-status-addr=unix:s.sock"
BIG = "x" * 140_000


def until_health(tool, status, words=""):
    def has_it():
        code, text = tool.ask("/health")
        return code == status and words in text

    polling.until(has_it, lambda: str(tool.ask("/health")))
    assert words in json.loads(tool.ask("/status")[1])["problem"]


def test_an_oversized_variable_fails_the_start_unless_it_is_denied(agent, start):
    put(agent, app__A="1", app__BIG=BIG)
    for way in (["true"], ["-once", "true"], ["-watch=false", "true"], ["-diff"]):
        tool = start("-prefix=app", *way)
        assert tool.wait() == 14
        assert "'BIG' is over 131071 bytes" in tool.err.read_text()
    tool = start("-once", "-prefix=app", "-exec-env-denylist=BIG", "printenv", "A")
    assert (tool.wait(), tool.text()) == (0, "1\n")
    tool = start("-prefix=app", "-format=json")
    assert tool.wait() == 0
    assert json.loads(tool.text())["BIG"] == BIG


def test_health_fails_while_a_fault_keeps_the_environment(agent, start, tmp_path):
    put(agent, app__A="1", app__B="1")
    flags = "-prefix=app", "-required=B", "-wait=0s", "-cache=cache", STATUS
    tool = start(*flags, "sh", "-c", LOOP)
    tool.until("start 1")
    put(agent, app__BIG=BIG, app__A="2")
    until_health(tool, 503, "'BIG' is over")
    tool.process.send_signal(signal.SIGHUP)
    tool.counted("envconsul_reloads_total", 1)
    assert tool.ask("/ready")[0] == 200
    assert (tmp_path / "cache").stat().st_size < len(BIG)
    agent.request("DELETE", "/v1/kv/app/B")
    agent.request("DELETE", "/v1/kv/app/BIG")
    until_health(tool, 503, "required and missing: B")
    assert tool.text() == "start 1\n"
    put(agent, app__B="1")
    tool.until("start 2")
    until_health(tool, 200)
    assert tool.end() == 12


def test_many_large_variables_do_not_stop_the_child(agent, start):
    put(agent, app__A="1")
    tool = start("-prefix=app", "-wait=3s", STATUS, "sh", "-c", LOOP)
    tool.until("start 1")
    for number in range(60):  # Linux never accepts more than 6 MiB.
        agent.put(f"/v1/kv/app/big/{number}", b"x" * 120_000)
    until_health(tool, 503, "the variables together exceed")
    assert tool.ask("/ready")[0] == 200
    put(agent, app__A="2")
    agent.request("DELETE", "/v1/kv/app/big/?recurse")
    tool.until("start 2")


def test_a_format_skips_the_key_of_an_empty_directory(agent, start):
    put(agent, app__A="1")
    agent.put("/v1/kv/app/empty/", b"")
    tool = start("-prefix=app", "-format=docker")
    assert (tool.wait(), tool.text()) == (0, "A=1\n")


def test_a_wait_is_no_fault(agent, start):
    put(agent, app__A="1")
    tool = start("-prefix=app", "-wait=1h", STATUS, "sh", "-c", LOOP)
    tool.until("start 1")
    put(agent, app__A="2")
    tool.counted("envconsul_changes_total", 1)
    assert tool.ask("/health")[0] == 200
    assert tool.end() == 12


def test_health_fails_while_the_start_waits_for_consul(start):
    tool = start("-prefix=app", STATUS, "-consul-addr=unix://absent", "true")
    until_health(tool, 503, "/v1/kv/app/")
    assert tool.end() == 12


@pytest.mark.open_agent
def test_a_prefix_that_ends_within_a_name_fails(agent, start, tmp_path):
    put(agent, svc__WEB_PORT="80", app__A="1", app2__A="2", leaf="3")
    tool = start("-once", "-prefix=svc/WEB_", "true")
    assert tool.wait() == 14
    assert "-raw-prefix" in tool.err.read_text()
    tool = start("-once", "-raw-prefix", "-prefix=svc/WEB_", "env")
    assert shown(tool)["PORT"] == "80"
    optional = "-prefix=app", "-prefix=ap/", "-prefix=absent", "-prefix=leaf"
    assert shown(start("-once", *optional, "env"))["A"] == "1"

    tool = start(write(tmp_path, prefix={"path": "app"}), STATUS, "sh", "-c", LOOP)
    tool.until("start 1")
    write(tmp_path, prefix={"path": "svc/WEB_"})
    tool.process.send_signal(signal.SIGHUP)
    until_health(tool, 503, "-raw-prefix")
    assert tool.text() == "start 1\n"
    write(tmp_path, prefix={"path": "app2"})
    tool.process.send_signal(signal.SIGHUP)
    tool.until("start 2")
    assert tool.end() == 12


def test_an_operator_among_the_arguments_runs_both_commands(agent, start):
    put(agent, app__A="secret")
    words = "echo", "a  b", "$A;'", "&&", "false", "||", "printenv", "A", "|", "cat"
    tool = start("-once", "-prefix=app", *words)
    assert (tool.wait(), tool.text()) == (0, "a  b $A;'\nsecret\n")
    assert "argument 2 of the command has $NAME" in tool.err.read_text()
    tool = start(
        "-once", "-prefix=app", "env", "sh", "-c", 'echo "$A" && echo "$0"', "a|b"
    )
    assert (tool.wait(), tool.text(), tool.err.read_text()) == (0, "secret\na|b\n", "")
    assert start("-once", "-prefix=app", "false", "&&", "true").wait() == 1


WORKER = f"""#!{sys.executable}
import os, signal, subprocess
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: open("stopping", "w").close())
if os.environ["A"] == "1":
    job = "echo started; until [ -e stopping ]; do sleep 0.02; done"
    print("job", subprocess.call(["sh", "-c", job]), flush=True)
"""


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM"])
def test_a_one_word_command_that_catches_the_signal_finishes_its_job(
    agent, start, tmp_path, name
):
    for file, text in (("worker", WORKER), ("start", "#!/bin/sh\nexec ./worker\n")):
        (tmp_path / file).write_text(text)
        (tmp_path / file).chmod(0o755)
    put(agent, app__A="1")
    config = write(tmp_path, exec={"command": "./start", "kill_signal": name})
    tool = start("-prefix=app", config)
    tool.until("started")
    put(agent, app__A="2")
    assert (tool.wait(), tool.text()) == (0, "started\njob 0\n")
    assert not tool.err.read_text()


REPORTER = """
import os, signal, sys
for number in map(int, sys.argv[1:]):
    signal.signal(number, lambda number, _: os.write(1, b"got %d\\n" % number))
print("started", flush=True)
os.read(os.pipe()[0], 1)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="The signals are Linux's.")
def test_timer_job_control_and_real_time_signals_reach_the_child(agent, start):
    names = "VTALRM", "ALRM", "STKFLT", "TSTP", "TTIN", "TTOU"
    numbers = [*(int(getattr(signal, f"SIG{name}")) for name in names), 37]
    put(agent, app__A="1")
    words = sys.executable, "-c", REPORTER, *map(str, numbers)
    tool = start("-prefix=app", *words)
    tool.until("started")
    for number in numbers:
        tool.process.send_signal(number)
        tool.until(f"got {number}\n")
    assert tool.end() == 12
