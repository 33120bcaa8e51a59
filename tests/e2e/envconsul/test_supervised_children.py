"""How envconsul, pyconsul-template and ``lock`` signal and wait for an application."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

import psutil
import pytest
from envconsul_process import put
from running_agent import free_port
from scale import scaled
from supervised_scene import RUN, Scene
from system_features import is_gone
from template_process import until

MANUAL = Path(__file__).parents[3] / "docs/how-to/tools/envconsul.md"


@pytest.fixture
def scene(tmp_path, agent):
    with contextlib.ExitStack() as cleanup:
        yield Scene(tmp_path, agent, cleanup)


@pytest.mark.parametrize(
    ("tool", "script", "kill_signal", "has_terminal"),
    [
        ("envconsul", "sh", "SIGINT", False),
        ("envconsul", "log pipe", "SIGTERM", True),
        ("envconsul", "redirected log", "SIGINT", False),
        ("envconsul", "forwarding at exit", "SIGTERM", False),
        ("envconsul", "bash with a cleanup", "SIGINT", False),
        ("pyconsul-template", "background", "SIGTERM", False),
        ("pyconsul-template", "bash with a cleanup", "SIGTERM", True),
    ],
)
def test_the_application_behind_a_script_drains(
    scene, tool, script, kill_signal, has_terminal
):
    scene.script(script)
    process = scene.tool(tool, kill_signal=kill_signal, has_terminal=has_terminal)
    put(scene.agent, app__v="2")
    scene.until("started", 2)
    process.terminate()
    process.wait(60)
    assert scene.events == ["started", "drained"] * 2


def test_ctrl_c_waits_for_the_application(scene):
    process = scene.tool("envconsul", has_terminal=True)
    os.write(scene.keyboard, b"\x03")
    assert (process.wait(60), scene.events[-1]) == (12, "drained")


@pytest.mark.parametrize("name", ["plain", "log-level"])
def test_ctrl_backslash_has_one_status_with_and_without_a_shell(scene, name):
    put(scene.agent, **{f"app/{name}": "1"})
    scene.script("exec", {"exec": "#!/bin/sh\necho started > events; exec sleep 120"})
    process = scene.tool("envconsul", command="./start.sh", has_terminal=True)
    os.write(scene.keyboard, b"\x1c")
    assert process.wait(60) == 255


def test_a_slow_drain_behind_a_trap_gets_a_warning_and_one_signal(scene, capfd):
    scene.script("forwarding")
    (draining := scene.folder / "draining").touch()
    process = scene.tool("envconsul", kill_timeout="0.2s")
    process.terminate()
    scene.until("trap")
    until("the warning", lambda: "signal_target" in capfd.readouterr().err)
    draining.unlink()
    process.wait(60)
    assert scene.events == ["started", "trap", "drained"]


@pytest.mark.parametrize(
    ("tool", "script", "target", "has_terminal"),
    [
        ("envconsul", "deferred trap", "group", True),
        ("pyconsul-template", "deferred trap", "group", False),
        ("envconsul", "forwarding only", "child", False),
    ],
)
def test_a_setting_names_the_recipient(scene, tool, script, target, has_terminal):
    scene.script(script)
    process = scene.tool(tool, signal_target=target, has_terminal=has_terminal)
    process.terminate()
    process.wait(60)
    assert scene.events == ["started", "drained"]


@pytest.mark.parametrize(
    "argv",
    [
        ("envconsul", "-prefix=app", "-exec-signal-target=child", "./start.sh"),
        ("pyconsul-template", "-config=exec.json", "-exec-signal-target=child"),
        ("pyconsul-template", "-config=execs.json"),
    ],
)
def test_a_flag_or_a_named_block_names_the_recipient(scene, argv):
    scene.script("forwarding only")
    child = {"command": ["./start.sh"], "signal_target": "auto"}
    blocks = {"exec": child, "execs": {"web": child | {"signal_target": "child"}}}
    for key, block in blocks.items():
        settings = {key: block, "template": {"contents": "1", "destination": "out"}}
        (scene.folder / f"{key}.json").write_text(json.dumps(settings))
    process = scene.run(*argv)
    scene.until("started")
    process.terminate()
    process.wait(60)
    assert scene.events == ["started", "drained"]


def test_a_trap_lets_its_foreground_job_finish(scene, capfd):
    scene.script("deferred trap")
    scene.tool("envconsul", kill_timeout="2s").terminate()
    until("the warning", lambda: "signal_target" in capfd.readouterr().err)
    assert scene.events == ["started"]


def test_an_application_that_outlives_its_input_is_signalled(scene):
    scene.script("fed")
    process = scene.tool("envconsul", kill_timeout="60s")
    process.terminate()
    process.wait(60)
    assert scene.events == ["started", "drained"]


BELOW_INIT = """
import os, signal
from pyconsul_support.platform.init_process import fork_under_init
fork_under_init()
numbers = signal.SIGINT, signal.SIGTERM
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
os.kill(os.getppid(), signal.SIGSTOP)  # Otherwise two signals could merge.
events = open("events", "a", buffering=1)
print("started", file=events)
while signal.sigwait(numbers) == signal.SIGINT:
    print("interrupted", file=events)
    os.kill(os.getppid(), signal.SIGCONT)
