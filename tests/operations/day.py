"""The cluster, the applications and the tools, set up as the guides describe."""

import json
import os
import shlex
import signal
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import haproxy_guide
from manual_policies import policies, policy

from operations import network
from operations.host import CLIENTS, FRONT, ROLLOUT_GUIDE, SERVERS, Host
from operations.journal import Journal
from operations.remote import Remote

ALERT_FOR_S = 6
CALLBACK = f"http://{network.ADMIN}:9000"
TEMPLATE_STATUS = "127.0.0.1:8800"
EXEC_GUIDE = "docs/how-to/use/exec.md"
READ_ALL = """
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
"""
USER_POLICY = """
key_prefix "day/" { policy = "write" }
session_prefix "" { policy = "write" }
"""
IDLE_PROXY = "frontend http\n  mode http\n  timeout client 30s\n  bind :80\n"


class Callbacks(BaseHTTPRequestHandler):
    """The webhook of the alerts, the hosts' service manager, and the error rate."""

    def do_POST(self):
        day, reply = self.server.day, ""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/alerts":
            day.log(f"alert: {json.loads(body)['text']}")
            day.alerts += [(day.now(), a) for a in json.loads(body)["alerts"]]
        elif self.path == "/deploy":
            day.hosts_by_address[self.client_address[0]].deploy()
        else:
            reply = str(day.probe_status())
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{reply}".encode())


class Day(Journal):
    def __init__(self, root, set_up, programs):
        super().__init__()
        self.root, self.set_up, self.programs = root, set_up, programs
        self.has_rollouts = set_up.app != "plain"
        self.release, self.mode, self.serial = "good-0", "good-0", 0
        self.units, self.alerts, self.tokens = [], [], {}
        self.hosts_by_address = {}
        self.deploy_script = root / "deploy-web"
        self.users = self.spare = None
        self.slots_free_at = 0.0
        """Until this time, a lost host might still reserve a slot of the rollout."""
        self.rush = threading.Event()
        """While it is set, the writers do not pause."""
        self._zones = network.create()
        names = SERVERS + CLIENTS[: set_up.fleet]
        self.hosts = {name: Host(self, name) for name in names}
        self.remote = Remote(self) if set_up.link else None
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
        return {self.hosts_by_address[address].name for address in addresses}

    def version(self, quality):
        self.serial += 1
        return f"{quality}-{self.serial}"

    def new_timeout(self):
        self.serial += 1
        return f"{30 + self.serial}s"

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
            start_new_session=True,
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

    def api(self, path, method="GET", body=None, host=FRONT):
        """Call the API as the administrator, and repeat the call after an error."""
        token = self.tokens["admin"]
        reply = self.wait(lambda: network.api(host, token, path, method, body), 60)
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
        if self.remote:
            self.remote.start()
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
            "exec": policy(EXEC_GUIDE, 'event "_rexec"')
            + 'service "consul" { policy = "read" }' * bool(self.remote),
            "haproxy": policy(haproxy_guide.PAGE),
            "alerts": policy("docs/how-to/use/alerts.md", "service/alerts/"),
            "web": policy(ROLLOUT_GUIDE, '"rollouts/web/"')
            + READ_ALL.replace('service_prefix ""', 'service "cache"')
            * (self.set_up.app == "template"),
            "rollout": policy(ROLLOUT_GUIDE, '"config/"'),
            "user": READ_ALL + USER_POLICY,
        }.items():
            self.create_token(name, rules)

    def create_token(self, name, rules):
        self.api("acl/policy", "PUT", {"Name": name, "Rules": rules})
        token = self.api("acl/token", "PUT", {"Policies": [{"Name": name}]})
        self.tokens[name] = token["SecretID"]

    def _start_haproxy(self):
        words = ["pyconsul-template", "-config=haproxy.hcl"]
        words.append(f"-status-addr={TEMPLATE_STATUS}")
        tool = self.template = self.front.unit("template", words, "haproxy")
        directory = self.haproxy_directory = tool.directory
        reload = f"test ! -e haproxy.pid || kill -{signal.SIGUSR2:d} $(cat haproxy.pid)"
        for name, heading in {
            "haproxy.cfg.j2": "Example template",
            "haproxy.hcl": "Keep HAProxy up to date",
        }.items():
            text = haproxy_guide.section(heading)[0]
            if self.remote and name.endswith(".j2"):
                [backend] = haproxy_guide.section("Use another datacenter as a backup")
                text = text.partition("\nbackend web")[0] + "\n" + backend
            text = haproxy_guide.localized(text, directory, reload, "haproxy")
            (directory / name).write_text(text)
        # HAProxy already runs with its package's file when the tool starts.
        file, admin = directory / "haproxy.cfg", directory / "admin"
        file.write_text(f"global\n  stats socket {admin} level admin\n{IDLE_PROXY}")
        words = ["haproxy", "-W", "-db", "-n", "200", "-f", file, "-p"]
        self.front.unit("haproxy", [*words, directory / "haproxy.pid"]).start()
        self.wait(lambda: network.fetch(self.front.address, "/"), 60)
        tool.start()
