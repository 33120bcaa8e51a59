"""A client agent whose installed program a test can replace, and its users."""

import contextlib
import http.client
import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections import Counter

import polling
from cluster import Cluster, UnixConnection
from dnslib import DNSRecord
from site_certificates import SiteCa

TOKEN = "5f0c9d1e-2b7a-4c55-9d3e-8a1b6c7d2e4f"
WAIT_S = 30
_PROGRAM = """#!{python}
import os, sys, time
is_bridge = any(word.startswith("-handover-format") for word in sys.argv)
import pyconsul
pyconsul.__version__ = "{version}"
{fault}
from pyconsul.cli.main import program
program()
"""
_STEP = "from pyconsul.agent.restart.successor import Successor\nSuccessor."
BROKEN_PROGRAMS = {
    "No module named 'gone'": "import gone",
    "older than 0.10": "sys.exit('flag provided but not defined: -handover-format')",
    "has handover format 99": (
        "from pyconsul.agent.restart import messages\nmessages.FORMAT = 99"
    ),
    "exited with SIGKILL": _STEP + "commit = lambda *_: os.kill(os.getpid(), 9)",
    "did not take over in time": _STEP + "commit = lambda *_: time.sleep(60)",
}
"""Each program's fault, by the reason that the command must print."""
BROKEN_SETTINGS = {
    "invalid config key colour": {"colour": "red"},
    "datacenter has changed": {"datacenter": "dc9"},
    "ports.serf_lan has changed": {"ports": {"serf_lan": 8311}},
    "with another address or protocol": {"ports": {"http": 8501, "https": 8500}},
    "reaches no server": {"tls": {"internal_rpc": {"verify_outgoing": True}}},
    # Only a process that has the lock of data_dir opens the audit log.
    "audit.sink[a].path": {
        "audit": {
            "enabled": True,
            "sink": {
                "a": {"type": "file", "format": "json", "path": "/dev/null/audit"}
            },
        }
    },
}


