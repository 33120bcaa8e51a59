"""The tools on a ``secure-init`` cluster with two datacenters.

Every token has exactly the policy that the tool's page in the manual gives.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import polling
import pytest
from cluster import Loopback
from manual_policies import policies
from rollouts.hosts import needs_haproxy, play_demo

from pyconsul_client.errors import ClientError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

BIN = Path(sys.executable).parent
DEADLINE_S = 60.0
BACKEND = '{{ range service "web" }}server {{ .Address }}:{{ .Port }}{{ end }}'
UNKNOWN_TOKEN = "11111111-2222-3333-4444-555555555555"
pytestmark = pytest.mark.timeout(300)


until = partial(
    polling.until, seconds=DEADLINE_S, ignored=(AssertionError, ClientError, OSError)
)


class Secured:
    """A server and a client agent in dc1, and a server in dc2."""

    def __init__(self, root, stack):
        self.root, self._stack, self._tokens = root, stack, 0
        network = Loopback()
        self.server, self.client, self.remote = (network.add(n)[0] for n in (1, 2, 3))
        self.keep = root / "dc1" / "keep"
        self.local = {"CONSUL_HTTP_ADDR": f"{self.client}:8500"}
        self.https = {
            "CONSUL_HTTP_ADDR": f"https://{self.server}:8501",
            "CONSUL_CACERT": str(self.keep / "tls/ca.pem"),
            "CONSUL_CLIENT_CERT": str(self.keep / "tls/cert.pem"),
            "CONSUL_CLIENT_KEY": str(self.keep / "tls/key.pem"),
        }
        self.in_dc2 = {"CONSUL_HTTP_ADDR": f"{self.remote}:8500"}

    def start(self):
        self.output("pyconsul", "secure-init", self.server, env={})
        self.secrets = json.loads((self.keep / "cluster.json").read_text())
        (server,) = (self.root / "dc1").glob("server-*")
        self._agent(server, {})
        self._agent(
            self.root / "dc1" / "client",
            {
                "node_name": "app-1",
                "bind_addr": self.client,
                "client_addr": self.client,
                "retry_interval": "1s",
                "disable_remote_exec": False,
                "services": [{"name": "web", "port": 80}, {"name": "redis"}],
            },
        )
        self.remote_process = self._start_secondary()
        until(lambda: self.api("PUT", "kv/app/limit", b"10"))
        until(lambda: self.api("PUT", "kv/app/limit?dc=dc2", b"20"))
        until(lambda: self.api("GET", "kv/app/limit?dc=dc1", env=self.in_dc2))
        until(lambda: self.api("GET", "health/service/web", env=self.local))

    def _start_secondary(self):
        directory = self.root / "dc2"
        directory.mkdir()
        ca, key = self.keep / "tls/ca.pem", self.keep / "tls/ca-key.pem"
        words = ("-server", "-dc=dc2", f"-ca={ca}", f"-key={key}")
        self.output("pyconsul", "tls", "cert", "create", *words, env={})
        settings = {
            "server": True,
            "bootstrap_expect": 1,
            "datacenter": "dc2",
            "primary_datacenter": "dc1",
            "node_name": "remote",
            "disable_remote_exec": False,
            "bind_addr": self.remote,
            "client_addr": self.remote,
            "retry_join_wan": [self.server],
            "retry_interval_wan": "1s",
            "encrypt": self.secrets["encrypt"],
            "ca_file": str(ca),
            "cert_file": str(self.root / "dc2-server-consul-0.pem"),
            "key_file": str(self.root / "dc2-server-consul-0-key.pem"),
            "verify_incoming": True,
            "verify_server_hostname": True,
            "acl": {
                "enabled": True,
                "default_policy": "deny",
                "policy_ttl": "1s",
                "tokens": {"agent": self.secrets["agents"]},
            },
        }
        return self._agent(directory, settings)

    def _agent(self, directory, settings):
        fast = {"performance": {"raft_multiplier": 1}}
        (directory / "test.json").write_text(json.dumps(settings | fast))
        words = (f"-config-dir={directory}", f"-data-dir={directory / 'data'}")
        return self.spawn(directory / "log", "pyconsul", "agent", *words, env={})

    def spawn(self, log, program, *words, env):
        with log.open("wb") as file:
            process = subprocess.Popen(
                [BIN / program, *words],
                env=os.environ | env,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def api(self, method, path, body=b"", env=None):
        options = resolve(env or self.https, token=self.secrets["management"])
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        status, _, response = request(method, f"/v1/{path}", data, options=options)
        assert status == 200, response
        return json.loads(response)

    def token(self, rules):
        """Return the environment variable for a new token with the given rules."""
        self._tokens += 1
        name = f"policy-{self._tokens}"
        self.api("PUT", "acl/policy", {"Name": name, "Rules": rules})
        token = self.api("PUT", "acl/token", {"Policies": [{"Name": name}]})
        return {"CONSUL_HTTP_TOKEN": token["SecretID"]}

    def run(self, program, *words, env):
        return subprocess.run(
            [BIN / program, *words],
            env=os.environ | env,
            cwd=self.root,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )

    def output(self, program, *words, env):
        """Return the output of a run that must succeed without any warning."""
        done = self.run(program, *words, env=env)
        assert (done.returncode, done.stderr) == (0, ""), done.stdout
        return done.stdout

    def render(self, text, *words, env):
        (self.root / "in.ctmpl").write_text(text)
        return self.run("pyconsul-template", "-template=in.ctmpl:out", *words, env=env)


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        cluster = Secured(tmp_path_factory.mktemp("secured"), stack)
        cluster.start()
        yield cluster


def test_template_with_its_documented_policy(secured):
    (rules,) = policies("docs/how-to/tools/template.md")
    text = BACKEND + ' {{ key "app/limit" }} {{ key "app/limit@dc2" }}'
    done = secured.render(text, "-once", env=secured.https | secured.token(rules))
    assert (done.returncode, done.stderr) == (0, "")
    assert (secured.root / "out").read_text() == f"server {secured.client}:80 10 20"


def test_envconsul_with_its_documented_policy(secured):
    (rules,) = policies("docs/how-to/tools/envconsul.md")
    env = secured.local | secured.token(rules)
    words = ("-once", "-prefix=app@dc2", "-upcase", "printenv", "LIMIT")
    assert secured.output("envconsul", *words, env=env) == "20\n"


def test_watch_with_its_documented_policy(secured):
    (rules,) = policies("docs/how-to/use/watches.md")
    env = secured.local | secured.token(rules)
    words = ("watch", "-once", "-type=service", "-service=web", "cat")
    (instance,) = json.loads(secured.output("pyconsul", *words, env=env))
    assert instance["Node"]["Node"] == "app-1"


def test_exec_fails_until_the_agents_have_their_documented_rule(secured):
    agents, caller = policies("docs/how-to/use/exec.md")[:2]
    env = secured.local | secured.token(caller)
    words = ("-service", "redis", "uptime" if shutil.which("uptime") else "id")
    done = secured.run("pyconsul", "exec", "-wait=300ms", *words, env=env)
    assert done.returncode == 2
    assert '(acl.tokens.agent) needs key:write on "_rexec/"' in done.stderr

    policy = secured.api("GET", "acl/policy/name/agents")
    update = {"Name": "agents", "Rules": agents}
    secured.api("PUT", f"acl/policy/{policy['ID']}", update)
    output = secured.output("pyconsul", "exec", *words, env=env)
    assert "==> app-1: finished with exit code 0" in output

    servers = 'service "consul" { policy = "read" }'
    env = secured.local | secured.token(caller + servers)
    words = ("exec", "-datacenter=dc2", "-wait=500ms", "true")
    finished = "==> remote: finished with exit code 0"
    # dc2 caches the agents' previous policy for policy_ttl.
    until(lambda: finished in secured.run("pyconsul", *words, env=env).stdout)
    words = ("exec", "-datacenter=dc2", "-service-name=consul", "-wait=10s", "true")
    assert "==> remote: ok" in secured.output("pyconsul", *words, env=env)


def test_replicate_with_its_documented_policy(secured):
    rules, *_ = policies("docs/how-to/tools/replicate.md")
    env = secured.in_dc2 | secured.token(rules)
    words = ("-prefix=app@dc1:backup/app", "-once")
    secured.api("PUT", "kv/backup/app/obsolete?dc=dc2", b"1")
    secured.output("pyconsul-replicate", *words, env=env)
    assert secured.api("GET", "kv/backup/?keys&dc=dc2") == ["backup/app/limit"]

    done = secured.run(
        "pyconsul-replicate", "-prefix=app/@dc1:other/", "-once", env=env
    )
    assert done.returncode == 14
    assert 'needs key:write on "other/limit"' in done.stderr
    done = secured.run(
        "pyconsul-replicate", "-prefix=db@dc1:backup/app", "-once", env=env
    )
    assert done.returncode == 14
    assert 'needs key:read on "db"' in done.stderr
    env = secured.in_dc2 | secured.token(
        rules + 'key_prefix "two/" { policy = "read" }'
    )
    words = ("-prefix=app/@dc1:two/", "-conflict=source", "-once")
    done = secured.run("pyconsul-replicate", *words, env=env)
    assert 'needs key:write on "two/limit"' in done.stderr


def test_filtered_results_are_reported_once(secured):
    env = secured.local | secured.token('service "web" { policy = "read" }')
    warning = 'needs service:read on "web" and node:read on its nodes'
    assert secured.render(BACKEND, "-once", env=env).stderr.count(warning) == 1
    explained = secured.render(BACKEND, "-explain", env=env).stdout
    assert warning.replace("needs", "lacks") in explained
    words = ("watch", "-type=service", "-service=web", "-once", "cat")
    assert secured.run("pyconsul", *words, env=env).stderr.count(warning) == 1
    env |= secured.token(
        'key_prefix "copy/" { policy = "write" } '
        'key_prefix "service/" { policy = "write" }'
    )
    for program, *words in (
        ("envconsul", "-once", "-prefix=app", "true"),
        ("pyconsul-replicate", "-once", "-prefix=app/@dc2:copy/"),
    ):
        done = secured.run(program, *words, env=env)
        assert done.stderr.count('key:read on "app/"') == 1, done.stderr


def test_an_empty_result_without_a_token_is_reported(secured):
    for done in (
        secured.render(BACKEND, "-once", env=secured.local),
        secured.run("envconsul", "-once", "-prefix=app", "true", env=secured.local),
    ):
        assert done.returncode == 14
        assert done.stderr.count("no ACL token is set") == 1


@pytest.mark.parametrize("scheme_and_port", ["https://{}:8500", "http://{}:8501"])
def test_the_wrong_scheme_names_the_address(secured, scheme_and_port):
    env = secured.https | {"CONSUL_HTTP_ADDR": scheme_and_port.format(secured.server)}
    once = ("-once", "-consul-retry=false")
    for done in (
        secured.render(BACKEND, *once, env=env),
        secured.run("envconsul", *once, "-prefix=app", "true", env=env),
    ):
        assert (done.returncode, "-consul-addr" in done.stderr) == (14, True), done


def test_a_missing_client_certificate_is_named(secured):
    env = {name: value for name, value in secured.https.items() if "CLIENT" not in name}
    once = ("-once", "-consul-retry=false")
    for done in (
        secured.render(BACKEND, *once, env=env),
        secured.run("envconsul", *once, "-prefix=app", "true", env=env),
    ):
        assert (done.returncode, "-consul-ssl-cert" in done.stderr) == (14, True), done


def test_replicate_names_the_settings_of_the_source(secured):
    words = ("-once", "-consul-retry=false", "-source-addr=127.0.0.1:1", "-prefix=app")
    done = secured.run("pyconsul-replicate", *words, env=secured.local)
    assert "check -source-addr or source.address" in done.stderr


@pytest.mark.parametrize("program", ["envconsul", "pyconsul-template"])
def test_a_reload_with_wrong_settings_keeps_the_child(secured, tmp_path, program):
    config, log, pids = (tmp_path / name for name in ("config.json", "log", "pids"))
    (rules,) = policies("docs/how-to/tools/envconsul.md")
    token = secured.token(rules)["CONSUL_HTTP_TOKEN"]
    good = {"address": f"{secured.client}:8500", "token": token}
    child = tmp_path / "child"
    # The child exits with its parent, which the fixture kills.
    child.write_text(
        f"#!/bin/sh\necho $$ >>{pids}\nwhile kill -0 $PPID; do sleep 0.2; done\n"
    )
    child.chmod(0o755)
    (tmp_path / "in.ctmpl").write_text('{{ key "app/limit" }}')
    words = ["-prefix=app", child]
    if program == "pyconsul-template":
        words = [f"-template={tmp_path}/in.ctmpl:{tmp_path}/out", f"-exec={child}"]
    config.write_text(json.dumps({"consul": good}))
    tool = secured.spawn(log, program, f"-config={config}", *words, env={})
    started = until(pids.read_text)
    for wrong, setting in (
        ({"address": "127.0.0.1:1"}, "consul.address"),
        ({"token": UNKNOWN_TOKEN}, "consul.token or"),
        ({"token_file": str(tmp_path / "missing")}, "consul.token_file"),
        ({"ssl": {"enabled": True, "ca_cert": str(child)}}, "-consul-ssl-ca-cert"),
    ):
        config.write_text(json.dumps({"consul": good | wrong}))
        tool.send_signal(signal.SIGHUP)
        until(lambda setting=setting: setting in log.read_text())
        assert (tool.poll(), pids.read_text()) == (None, started)
        os.kill(int(started), 0)


def test_a_denied_key_ends_a_single_run(secured):
    env = secured.local | secured.token('key "other" { policy = "read" }')
    needs = 'needs key:read on "app/limit"'
    (secured.root / "out").write_text("old")
    done = secured.render('{{ key "app/limit" }}', "-once", env=env)
    assert (done.returncode, done.stderr.count(needs)) == (14, 1)
    assert "attempts" not in done.stderr
    done = secured.render('{{ key "app/limit" }}', "-explain", env=env)
    assert (done.returncode, done.stdout.count(needs)) == (14, 1)
    assert (secured.root / "out").read_text() == "old"
    done = secured.run("envconsul", "-once", "-key=A=app/limit", "true", env=env)
    assert (done.returncode, done.stderr.count(needs)) == (14, 1)
    words = ("watch", "-once", "-type=key", "-key=app/limit", "cat")
    done = secured.run("pyconsul", *words, env=env)
    assert (done.returncode, done.stderr.count(needs)) == (1, 1)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("CONSUL_HTTP_ADDR", "127.0.0.1:1"),
        ("CONSUL_HTTP_TOKEN", UNKNOWN_TOKEN),
        ("CONSUL_HTTP_TOKEN_FILE", "missing"),
        ("CONSUL_CACERT", "dc2-server-consul-0.pem"),
        ("CONSUL_CLIENT_CERT", "missing"),
        ("CONSUL_TLS_SERVER_NAME", "other.example"),
    ],
)
def test_a_wrong_connection_setting_is_named(secured, name, value):
    env = secured.https | {name: value}
    once = ("-once", "-consul-retry=false")
    for done in (
        secured.render(BACKEND, *once, env=env),
        secured.run("envconsul", *once, "-prefix=app", "true", env=env),
        secured.run("pyconsul-replicate", *once, "-prefix=app@dc2", env=env),
        secured.run("pyconsul", "watch", "-type=nodes", env=env),
        secured.run("pyconsul", "exec", "true", env=env),
    ):
        assert done.returncode != 0, done.args
        assert re.search(rf"{name}\b", done.stderr), (done.args, done.stderr)
        assert UNKNOWN_TOKEN not in done.stderr


def test_a_new_token_keeps_the_results_of_an_unreachable_datacenter(secured, tmp_path):
    (rules,) = policies("docs/how-to/tools/template.md")
    source, out, log = tmp_path / "in.ctmpl", tmp_path / "out", tmp_path / "log"
    source.write_text('{{ key "app/limit" }} {{ key "app/limit@dc2" }}')
    config = tmp_path / "config.json"

    def configure(env):
        config.write_text(json.dumps({"consul": {"token": env["CONSUL_HTTP_TOKEN"]}}))

    configure(secured.token(rules))
    words = (f"-config={config}", f"-template={source}:{out}")
    tool = secured.spawn(log, "pyconsul-template", *words, env=secured.local)
    until(lambda: out.read_text() == "10 20")
    secured.remote_process.send_signal(signal.SIGSTOP)
    try:
        configure(secured.token(rules))
        tool.send_signal(signal.SIGHUP)
        until(lambda: "configuration reloaded" in log.read_text())
        secured.api("PUT", "kv/app/limit", b"11")
        until(lambda: out.read_text() == "11 20")

        configure({"CONSUL_HTTP_TOKEN": UNKNOWN_TOKEN})
        tool.send_signal(signal.SIGHUP)
        until(lambda: "key app/limit: Unexpected response code: 403" in log.read_text())
        assert (tool.poll(), out.read_text()) == (None, "11 20")
    finally:
        secured.remote_process.send_signal(signal.SIGCONT)
        secured.api("PUT", "kv/app/limit", b"10")


@needs_haproxy
def test_the_rollout_demo_with_its_documented_policies(secured):
    app, operator = policies("docs/how-to/tools/rollouts.md")
    (template,) = policies("docs/how-to/tools/template.md")
    environments = {
        "app": secured.local | secured.token(app),
        "haproxy": secured.https | secured.token(template),
        "operator": secured.https | secured.token(operator),
    }
    # The instance of web that the other tests look up does not serve requests.
    admin = secured.local | {"CONSUL_HTTP_TOKEN": secured.secrets["management"]}
    secured.output("pyconsul", "maint", "-enable", "-service=web", env=admin)
    try:
        play_demo(environments)
    finally:
        secured.output("pyconsul", "maint", "-disable", "-service=web", env=admin)
    until(lambda: secured.api("GET", "health/service/web?passing"))
