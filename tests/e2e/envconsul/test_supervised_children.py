"""How envconsul, pyconsul-template and ``lock`` signal and wait for an application."""

from __future__ import annotations

import contextlib
import json
import os
import pty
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
from manual_policies import policy
from running_agent import free_port
from scale import scaled
from secured_agent import inherited
from template_process import until

BIN = Path(sys.executable).parent
MANUAL = Path(__file__).parents[3] / "docs/how-to/tools/envconsul.md"
APP = """
import os, signal, sys, time
def note(text):
    with open("events", "a") as file:
        print(text, file=file)
def stop(number, _):
    signal.signal(number, signal.SIG_IGN)
    time.sleep(0.3)
    note("drained")
    os._exit(0)
def reload(number, _):
    signal.signal(number, signal.SIG_IGN)  # HAProxy also does this.
    note("loaded-" + open("out").read())
    while os.path.exists("busy"):
        time.sleep(0.02)
    signal.signal(number, reload)
signal.signal(signal.SIGTERM, stop)
signal.signal(signal.SIGINT, stop)
signal.signal(signal.SIGUSR2, reload)
note("started")
time.sleep(120)
"""
RUN = f"{sys.executable} -IS app.py"
SCRIPTS = {
    "sh": f"#!/bin/sh\n{RUN}\necho continued >> events",
    "bash with a cleanup": f"#!/bin/bash\ntrap 'rm -f x' EXIT\n{RUN}\n",
    "background": f"#!/bin/sh\n{RUN} &\nwait",
    "forwarding": "#!/bin/sh\n"
    "trap 'sleep 0.5; echo trap >> events; kill $!; wait' TERM\n"
    f"{RUN} &\nwait",
    "deferred trap": f"#!/bin/sh\ntrap exit TERM\n{RUN}\n",
}


class Scene:
    """Starts a tool in its own session, with or without a terminal."""

    def __init__(self, folder, agent, cleanup):
        self.folder, self.agent, self._cleanup = folder, agent, cleanup
        self.environ = inherited() | {"HOME": str(folder)}
        self.environ["CONSUL_HTTP_ADDR"] = f"127.0.0.1:{agent.ports['http']}"
        self.environ["PATH"] = f"{BIN}:{self.environ['PATH']}"
        (folder / "app.py").write_text(APP)
        (folder / "events").touch()
        self.script("sh")
        put(agent, app__v="1")

    def script(self, name):
        (self.folder / "start.sh").write_text(SCRIPTS[name])
        (self.folder / "start.sh").chmod(0o755)

    def run(self, *argv, has_terminal=False, **options):
        stdin, session = subprocess.DEVNULL, ["setsid"]
        if has_terminal:
            self.keyboard, stdin = pty.openpty()
            session.append("--ctty")
            for each in (self.keyboard, stdin):
                self._cleanup.callback(os.close, each)
        options = {"stdin": stdin, "cwd": self.folder, "env": self.environ} | options
        process = subprocess.Popen([*session, *argv], **options)
        self._cleanup.callback(self._end, process)
        return process

    def _end(self, process):
        if process.poll() is None:
            for each in psutil.Process(process.pid).children(recursive=True):
                with contextlib.suppress(psutil.Error):
                    each.kill()
        process.kill()
        process.wait()

    def tool(self, name, *, has_terminal=False, **keys):
        settings = {"exec": {"command": ["./start.sh"], **keys}}
        if name == "envconsul":
            settings["prefix"] = {"path": "app"}
        else:
            settings["template"] = {
                "contents": '{{ key "app/v" }}',
                "destination": "out",
            }
        (self.folder / "c.json").write_text(json.dumps(settings))
        process = self.run(name, "-config=c.json", has_terminal=has_terminal)
        self.until("started")
        return process

    def lock(self, command, **options):
        rules = policy("docs/how-to/use/locks.md", containing='"jobs/backup/"')
        self.environ["CONSUL_HTTP_TOKEN"] = self.agent.new_token(rules)
        argv = "pyconsul", "lock", "-child-exit-code", "jobs/backup", command
        return self.run(*argv, **options)

    @property
    def events(self):
        return (self.folder / "events").read_text().split()

    def until(self, event, count=1):
        until(event, lambda: self.events.count(event) >= count, 60)


@pytest.fixture
def scene(tmp_path, agent):
    with contextlib.ExitStack() as cleanup:
        yield Scene(tmp_path, agent, cleanup)


@pytest.mark.parametrize(
    ("tool", "script", "kill_signal", "has_terminal"),
    [
        ("envconsul", "sh", "SIGINT", False),
        ("envconsul", "sh", "SIGTERM", True),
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
    assert (process.wait(60), scene.events) == (12, ["started", "drained"])


@pytest.mark.parametrize(
    ("script", "timeout", "events"),
    [("forwarding", "60s", ["trap", "drained"]), ("deferred trap", "1s", ["drained"])],
)
def test_a_script_with_a_trap_gets_the_signal_first(scene, script, timeout, events):
    scene.script(script)
    process = scene.tool("envconsul", kill_timeout=timeout)
    process.terminate()
    process.wait(60)
    assert scene.events == ["started", *events]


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


def test_lock_waits_for_the_application(scene):
    process = scene.lock("./start.sh")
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
