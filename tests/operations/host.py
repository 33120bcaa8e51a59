"""A host with its agent and its application."""

import collections
import json
import re
import shutil
import sys
import threading
from pathlib import Path

from deployment.processes import Process
from typed_docs import blocks

from operations import network

SERVERS = ("s1", "s2", "s3")
CLIENTS = ("c1", "c2", "c3", "c4")
FRONT = "c1"
"""The host of HAProxy, the alerts and the operator's commands. It never crashes."""
REMOTE, REMOTE_DATACENTER = "r1", "dc2"
SHARED_KEY = "config/web/shared/banner"
"""The applications with a rollout read this key from the second datacenter."""
PLANNED = {"drained", "in maintenance"}
APP = [sys.executable, "-IS", str(Path(__file__).with_name("app.py"))]
ROLLOUT_GUIDE = "docs/how-to/tools/rollouts.md"
SERVER_SETTINGS = """
keep_leases = true
performance { raft_multiplier = 3 }
autopilot { server_stabilization_time = "1s", min_quorum = 3 }
"""
SERVICE = """service {{
  name = "{}"
  port = 8080
  tags = ["{}"]
  check {{ http = "http://127.0.0.1:8080/health", interval = "1s", timeout = "1s" }}
}}
"""
CHILD_TEMPLATE = """template {
  destination = "web.conf"
  contents = "{{ key('config/web/mode') }} {{ service('cache') | map(attribute='port') | join(' ') }}"
}"""  # noqa: E501
SHARED_INPUT = {
    "envconsul": f'prefix {{ path = "config/web/shared@{REMOTE_DATACENTER}" }}\n',
    "template": f"""template {{
  destination = "banner"
  contents = "{{{{ key('{SHARED_KEY}@{REMOTE_DATACENTER}') }}}}"
}}
""",
}

AppState = collections.namedtuple("AppState", "pid release mode caches requests ok")


class Host:
    """A machine with an agent and an application: ``db`` or ``web``."""

    def __init__(self, day, name):
        self.name, self.day, self.directory = name, day, day.root / name
        self.is_server = name in (*SERVERS, REMOTE)
        number = int(name[1]) + (0 if self.is_server else 10)
        self.address = f"10.{int(name == REMOTE)}.0.{number}"
        self.service = "db" if name in SERVERS else "web"
        self.colour = "blue" if number % 2 else "green"
        self.config, self.data = self.directory / "config", Path("/run/data", name)
        self.absences = []
        """Why the host should get no requests, such as ``drained`` or ``failed``."""
        self.restarting = threading.Lock()
        self.commands = []
        """The releases whose deployment has started on this host."""
        day.hosts_by_address[self.address] = self
        network.add_host(name, self.address)

    @property
    def is_intact(self):
        return set(self.absences) <= PLANNED

    def command(self, words):
        program = words[0]
        if program.startswith(("pyconsul", "envconsul")):
            words = self.day.programs.command(words)
        return ["ip", "netns", "exec", self.name, *words]

    def unit(self, name, words, token=None):
        (self.directory / name).mkdir(parents=True, exist_ok=True)
        environ = self.day.environ(token)
        unit = Process(self.directory / name, words, environ, self, self.name)
        self.day.units.append(unit)
        return unit

    def install_agent(self):
        source = f"server-{self.address}" if self.is_server else "client"
        if self.name == REMOTE:
            source = f"{REMOTE_DATACENTER}-{source}"
        shutil.copytree(self.day.root / "shops" / source, self.config)
        settings = 'retry_interval = "1s"\n'
        if self.name in SERVERS:
            settings += SERVER_SETTINGS
        else:
            settings += "disable_remote_exec = false\n"
            settings += f'remote_exec_commands = [["{self.day.deploy_script}"]]\n'
        if self.is_server or not self.day.has_rollouts:
            settings += SERVICE.format(self.service, self.colour)
        (self.config / "site.hcl").write_text(settings)
        flags = [f"-config-dir={self.config}", f"-data-dir={self.data}"]
        self.agent = self.unit(
            "agent", ["pyconsul", "agent", f"-node={self.name}", *flags]
        )
        self.agent.start()

    def install_app(self, release=None):
        if self.is_server or not self.day.has_rollouts:
            self.app = self.unit("app", APP)
        else:
            tool = (
                "envconsul"
                if self.day.set_up.app == "envconsul"
                else "pyconsul-template"
            )
            words = [tool, "-kill-signal=SIGTERM", "-config=web.hcl"]
            self.app = self.unit("app", words, "web")
            (self.app.directory / "web.hcl").write_text(self._rollout_settings())
        (self.app.directory / "installed").write_text(release or self.day.release)
        self.app.start()

    def _rollout_settings(self):
        """Return the guide's recommended configuration, with shorter times."""
        text = blocks(ROLLOUT_GUIDE, "Recommended configuration")[0][1]
        rollout = f'''bake = "3s"
  host = "{self.name}"
  healthy {{ stable = "1s" }}
  probe {{ command = "{self.day.root}/probe" }}'''
        register = f'''register {{
  id = "web"
  tags = ["{self.colour}"]
  drain = "1s"
  interval = "1s"'''
        changes = {
            r'bake += "\w+"': rollout,
            r"register \{": register,
            "/var/lib/web/": "",
        }
        if self.day.set_up.app == "template":
            changes[r"prefix \{.*\}"] = CHILD_TEMPLATE
        else:
            text += "upcase = true\n"
        for old, new in changes.items():
            text, count = re.subn(old, new, text)
            assert count == 1, f"the guide's configuration lacks {old}"
        if self.day.remote:
            text += SHARED_INPUT[self.day.set_up.app]
        return text + f'exec {{ command = {json.dumps(APP)}, kill_signal = "SIGTERM" }}'

    def deploy(self):
        """Do what the deployment script asks of the host's service manager."""
        release = (self.day.remote if self.name == REMOTE else self.day).release
        self.commands.append(release)
        with self.restarting:
            if "off" in self.absences:
                return
            (self.app.directory / "installed").write_text(release)
            self.app.restart()

    def state(self):
        """Ask the application itself. Return None if it does not respond."""
        try:
            with network.on(self.name):
                status, text, _ = network.fetch("127.0.0.1:8080", "/health")
        except network.ERRORS:
            return None
        return AppState(*text.split(), status == 200)

    @property
    def has_good_release(self):
        return (self.app.directory / "installed").read_text().startswith("good")

    def has_run(self, mode):
        return mode in (self.app.directory / "starts").read_text().split()

    def power_off(self):
        self.agent.close()
        self.app.close()

    def erase(self):
        shutil.rmtree(self.data)
        shutil.rmtree(self.config)
        (self.app.directory / "cache.json").unlink(missing_ok=True)
