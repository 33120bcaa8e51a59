"""The state of a running deployment, and an administrator's access to it."""

import contextlib
import itertools
import os
import subprocess
import threading
from dataclasses import dataclass, field

import polling
from cluster import Loopback

from deployment.model import Model, Period
from deployment.processes import Process
from deployment.registry import Violation, require
from deployment.releases import PREVIOUS, Programs
from deployment.wan import Wan
from pyconsul.testing import Cluster
from pyconsul_client.errors import ClientError

CLIENTS = ("client-1", "client-2")
WEB = ("web-1", "web-2", "web-3")
LOCKS = ("lock-1", "lock-2")
SHOPS = ("shop-1", "shop-2")
REPLICATORS = ("replicator-1", "replicator-2")
WATCHES = ("event-watch", "key-watch", "service-watch")


@dataclass(frozen=True)
class Settings:
    programs: Programs = field(default_factory=Programs)
    default_timings: bool = False
    timeout: float = 180
    """The seconds after which a problem counts as lasting. Retries take up to 60 s."""
    release: str = PREVIOUS
    """The version on which a sequence with an upgrade begins."""


class Deployment(contextlib.ExitStack):
    def __init__(self, root, settings, programs):
        super().__init__()
        self.root = root
        self.settings = settings
        self.programs = programs
        """The installed programs, which an upgrade replaces with those under test."""
        self.model = Model()
        self.period = Period()
        self.faults = {}
        """The function that repairs each present fault, by what is broken."""
        self.processes = {}
        self.nodes = {}
        self.tokens = {}
        self.snapshot = None
        """The model at the time of the last snapshot."""
        self.admin_environ = {}
        self.numbers = itertools.count(1)
        self._network = Loopback()
        self._addresses = {}
        self.wan = self.enter_context(contextlib.closing(Wan()))
        self.callback(self._stop_processes)
        self.repeat(2, self._supervise)
        (root / "journal").touch()

    def ip(self, name):
        """Return the loopback address that belongs to a name."""
        number = self._addresses.setdefault(name, len(self._addresses) + 1)
        return self._network.add(number)[0]

    def timing(self, short, default=""):
        return default if self.settings.default_timings else short

    def write(self, path, text, mode=0o600):
        """Replace a file atomically, because a running program might be reading it."""
        path = self.root / path
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = self.root / "next"
        temporary.write_text(text)
        temporary.chmod(mode)
        temporary.replace(path)

    # -- processes

    def environ(self, name, agent=None):
        """Return the environment of a program that uses the token called ``name``."""
        environ = {
            "PATH": f"{os.environ['PATH']}:/usr/sbin",
            "HOME": str(self.root / name),
            "DEPLOYMENT": str(self.root),
            "UNIT": name,
            "UNIT_IP": self.ip(name),
        }
        if agent:
            environ["CONSUL_HTTP_ADDR"] = self.nodes[agent].address
            environ["CONSUL_HTTP_TOKEN_FILE"] = str(self.root / name / "token")
        return environ

    def add_process(self, name, words, agent=None):
        environ = self.environ(name, agent)
        process = Process(
            self.root / name, words, environ, self.programs, agent or name
        )
        self.processes[name] = process
        return process

    def repeat(self, seconds, function):
        """Call a function in the background until the deployment is closed."""
        closed = threading.Event()

        def loop():
            while not closed.wait(seconds):
                function()

        thread = threading.Thread(target=loop, daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(closed.set)

    def _supervise(self):
        for process in list(self.processes.values()):
            process.restart_if_exited()

    def _stop_processes(self):
        for process in reversed(self.processes.values()):
            process.close()

    # -- faults

    def add_fault(self, name, repair):
        """Record that something stays broken until the next ``settle``."""
        require(name not in self.faults)
        self.faults[name] = repair
        self.period.disturbed.add(name)

    def is_impaired(self, *names):
        """Return whether a present fault keeps one of the processes from working."""
        return not self._dependencies(names).isdisjoint(self.faults)

    def was_impaired(self, *names):
        return not self._dependencies(names).isdisjoint(self.period.disturbed)

    def _dependencies(self, names):
        agents = [self.processes[name].agent for name in names]
        return {"quorum", *names, *agents, *(f"token of {name}" for name in names)}

    # -- administration

    @property
    def cluster(self):
        """The agents of the primary datacenter."""
        return Cluster([node for node in self.nodes.values() if node.name != "london"])

    @property
    def leader(self):
        require("quorum" not in self.faults)
        return self.wait("a leader", lambda: self.cluster.leader)

    def wait(self, what, function):
        """Return the first true result of a function, which may fail until then."""
        for _ in polling.attempts(self.settings.timeout, 0.1):
            try:
                if result := function():
                    return result
            except (ClientError, OSError) as error:
                result = error
        raise Violation({"operation": f"timed out waiting for {what}: {result}"})

    def api(self, method, path, body=None):
        """Send a request that is safe to repeat, with the management token."""
        return self.wait(
            path, lambda: [self.leader.request(method, f"/v1/{path}", body)]
        )[0]

    def run(self, words, environ):
        return subprocess.run(
            self.programs.command(words),
            cwd=self.root,
            env=environ,
            input="",
            capture_output=True,
            text=True,
            timeout=self.settings.timeout,
        )

    def admin(self, words, node=None, token=None):
        """Repeat a command with the variables of ``env.sh`` until it succeeds."""

        def attempt():
            environ = self.environ("admin") | self.admin_environ
            if token:
                environ["CONSUL_HTTP_TOKEN_FILE"] = f"{token}/token"
            if self.nodes:
                address = node.url if node else f"https://{self.leader.ip}:8501"
                environ["CONSUL_HTTP_ADDR"] = address
            result = self.run(words, environ)
            if result.returncode:
                raise OSError(result.stdout + result.stderr)
            return result

        return self.wait(" ".join(words[:3]), attempt).stdout

    def create_token(self, name, rules, **fields):
        """Create a policy and a token, and write the file ``NAME/token``."""

        def create_policy():
            # A request that failed during an election might have created it.
            listed = self.leader.request("GET", "/v1/acl/policies")
            body = {"Name": name, "Rules": rules}
            exists = any(policy["Name"] == name for policy in listed)
            return exists or self.leader.request("PUT", "/v1/acl/policy", body)

        self.wait(f"the policy {name}", create_policy)
        return self.issue_token(name, **fields)

    def issue_token(self, name, **fields):
        body = {"Description": name, "Policies": [{"Name": name}], **fields}
        self.tokens[name] = self.api("PUT", "acl/token", body)["SecretID"]
        self.write(f"{name}/token", self.tokens[name])
        return self.tokens[name]

    def accessor(self, name):
        require(f"token of {name}" not in self.faults)
        path, secret = "/v1/acl/token/self", self.tokens[name]
        token = self.wait(name, lambda: self.leader.request("GET", path, token=secret))
        return token["AccessorID"]

    def put(self, key, value, query=""):
        self.api("PUT", f"kv/{key}{query}", value.encode())
        self.model.keys[key] = value
        self.model.protected.pop(key, None)
        self._changed(key)

    def delete(self, key):
        require(key in self.model.keys)
        self.api("DELETE", f"kv/{key}")
        del self.model.keys[key]
        self.period.deleted.add(key)
        self._changed(key)

    def _changed(self, key):
        readers = {"app": ["worker"], "config": WEB}
        self.period.reconfigured.update(readers.get(key.split("/")[0], ()))
