"""The cluster, the applications and the tools, set up as the guides describe."""

import collections
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import haproxy_guide
from deployment.processes import Process
from manual_policies import policies, policy
from typed_docs import blocks

from operations import network
from operations.journal import Journal

SERVERS = ("s1", "s2", "s3")
CLIENTS = ("c1", "c2", "c3", "c4")
FRONT = "c1"
"""The host of HAProxy, the alerts and the operator's commands. It never crashes."""
SET_UPS = ("plain", "envconsul", "plain", "template")
ALERT_FOR_S = 6
APP = [sys.executable, "-IS", str(Path(__file__).with_name("app.py"))]
CALLBACK = f"http://{network.ADMIN}:9000"
TEMPLATE_STATUS = "127.0.0.1:8800"
EXEC_GUIDE = "docs/how-to/use/exec.md"
ROLLOUT_GUIDE = "docs/how-to/tools/rollouts.md"
READ_ALL = """
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
"""
USER_POLICY = """
key_prefix "day/" { policy = "write" }
session_prefix "" { policy = "write" }
"""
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
IDLE_PROXY = "frontend http\n  mode http\n  timeout client 30s\n  bind :80\n"
CHILD_TEMPLATE = """template {
  destination = "web.conf"
  contents = "{{ key('config/web/mode') }} {{ service('cache') | map(attribute='port') | join(' ') }}"
}"""  # noqa: E501

AppState = collections.namedtuple("AppState", "pid release mode caches requests ok")


class Host:
    """A machine with an agent and an application: ``db`` on servers, else ``web``."""

    def __init__(self, day, name):
        self.name, self.day, self.directory = name, day, day.root / name
        self.is_server = name in SERVERS
        self.address = f"10.0.0.{int(name[1]) + (0 if self.is_server else 10)}"
        self.service = "db" if self.is_server else "web"
        self.colour = "blue" if name in CLIENTS[:2] else "green"
        self.config, self.data = self.directory / "config", Path("/run/data", name)
        self.absences = []
        """Why the host should get no requests, such as ``drained`` or ``failed``."""
        self.restarting = threading.Lock()
        network.add_host(name, self.address)

    @property
    def is_intact(self):
        return set(self.absences) <= {"drained", "in maintenance"}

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
        shutil.copytree(self.day.root / "shops" / source, self.config)
        settings = 'retry_interval = "1s"\n'
        if self.is_server:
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

    def install_app(self):
        if self.is_server or not self.day.has_rollouts:
            self.app = self.unit("app", APP)
        else:
            tool = (
                "envconsul" if self.day.set_up == "envconsul" else "pyconsul-template"
            )
            words = [tool, "-kill-signal=SIGTERM", "-config=web.hcl"]
            self.app = self.unit("app", words, "web")
            (self.app.directory / "web.hcl").write_text(self._rollout_settings())
        (self.app.directory / "installed").write_text(self.day.release)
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
        if self.day.set_up == "template":
            changes[r"prefix \{.*\}"] = CHILD_TEMPLATE
        else:
            text += "upcase = true\n"
        for old, new in changes.items():
            text, count = re.subn(old, new, text)
            assert count == 1, f"the guide's configuration lacks {old}"
        return text + f'exec {{ command = {json.dumps(APP)}, kill_signal = "SIGTERM" }}'

    def deploy(self):
        """Do what the deployment script asks of the host's service manager."""
        with self.restarting:
            (self.app.directory / "installed").write_text(self.day.release)
            self.app.restart()

    def state(self):
        """Ask the application itself. Return None if it does not respond."""
        try:
            with network.on(self.name):
                status, text, _ = network.fetch("127.0.0.1:8080", "/health")
        except network.ERRORS:
            return None
        return AppState(*text.split(), status == 200)

    def has_run(self, mode):
        return mode in (self.app.directory / "starts").read_text().split()

    def power_off(self):
        self.agent.close()
        self.app.close()

    def erase(self):
        shutil.rmtree(self.data)
        shutil.rmtree(self.config)
        (self.app.directory / "cache.json").unlink(missing_ok=True)


