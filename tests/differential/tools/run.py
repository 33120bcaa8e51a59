"""Run one scenario with one suite's programs, and observe them from outside."""

import base64
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from differential.tools import processes

QUIET_S = 1.0
"""The idle time without a change that ends a step. It exceeds the tools' debouncing."""
PATIENCE_S = 75
"""How long a step waits for a condition. It exceeds the longest backoff."""
IDLE_PATIENCE_S = 10
"""The part of that wait that must be idle, so that a busy machine gets more time."""
LIMIT_S = 600
APP = f"{sys.executable} -IS {Path(__file__).with_name('app.py')}"


def rule(resource, name, access="read"):
    return f'{resource} "{name}" {{ policy = "{access}" }}\n'


class Run(contextlib.ExitStack):
    """The base of each tool's class. A step is a method name with its arguments.

    Concurrent runs share agents, so every name in Consul starts with a prefix of the
    scenario. Files, arguments and observations have ``%NS`` in its place.
    """

    server_kind = "secured"
    STATE = ("status", "applications")
    """The fields that do not depend on the history. The last is the result."""

    def __init__(self, suite, scenario, label=""):
        super().__init__()
        self.suite, self.setup = suite, scenario.setup
        self.ns = scenario.name
        self.directory = suite.root / f"{scenario.name}{label}"
        self.tools = []
        self.token = self.policy = None
        self._offsets = {}

    # -- What each tool defines, besides ``generate``

    @staticmethod
    def has_original(setup):
        return True

    @staticmethod
    def files(setup):
        return {}

    @staticmethod
    def arguments(setup):
        raise NotImplementedError

    @staticmethod
    def rules(setup):
        return ""

    # -- Set-up

    def prepare(self):
        self.agent = self.server = self.suite.shared_agent(self.server_kind)
        if self.setup.get("client_agent"):
            self.agent = self.suite.start_agent(f"{self.server_kind}-client")
            self.callback(self.agent.stop, signal.SIGKILL)
        self.agents = {self.agent, self.server}
        for name in ("journals", "applications"):
            (self.directory / name).mkdir(parents=True)
        self.callback(self._kill)
        for name, text in self.files(self.setup).items():
            self.write(name, text)
        if self.server.management_token:
            self.set_policy(self.rules(self.setup))
            self.issue_token()

    def _kill(self):
        for tool in self.tools:
            tool.kill()
            tool.wait()
        processes.kill_inside(self.directory)

    def expand(self, text):
        text = text.replace("%NS", self.ns).replace("%DIR", str(self.directory))
        return text.replace("%APP", APP)

    def write(self, name, text):
        # A file that this process had open during another thread's fork could not be
        # executed (ETXTBSY), so another process writes it.
        words = ["install", "-D", "/dev/stdin", self.directory / name]
        subprocess.run(words, input=self.expand(text), text=True, check=True)

    def read(self, name):
        with contextlib.suppress(FileNotFoundError):
            return (self.directory / name).read_text()
        return ""

    def set_policy(self, rules):
        path = "/v1/acl/policy" + (f"/{self.policy}" if self.policy else "")
        body = {"Name": self.directory.name, "Rules": self.expand(rules)}
        self.policy = self.server.put(path, body)["ID"]

    def issue_token(self):
        body = {"Policies": [{"ID": self.policy}]}
        self.token = self.server.put("/v1/acl/token", body)
        self.write("token", self.token["SecretID"])

    def launch(self, words, stdin=os.devnull):
        environ = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.directory),
            "XDG_STATE_HOME": str(self.directory / "state"),
            "CONSUL_HTTP_ADDR": self.agent.address,
        }
        with (
            open(self.directory / stdin) as source,
            open(self.directory / "stdout", "w") as output,
            open(self.directory / "stderr", "a") as log,
        ):
            tool = subprocess.Popen(
                self.suite.command(*map(self.expand, words)),
                cwd=self.directory,
                env=environ,
                stdin=source,
                stdout=output,
                stderr=log,
                start_new_session=True,
            )
        self.tools.append(tool)

    # -- Observation

    def applications(self):
        started = map(int, os.listdir(self.directory / "applications"))
        return sorted({*started} & {*processes.inside(self.directory)})

    def fields(self):
        """Return the present state, and the journals' lines of the current step."""
        fields = {
            "status": _status(self.tools[-1]),
            "applications": sorted(
                self.read(f"applications/{pid}") for pid in self.applications()
            ),
        }
        for name in os.listdir(self.directory / "journals"):
            fields[name] = self.journal(name)[self._offsets.get(name, 0) :]
        return fields

    def journal(self, name):
        return self.read(f"journals/{name}").split("\n")[:-1]

    def observe(self):
        fields = {name: value for name, value in self.fields().items() if value}
        return json.loads(json.dumps(fields).replace(self.ns, "%NS"))

    def _idle_times(self):
        """Yield the time for which no process has worked, until the wait ends."""
        began, idle = time.monotonic(), 0
        while (
            spent := time.monotonic() - began
        ) < PATIENCE_S or idle < IDLE_PATIENCE_S:
            assert spent < LIMIT_S, f"{self.directory} does not become idle"
            yield idle
            time.sleep(processes.POLL_S)
            own = [*self.tools, *(agent.process for agent in self.agents)]
            pids = {process.pid for process in own if process.returncode is None}
            if not any(
                map(processes.is_busy, pids | {*processes.inside(self.directory)})
            ):
                idle += processes.POLL_S

    def wait(self, condition):
        """Return whether the condition has become true in time."""
        return any(condition() for _ in self._idle_times())

    def settle(self, is_expected=lambda _: True):
        """Return the observation once it is stable and expected, or else the last."""
        last, since, looked = None, 0, None
        for idle in self._idle_times():
            if idle == looked:
                continue
            looked, seen = idle, self.observe()
            if seen != last:
                last, since = seen, idle
            elif idle - since >= QUIET_S and is_expected(seen):
                break
        return last

    def perform(self, step, is_expected=lambda _: True):
        """Return the observation after a step. It is empty before a start."""
        getattr(self, step[0])(*step[1:])
        if not self.tools:
            return {}
        seen = self.settle(is_expected)
        for name in os.listdir(self.directory / "journals"):
            self._offsets[name] = len(self.journal(name))
        return seen

    # -- Steps of the tool

    def start(self):
        self.launch(self.arguments(self.setup))

    def start_application(self):
        self.start()
        self.wait(self.applications)

    def restart_with(self, key, value):
        """Change a key, and wait for a restart that can take the whole kill timeout."""
        before = {*self.applications()}
        self.put(key, value)
        self.wait(lambda: {*self.applications()} - before)

    def once(self):
        program, *arguments = self.arguments(self.setup)
        self.launch([program, "-once", *arguments])
        self.wait_for_exit()

    def wait_for_exit(self):
        self.wait(lambda: self.tools[-1].poll() is not None)

    def stop(self, name):
        self.tools[-1].send_signal(signal.Signals[name])
        self.wait_for_exit()

    def reload(self):
        self.tools[-1].send_signal(signal.SIGHUP)

    def finish_application(self):
        for pid in self.applications():
            os.kill(pid, signal.SIGUSR1)

    # -- Steps that change data

    def put(self, key, value):
        assert self.server.put(f"/v1/kv/{self.ns}/{key}", self.expand(value).encode())

    def delete(self, key):
        assert self.server.request("DELETE", f"/v1/kv/{self.ns}/{key}") == (200, True)

    def wipe(self):
        self.delete("app/?recurse")

    def load(self, keys):
        """Write the keys in one transaction, so that no tool sees only a part."""
        entries = [
            {
                "Key": f"{self.ns}/{key}",
                "Value": base64.b64encode(value.encode()).decode(),
            }
            for key, value in keys.items()
        ]
        self.server.put("/v1/txn", [{"KV": {"Verb": "set", **one}} for one in entries])

    def edit_under_lock(self, key, value):
        session = self.server.put("/v1/session/create")["ID"]
        self.put(f"{key}?acquire={session}", value)
        if self.tools:
            self.settle()
        self.put(f"{key}?release={session}", value)

    def register(self, service, number, port, status):
        name = f"{self.ns}-{service}"
        body = {
            "Node": f"{name}-{number}",
            "Address": f"127.0.0.{number}",
            "Service": {"Service": name, "Port": port},
            "Check": {"Name": "ready", "ServiceID": name, "Status": status},
        }
        self.server.put("/v1/catalog/register", body)

    def deregister(self, service, number):
        body = {"Node": f"{self.ns}-{service}-{number}"}
        self.server.put("/v1/catalog/deregister", body)


def _status(tool):
    return "running" if tool.poll() is None else f"exit {tool.returncode}"