"""


def test_the_init_process_does_not_repeat_ctrl_c(scene):
    process = scene.run(sys.executable, "-c", BELOW_INIT, has_terminal=True)
    scene.until("started")
    os.write(scene.keyboard, b"\x03")
    scene.until("interrupted")
    process.terminate()
    assert (process.wait(60), scene.events) == (0, ["started", "interrupted"])


def test_a_change_waits_until_the_child_can_take_its_signal(scene):
    scene.script("bash with a cleanup")
    (busy := scene.folder / "busy").touch()
    process = scene.tool("pyconsul-template", reload_signal="SIGUSR2")
    put(scene.agent, app__v="2")
    scene.until("loaded-2")
    put(scene.agent, app__v="3")
    until("the file", lambda: (scene.folder / "out").read_text() == "3")
    process.send_signal(signal.SIGHUP)
    time.sleep(1)  # A signal in this time would be lost.
    busy.unlink()
    scene.until("loaded-3")
    assert scene.events == ["started", "loaded-2", "loaded-3"]


def test_a_helper_of_another_script_gets_the_reload_signal(scene):
    job = "(sleep 120 & echo $! > job)"  # The reload signal would end it.
    scene.script("helper", {"helper": f"#!/bin/sh\n({RUN} &)\n{job}\nexec {RUN}"})
    (scene.folder / "out").write_text("x")
    flags = "-prefix=app", "-on-change=signal:SIGUSR2"
    process = scene.run("envconsul", *flags, "-exec=./start.sh")
    scene.until("started", 2)
    put(scene.agent, app__v="2")
    scene.until("loaded-x", 2)
    assert not is_gone(int((scene.folder / "job").read_text()))
    process.terminate()
    process.wait(60)
    assert scene.events.count("drained") == 2


def test_a_failed_reload_command_is_retried_across_a_reload(scene):
    command = "if test -e works; then echo ran; else echo failed; false; fi >> events"
    process = scene.tool("pyconsul-template", reload_command=command)
    put(scene.agent, app__v="2")
    scene.until("failed")
    process.send_signal(signal.SIGHUP)
    (scene.folder / "works").touch()
    scene.until("ran")


# envconsul's handover to its event loop

ECHO = """
import os, signal, sys, time
numbers = signal.SIGUSR1, signal.SIGUSR2
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
time.sleep(float(sys.argv[1]))
for _ in range(200):
    for number in numbers:
        os.kill(os.getppid(), number)
        time.sleep(0.002)
    assert all(signal.sigtimedwait([number], 50) for number in numbers)