class Callbacks(BaseHTTPRequestHandler):
    """The webhook of the alerts, the hosts' service manager, and the error rate."""

    def do_POST(self):
        day, reply = self.server.day, ""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/alerts":
            day.log(f"alert: {json.loads(body)['text']}")
            day.alerts += [(day.now(), a) for a in json.loads(body)["alerts"]]
        elif self.path == "/deploy":
            day.hosts[day.names({self.client_address[0]}).pop()].deploy()
        else:
            reply = str(day.probe_status())
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{reply}".encode())


class Day(Journal):
    def __init__(self, root, set_up, programs):
        super().__init__()
        self.root, self.set_up, self.programs = root, set_up, programs
        self.has_rollouts = set_up != "plain"
        self.release, self.mode, self.serial = "good-0", "good-0", 0
        self.units, self.alerts, self.tokens = [], [], {}
        self.deploy_script = root / "deploy-web"
        self.users = self.spare = None
        self.is_haproxy_frozen = False
        """While HAProxy rejects its new file, it keeps its old servers."""
        self.slots_free_at = 0.0
        """Until this time, a lost host might still reserve a slot of the rollout."""
        self.rush = threading.Event()
        """While it is set, the writers do not pause."""
        network.create()
        self.hosts = {name: Host(self, name) for name in SERVERS + CLIENTS}
        self.front = self.hosts[FRONT]

    @property
    def clients(self):
        return [host for host in self.hosts.values() if not host.is_server]

    @property
    def serving(self):
        return [host for host in self.clients if not host.absences]

    @property
    def is_intact(self):
        return all(host.is_intact for host in self.clients)

    def names(self, addresses):
        return {h.name for h in list(self.hosts.values()) if h.address in addresses}

    def version(self, quality):
        self.serial += 1
        return f"{quality}-{self.serial}"

    def environ(self, token):
        environ = {"PATH": os.environ["PATH"], "HOME": str(self.root)}
        return environ | ({"CONSUL_HTTP_TOKEN": self.tokens[token]} if token else {})

    def start(self, line, token="admin", host=None):
        """Start a command. ``finish`` returns its status and output."""
        self.log(f"$ {line[:200]}")
        return subprocess.Popen(
            (host or self.front).command(shlex.split(line)),
            cwd=self.root,
            env=self.environ(token),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def finish(self, process):
        output = process.communicate(timeout=300)[0]
        if process.returncode or (output and "SecretID" not in output):
            self.log(f"status {process.returncode}: {output[-3000:].rstrip()}")
        return process.returncode, output

    def attempt(self, line, token="admin", host=None):
        return self.finish(self.start(line, token, host))

    def run(self, line, token="admin", host=None):
        """Run a command that must succeed, and repeat it once if it does not."""
        started = self.now()
        status, output = self.attempt(line, token, host)
        if status and not self.is_excused(["cluster"], started, self.now()):
            self.report("command", f"`{line}` exited with {status}: {output[-300:]}")
        return self.attempt(line, token, host)[1] if status else output

    def retry(self, line, token="admin", host=None):
        if not self.wait(lambda: self.attempt(line, token, host)[0] == 0, 90):
            raise AssertionError(f"`{line}` never succeeded")

    def api(self, path, method="GET", body=None):
        """Call the API as the administrator, and repeat the call after an error."""
        token = self.tokens["admin"]
        reply = self.wait(lambda: network.api(FRONT, token, path, method, body), 60)
        assert reply, f"{method} {path} never succeeded"
        return reply[0]

    def agent_responds(self, host):
        return network.api(host.name, self.tokens["admin"], "status/leader")[0]

    def _checks(self, host):
        checks = self.api(f"health/node/{host.name}") or ()
        return {check["CheckID"]: check["Status"] for check in checks}

    def has_failed(self, host):
        return self._checks(host).get("serfHealth") != "passing"

    def own_checks_pass(self, host):
        """Return whether the host works, although it might be drained."""
        checks, state = self._checks(host), host.state()
        own = {checks.get(name) for name in ("serfHealth", "service:web")}
        return own == {"passing"} and state and state.ok

    def probe_status(self):
        """Return 1 after errors, and 2 while a host has had too few requests."""
        states = [host.state() for host in self.serving]
        if any(s and s.mode.startswith("errors") and int(s.requests) for s in states):
            return 1
        return 2 * any(not s or s.mode.startswith("errors") for s in states)

    def set_up_cluster(self):
        server = ThreadingHTTPServer((network.ADMIN, 9000), Callbacks)
        server.day = self
        self.spawn(server.serve_forever)
        for name, text in {
            "deploy-web": f"exec curl -fsS -X POST {CALLBACK}/deploy",
            "probe": f"exit $(curl -fsS -X POST {CALLBACK}/probe || echo 2)",
        }.items():
            (self.root / name).write_text(f"#!/bin/sh\n{text}\n")
            (self.root / name).chmod(0o755)
        addresses = " ".join(self.hosts[name].address for name in SERVERS)
        self.run(f"pyconsul secure-init -datacenter=shops {addresses}", None)
        token = self.root / "shops/keep/management.token"
        self.tokens["admin"] = token.read_text().strip()
        for host in self.hosts.values():
            host.install_agent()
        self.every(2, lambda: [unit.restart_if_exited() for unit in self.units])
        self.retry(f"pyconsul wait -nodes={len(self.hosts)}")
        self._create_tokens()
        self.run("pyconsul kv history -enable config/")
        self.run(f"pyconsul kv put config/web/mode {self.mode}", "rollout")
        for host in self.hosts.values():
            host.install_app()
        self._start_haproxy()
        alerts = f"pyconsul watch alerts -for={ALERT_FOR_S}s -group-wait=500ms"
        words = [*alerts.split(), f"-webhook={CALLBACK}/alerts"]
        self.front.unit("alerts", words, "alerts").start()

    def _create_tokens(self):
        agents = next(
            rules
            for rules in policies(EXEC_GUIDE)
            if "_rexec/" in rules and "event" not in rules
        )
        self.run(f"pyconsul acl policy update -name=agents -rules='{agents}'")
        for name, rules in {
            "exec": policy(EXEC_GUIDE, 'event "_rexec"'),
            "haproxy": policy(haproxy_guide.PAGE),
            "alerts": policy("docs/how-to/use/alerts.md", "service/alerts/"),
            "web": policy(ROLLOUT_GUIDE, '"rollouts/web/"')
            + READ_ALL.replace('service_prefix ""', 'service "cache"')
            * (self.set_up == "template"),
            "rollout": policy(ROLLOUT_GUIDE, '"config/"'),
            "user": READ_ALL + USER_POLICY,
        }.items():
            self.api("acl/policy", "PUT", {"Name": name, "Rules": rules})
            token = self.api("acl/token", "PUT", {"Policies": [{"Name": name}]})
            self.tokens[name] = token["SecretID"]

    def _start_haproxy(self):
        words = ["pyconsul-template", "-config=haproxy.hcl"]
        words.append(f"-status-addr={TEMPLATE_STATUS}")
        tool = self.front.unit("template", words, "haproxy")
        directory = self.haproxy_directory = tool.directory
        reload = f"test ! -e haproxy.pid || kill -{signal.SIGUSR2:d} $(cat haproxy.pid)"
        for name, heading in {
            "haproxy.cfg.j2": "Example template",
            "haproxy.hcl": "Keep HAProxy up to date",
        }.items():
            text = haproxy_guide.section(heading)[0]
            text = haproxy_guide.localized(text, directory, reload, "haproxy")
            (directory / name).write_text(text)
        # HAProxy already runs with its package's file when the tool starts.
        file, admin = directory / "haproxy.cfg", directory / "admin"
        file.write_text(f"global\n  stats socket {admin} level admin\n{IDLE_PROXY}")
        words = ["haproxy", "-W", "-db", "-n", "200", "-f", file, "-p"]
        self.front.unit("haproxy", [*words, directory / "haproxy.pid"]).start()
        self.wait(lambda: network.fetch(self.front.address, "/"), 60)
        tool.start()
