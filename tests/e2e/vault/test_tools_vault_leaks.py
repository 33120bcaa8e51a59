"""The guide "Replace a leaked secret", on three hosts with PostgreSQL and traffic."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
import threading
from contextlib import ExitStack
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from polling import until
from real_postgres import running_postgres
from real_vault import needs_vault
from running_agent import free_port
from template_process import Process
from typed_docs import ROOT

pytestmark = [
    needs_vault,
    pytest.mark.skipif(shutil.which("jq") is None, reason="jq is missing"),
]

BIN = Path(sys.executable).parent
CREDENTIALS = "database/creds/web"
APP = """
import http.server, os, signal, sys, psycopg
signal.alarm(600)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        user, status = os.environ["username"], 200
        try:
            psycopg.connect(sys.argv[2], user=user, password=os.environ["password"]).close()
        except psycopg.Error:
            status = 500
        self.send_response(status)
        self.end_headers()
        self.wfile.write(f"{user} {sys.argv[3]}".encode())
    def log_message(self, *_):
        pass
http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""  # noqa: E501


@pytest.fixture(scope="module")
def database(tmp_path_factory, vault):
    with running_postgres(tmp_path_factory.mktemp("postgres"), "root") as port:
        address = f"127.0.0.1:{port}/postgres?sslmode=disable"
        vault.ask("PUT", "sys/mounts/database", type="database")
        vault.ask(
            "PUT",
            "database/config/pg",
            plugin_name="postgresql-database-plugin",
            connection_url=f"postgresql://postgres:root@{address}",
            allowed_roles="web",
        )
        create = """CREATE ROLE "{{name}}" LOGIN PASSWORD '{{password}}'"""
        role = {"db_name": "pg", "creation_statements": create, "default_ttl": "1h"}
        vault.ask("PUT", "database/roles/web", **role)
        rule = f'path "{CREDENTIALS}" {{ capabilities = ["read"] }}'
        vault.ask("PUT", "sys/policies/acl/web", policy=rule)
        yield f"postgresql://{address}"


def get(url, token=""):
    try:
        response = urlopen(Request(url, headers={"X-Consul-Token": token}), timeout=30)
    except HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


class Host:
    def __init__(self, folder, tool, consul, vault, database):
        self.folder, self.port, self.database = folder, free_port(), database
        self.status = f"127.0.0.1:{free_port()}"
        token = vault.ask("PUT", "auth/token/create", policies=["web"])["auth"]
        self.settings = {
            "vault": {"address": vault.url, "token": token["client_token"]},
            "status_addr": self.status,
            "cache": "cache",
            "rollout": {"lock": tool, "host": folder.name, "healthy": {"stable": "1s"}},
            "register": {"name": tool, "port": self.port, "drain": "2s"},
        }
        self.settings["register"]["check"] = {"http": f"http://127.0.0.1:{self.port}/"}
        text = '{{ with secret "%s" }}{{ .Data.%s }}{{ end }}'
        if tool == "envconsul":
            self.settings["secret"] = {"path": CREDENTIALS, "no_prefix": True}
        else:
            self.settings["env_template"] = {
                name: {"contents": text % (CREDENTIALS, name)}
                for name in ("username", "password")
            }
        folder.mkdir()
        self.configure("v1", replaces=True)
        environ = {"CONSUL_HTTP_ADDR": consul.url, "CONSUL_HTTP_TOKEN": consul.token}
        self.tool = Process(folder, (BIN / tool, "-config=c.json"), environ)

    def configure(self, version, *, replaces):
        command = [sys.executable, "-c", APP, str(self.port), self.database, version]
        self.settings["exec"] = {"command": command, "kill_signal": "SIGTERM"}
        self.settings["vault"]["replace_on_reload"] = replaces
        (self.folder / "c.json").write_text(json.dumps(self.settings))

    def answer(self):
        return get(f"http://127.0.0.1:{self.port}/")


class Traffic(threading.Thread):
    """Sends requests to every instance that Consul lists as passing."""

    def __init__(self, passing):
        super().__init__()
        self._passing, self._stopped = passing, threading.Event()
        self.results, self.fewest = [], 3

    def run(self):
        while not self._stopped.wait(0.3):
            ports = self._passing()
            self.fewest = min(self.fewest, len(ports))
            for port in ports:
                try:
                    self.results.append(get(f"http://127.0.0.1:{port}/"))
                except OSError as error:
                    self.results.append((0, str(error)))

    def stop(self):
        self._stopped.set()
        self.join()


def guide_steps():
    page = (ROOT / "docs/how-to/tools/vault.md").read_text()
    section = page.partition("## Replace a leaked secret")[2].partition("\n## ")[0]
    blocks = re.findall(r"```sh shown\n(.*?) *```", section, re.S)
    return [textwrap.dedent(block) for block in blocks]


@pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template"])
def test_replacing_first_fails_no_request(tmp_path, consul, vault, database, tool):
    def passing():
        url = f"{consul.url}/v1/health/service/{tool}?passing"
        return [e["Service"]["Port"] for e in json.loads(get(url, consul.token)[1])]

    def shell(script):
        environ = {"VAULT_ADDR": vault.url, "VAULT_TOKEN": vault.token}
        words = ["timeout", "180", "bash", "-ec", script]
        return subprocess.Popen(words, cwd=tmp_path, env=os.environ | environ)

    def wait_for(condition):
        logs = lambda: "\n".join(host.tool.text() for host in hosts)  # noqa: E731
        until(condition, logs, 120, OSError, pause=0.2)

    def leases():
        return vault.ask("LIST", f"sys/leases/lookup/{CREDENTIALS}")["data"]["keys"]

    with ExitStack() as stack:
        hosts = []
        for name in "abc":
            hosts.append(Host(tmp_path / name, tool, consul, vault, database))
            stack.callback(hosts[-1].tool.end)
        wait_for(lambda: len(passing()) == 3)
        (traffic := Traffic(passing)).start()
        stack.callback(traffic.stop)
        listing, reloading, revoking = guide_steps()
        assert shell(listing).wait() == 0
        loops = [
            shell(
                f"systemctl() {{ kill -HUP {host.tool.process.pid}; }}\n"
                + reloading.replace("127.0.0.1:9101", host.status)
            )
            for host in hosts
        ]
        assert [loop.wait() for loop in loops] == [0, 0, 0]
        assert shell(revoking).wait() == 0
        old = json.loads((tmp_path / "old-leases.json").read_text())
        assert (len(leases()), {*leases()} & {*old}) == (3, set())

        # A reload that changes the command also takes turns.
        for host in hosts:
            host.configure("v2", replaces=False)
            host.tool.send(signal.SIGHUP)
        wait_for(lambda: all(host.answer()[1].endswith("v2") for host in hosts))
        wait_for(lambda: len(passing()) == 3)
        traffic.stop()
        assert ({status for status, _ in traffic.results}, traffic.fewest) == ({200}, 2)
        assert len({text.split()[0] for _, text in traffic.results}) == 6

        # Without a reload, the failing checks make the hosts ask Vault early.
        vault.ask("PUT", f"sys/leases/revoke-prefix/{CREDENTIALS}", sync=True)
        wait_for(lambda: all("revoked; replacing" in h.tool.text() for h in hosts))
        wait_for(lambda: all(host.answer()[0] == 200 for host in hosts))
        wait_for(lambda: all(get(f"http://{h.status}/health")[0] == 200 for h in hosts))