assert not signal.sigtimedwait(numbers, 0.1)
sys.exit(7)
"""
DELAYS = [0.4 * step / scaled(3, 40) for step in range(scaled(3, 40))]


@pytest.mark.parametrize("delay", DELAYS)
def test_no_signal_or_exit_is_lost_during_the_handover(scene, delay):
    for child in (
        (sys.executable, "-ISc", ECHO, str(delay)),
        ("sh", "-c", f"sleep {delay}; exit 7"),
    ):
        assert scene.run("envconsul", "-prefix=app", *child).wait(100) == 7


@pytest.mark.grants("key:write", "session:write", "service:write")
def test_envconsul_has_one_thread(scene):
    flags = "-rollout-lock=r", "-register-name=web", "-register-drain=0s"
    process = scene.run(
        "envconsul", "-prefix=app", "-http-addr=unix:s", *flags, "./start.sh"
    )
    scene.until("started")
    put(scene.agent, app__v="2")
    scene.until("started", 2)
    assert psutil.Process(process.pid).num_threads() == 1


SHOP = """
import os, time
def app(environ, start_response):
    time.sleep(0.3)
    start_response("200 OK", [])
    return [os.environ["V"].encode()]
"""


@pytest.mark.skipif(not shutil.which("systemd-socket-activate"), reason="no systemd")
def test_the_manuals_first_gunicorn_example_loses_no_request(scene):
    line = re.findall(r".*gunicorn.*", MANUAL.read_text().replace("\\\n", ""))[0]
    (scene.folder / "shop.py").write_text(SHOP)
    put(scene.agent, app__prod__v="1")
    port = free_port()
    words = shlex.split(line.replace(":8000", f":{port}"))
    process = psutil.Process(scene.run(*words).pid)
    until("the socket", process.net_connections)
    change_under_load(scene, f"http://127.0.0.1:{port}", app__prod__v="2")


def test_the_manuals_gunicorn_unit_loses_no_request(scene):
    (line,) = re.findall(r"(?m)^ExecStart=(.*gunicorn.*)", MANUAL.read_text())
    (scene.folder / "shop.py").write_text(SHOP)
    put(scene.agent, shop__v="1")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        activate = 'LISTEN_FDS=1 LISTEN_PID=$$ exec "$@" 3<&0 </dev/null'
        scene.run("sh", "-c", activate, "sh", *shlex.split(line), stdin=listener)
    change_under_load(scene, url, shop__v="2")


def change_under_load(scene, url, **keys):
    def get():
        with urlopen(url, timeout=60) as response:
            return response.read()

    def request_until_changed():
        deadline = time.monotonic() + 60
        while get() != b"2":
            assert time.monotonic() < deadline

    assert get() == b"1"
    with ThreadPoolExecutor(2) as pool:
        clients = [pool.submit(request_until_changed) for _ in range(2)]
        put(scene.agent, **keys)
        for client in clients:
            client.result()


# pyconsul lock


@pytest.mark.parametrize("status", [0, 2])
def test_lock_leaves_only_the_processes_of_a_successful_command(scene, status):
    job = "(read word; echo $word) <&3 &"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    process = scene.lock(f"exec 3<&0; {job} exit {status}", "-pass-stdin", **pipes)
    assert process.wait(60) == status
    assert process.communicate(b"alive\n", 60)[0] == (b"" if status else b"alive\n")


@pytest.mark.parametrize(
    ("script", "flags"), [("sh", []), ("forwarding only", ["-signal-target=child"])]
)
def test_lock_waits_for_the_application(scene, script, flags):
    scene.script(script)
    process = scene.lock("exec ./start.sh" if flags else "./start.sh", *flags)
    scene.until("started")
    process.terminate()
    process.wait(60)
    assert scene.events == ["started", "drained"]


@pytest.mark.parametrize("tool", ["lock", "pyconsul-template"])
def test_a_dead_watchdog_is_replaced(scene, tool):
    process = scene.lock("./start.sh") if tool == "lock" else scene.tool(tool)
    scene.until("started")

    def watchdogs():
        with contextlib.suppress(psutil.Error):
            children = psutil.Process(process.pid).children()
            return {c for c in children if "watchdog.py" in " ".join(c.cmdline())}
        return set()

    until("a watchdog", watchdogs)
    (first,) = watchdogs()
    first.kill()
    until("another watchdog", lambda: watchdogs() - {first})
    process.kill()
    scene.until("drained")


def test_the_child_of_lock_can_read_the_terminal(scene):
    process = scene.lock("head -n 1 /dev/tty >> events", has_terminal=True)
    os.write(scene.keyboard, b"typed\n")
    assert (process.wait(60), scene.events) == (0, ["typed"])