class Site:
    """A server and a client agent, with ACLs, HTTPS, checks, watches and exec."""

    def __init__(self, folder):
        self.folder, self.ca = folder, SiteCa()
        tokens = {"initial_management": TOKEN, "agent": TOKEN, "dns": TOKEN}
        acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
        self.cluster = Cluster(folder, 1, 1, settings={"acl": acl}, tcp=True)
        self.server, self.client = self.cluster.nodes
        self.server.management_token = self.client.management_token = TOKEN
        self.address, self.socket = self.client.address, str(folder / "http.sock")
        self.client.PROGRAM = (str(folder / "pyconsul"),)
        # Later files win, so these directories follow the cluster's own settings.
        self.client.flags = [f"-config-dir={folder / 'config'}"]
        (folder / "config").mkdir()
        certificate, key = self.ca.issue("agent")
        for name, text in (("ca", self.ca.pem), ("cert", certificate), ("key", key)):
            data = text.encode() if isinstance(text, str) else text
            (folder / f"{name}.pem").write_bytes(data)
        self.install("1.0.0")
        self.configure("base", self._settings())

    def _settings(self):
        folder = self.folder
        role = {"args": ["echo", "set-tags=primary"], "allowed_tags": ["primary"]}
        return {
            "addresses": {
                "http": f"{self.address} unix://{self.socket}",
                "https": self.address,
            },
            "ports": {"https": 8501},
            "tls": {
                "defaults": {"ca_file": f"{folder}/ca.pem"},
                "https": {
                    "cert_file": f"{folder}/cert.pem",
                    "key_file": f"{folder}/key.pem",
                },
            },
            "leave_on_terminate": True,
            "pid_file": f"{folder}/pid",
            "enable_local_script_checks": True,
            "disable_remote_exec": False,
            "service": {
                "name": "db",
                "token": TOKEN,
                "check": {"interval": "1s", **role},
            },
            "watches": [
                {
                    "token": TOKEN,
                    "args": ["sh", "-c", f"cat >> {folder}/{name}"],
                    **what,
                }
                for name, what in (
                    ("keys", {"type": "key", "key": "watched"}),
                    ("events", {"type": "event", "name": "deploy"}),
                )
            ],
        }

    def start(self):
        self.cluster.start()
        client = self.client
        # After an ordinary start, this check would be critical for an hour.
        check = {"TCP": f"{self.address}:1", "Interval": "1h", "Status": "passing"}
        checks = [{**check, "Interval": "9000h"}, {"TTL": "20s", "CheckID": "ttl"}]
        client.put("/v1/agent/service/register", {"Name": "web", "Checks": checks})
        client.put("/v1/agent/check/pass/ttl")
        self.server.eventually("/v1/health/service/db?passing&tag=primary", bool)
        self.server.eventually("/v1/health/service/web?passing", bool)
        bound = ["serfHealth", "ttl", "service:db", "service:web:1"]
        session = client.put("/v1/session/create", {"Checks": bound})["ID"]
        assert client.put(f"/v1/kv/lock?acquire={session}", b"")
        polling.until(lambda: self.handled("keys") and self.handled("events"))

    def extend_the_ttl(self):
        """Keep the session while no ``Users`` send heartbeats."""
        check = {"ID": "ttl", "Name": "ttl", "ServiceID": "web", "TTL": "1h"}
        self.client.put("/v1/agent/check/register", check)
        self.client.put("/v1/agent/check/pass/ttl")

    def install(self, version, fault=""):
        text = _PROGRAM.format(python=sys.executable, version=version, fault=fault)
        (new := self.folder / "new").write_text(text)
        new.chmod(0o755)
        new.replace(self.folder / "pyconsul")

    def configure(self, name, settings):
        (new := self.folder / "new.json").write_text(json.dumps(settings))
        new.replace(self.folder / "config" / f"{name}.json")

    def command(self, *words, on=None):
        """Start a command for the client agent, or for the node ``on``."""
        variables = {
            "CONSUL_HTTP_ADDR": f"{(on or self.client).address}:8500",
            "CONSUL_HTTP_TOKEN": TOKEN,
        }
        return subprocess.Popen(
            [*self.server.PROGRAM, *words],
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    @contextlib.contextmanager
    def holding_a_lock(self):
        """``pyconsul lock`` uses HTTP/2, and gives up after one failed request."""
        holder = self.command("lock", "-monitor-retry=0", "job", "sleep 3000")
        try:
            self.server.eventually("/v1/kv/job/.lock", lambda rows: rows[0]["Session"])
            yield
            assert holder.poll() is None, finish(holder)
        finally:
            holder.terminate()
            finish(holder)

    def restart(self):
        """Return the command's exit status and output."""
        return finish(self.command("restart"))

    def await_log(self, text, start=0):
        polling.until(lambda: text in self.client.output()[start:], text, pause=0.005)

    def handled(self, name):
        """Return each input of a watch's handler."""
        path = self.folder / name
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [json.loads(line) for line in lines]

    def cluster_view(self):
        """Return what the servers know of the client, with the indexes."""
        get = self.server.get
        return (
            get("/v1/catalog/node/c1")["Services"],
            get("/v1/health/node/c1"),
            get("/v1/session/list"),
            get("/v1/kv/lock"),
        )


def finish(process):
    output = process.communicate(timeout=100)[0]
    return process.returncode, output


class Users(contextlib.ExitStack):
    """Clients of every kind, which never retry. ``failures`` must stay empty."""

    def __init__(self, site):
        super().__init__()
        self._site, self._is_over = site, threading.Event()
        self.failures, self.served, self.written = [], Counter(), set()
        address, tls = site.address, site.ca.client_context()
        tls.check_hostname = False

        def plain():
            return http.client.HTTPConnection(address, 8500, timeout=WAIT_S)

        kept, blocking, ttl = (self._closing(plain()) for _ in range(3))
        unix = self._closing(UnixConnection(site.socket, WAIT_S))
        https = self._closing(
            http.client.HTTPSConnection(address, 8501, timeout=WAIT_S, context=tls)
        )
        stream = self.enter_context(socket.create_connection((address, 8600), WAIT_S))
        index = site.client.request("GET", "/v1/kv/lock")[2]["x-consul-index"]

        def anew():
            with contextlib.closing(plain()) as connection:
                assert len(_call(connection, "GET", "/v1/agent/members")) == 2

        def block():
            (row,) = _call(blocking, "GET", f"/v1/kv/lock?index={index}&wait=10s")
            assert row["Session"]

        query = DNSRecord.question("web.service.consul")

        def resolve():
            assert DNSRecord.parse(query.send(address, 8600, timeout=WAIT_S)).rr

        def resolve_over_tcp():
            stream.sendall(len(query.pack()).to_bytes(2) + query.pack())
            assert DNSRecord.parse(stream.recv(4096)[2:]).rr

        users = {
            "new connections": anew,
            "one connection": lambda: self._write(kept),
            "Unix socket": lambda: self._write(unix),
            "HTTPS": lambda: self._write(https),
            "blocking query": block,
            "TTL": lambda: _call(ttl, "PUT", "/v1/agent/check/pass/ttl"),
            "DNS": resolve,
            "DNS over TCP": resolve_over_tcp,
        }
        for name, use in users.items():
            thread = threading.Thread(target=self._repeat, args=(name, use))
            thread.start()
            self.callback(thread.join)
        self.callback(blocking.close)
        self.callback(lambda: blocking.sock and blocking.sock.shutdown(socket.SHUT_RD))
        self.callback(self._is_over.set)
        self.names = {*users}

    def _closing(self, connection):
        return self.enter_context(contextlib.closing(connection))

    def _write(self, connection):
        key = f"written/{time.monotonic_ns()}"
        assert _call(connection, "PUT", f"/v1/kv/{key}") is True
        self.written.add(key)

    def _repeat(self, name, use):
        while not self._is_over.wait(0.05):
            try:
                use()
            except Exception as error:
                if not self._is_over.is_set():
                    self.failures.append((name, repr(error)))
                return
            self.served[name] += 1


def _call(connection, method, path):
    connection.request(method, path, headers={"X-Consul-Token": TOKEN})
    response = connection.getresponse()
    body = response.read()
    assert response.status == 200, (path, response.status, body)
    return json.loads(body or "null")
