"""A tool that supervises an application, which records its signals in a file."""

import contextlib
import json
import os
import pty
import subprocess
import sys
from pathlib import Path

import psutil
from envconsul_process import put
from manual_policies import policy
from secured_agent import inherited
from template_process import until

BIN = Path(sys.executable).parent
APP = """
import os, signal, sys, time
def note(text):
    with open("events", "a") as file:
        print(text, file=file)
def stop(number, _):
    signal.signal(number, lambda *_: note("signalled-again"))
    time.sleep(0.3)
    while os.path.exists("draining"):
        time.sleep(0.02)
    print("draining", flush=True)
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
    "bash with a cleanup": "#!/bin/bash\n# It's reloaded by SIGUSR2.\n"
    f"trap 'rm -f x #y' EXIT # not INT\n{RUN}\n",
    "log pipe": f"#!/bin/sh\n{RUN} | tee log | while read x; do :; done",
    "redirected log": f"#!/bin/bash\nexec > >(cat)\n{RUN}\n",
    "forwarding at exit": "#!/bin/bash\n"
    f"trap 'sleep .1; kill $!; wait' EXIT\n{RUN} &\nwait",
    "forwarding only": f"#!/bin/sh\ntrap 'kill $!; sleep .1' TERM\n{RUN} &\nwait",
    "fed": f"#!/bin/bash\nsleep 120 | {RUN}",
    "background": f"#!/bin/sh\n{RUN} &\nwait",
    "forwarding": "#!/bin/sh\n"
    "trap 'sleep 0.5; echo trap >> events; kill $!; wait' TERM\n"
    f"{RUN} &\nwait",
    "deferred trap": f"#!/bin/sh\ntrap exit TERM\n{RUN}\n",
}


class Scene:
    """Starts a tool in its own session, with or without a terminal."""

    def __init__(self, folder, agent, cleanup):
        self.folder, self.agent, self.cleanup = folder, agent, cleanup
        self.environ = inherited() | {"HOME": str(folder)}
        self.environ["CONSUL_HTTP_ADDR"] = f"127.0.0.1:{agent.ports['http']}"
        self.environ["PATH"] = f"{BIN}:{self.environ['PATH']}"
        (folder / "app.py").write_text(APP)
        (folder / "events").touch()
        self.script("sh")
        put(agent, app__v="1")

    def script(self, name, scripts=SCRIPTS):
        (self.folder / "start.sh").write_text(scripts[name])
        (self.folder / "start.sh").chmod(0o755)

    def run(self, *argv, has_terminal=False, **options):
        stdin, session = subprocess.DEVNULL, ["setsid"]
        if has_terminal:
            self.keyboard, stdin = pty.openpty()
            session.append("--ctty")
            for each in (self.keyboard, stdin):
                self.cleanup.callback(os.close, each)
        options = {"stdin": stdin, "cwd": self.folder, "env": self.environ} | options
        process = subprocess.Popen([*session, *argv], **options)
        self.cleanup.callback(self._end, process)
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

    def lock(self, command, *flags, **options):
        rules = policy("docs/how-to/use/locks.md", containing='"jobs/backup/"')
        self.environ["CONSUL_HTTP_TOKEN"] = self.agent.new_token(rules)
        argv = "pyconsul", "lock", "-child-exit-code", *flags, "jobs/backup", command
        return self.run(*argv, **options)

    @property
    def events(self):
        return (self.folder / "events").read_text().split()

    def until(self, event, count=1):
        until(event, lambda: self.events.count(event) >= count, 60)
