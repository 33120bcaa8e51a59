"""Restart all servers in turn under an application that retries nothing."""

from __future__ import annotations

import base64
import contextlib
import http.client
import itertools
import json
import os
import signal
import threading
import time
import uuid
from collections import Counter

import polling
from certificates import server_files
from cluster import Cluster
from planned_restart import DEFAULT_TIMINGS

RULES = """
key_prefix "app/" { policy = "write" }
session_prefix "" { policy = "write" }
service_prefix "" { policy = "write" }
node_prefix "" { policy = "write" }
"""
_ERRORS = (OSError, http.client.HTTPException)
_MODES = ("", "&stale", "&consistent")


@contextlib.contextmanager
def secured_cluster(folder, program=None, **options):
    """Yield three servers and a client agent with ACLs, mutual TLS and gossip keys."""
    [files], token = server_files(folder, "dc1"), str(uuid.uuid4())
    tls = {"ca_file": files.ca_file, "cert_file": files.cert_file}
    tls |= {"key_file": files.key_file, "verify_incoming": True}
    tls |= {"verify_outgoing": True, "verify_server_hostname": True}
    tokens = {"initial_management": token, "agent": token}
    settings = DEFAULT_TIMINGS | {
        "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
        "tls": {"internal_rpc": tls},
        "encrypt": base64.b64encode(os.urandom(32)).decode(),
        "disable_update_check": True,
        "ports": {"grpc_tls": -1},  # Each Consul server would open port 8503.
    }
    cluster = Cluster(folder, 3, 1, settings=settings, **options)
    for node in cluster.nodes:
        node.management_token = token
        node.PROGRAM = (program,) if program else node.PROGRAM
    with contextlib.closing(cluster):
        cluster.start().wait_voters(3)
        yield cluster


def application_token(agent):
    """Create a token with only the permissions that ``Load`` needs."""
    agent.put("/v1/acl/policy", {"Name": "app", "Rules": RULES})
    return agent.put("/v1/acl/token", {"Policies": [{"Name": "app"}]})["SecretID"]


def restart(cluster, server):
    """Restart a server with SIGTERM, and wait until it has caught up.

    Return whether it was the leader, and the seconds that it took to exit.
    """
    was_leader, began = server is cluster.leader(), time.monotonic()
    server.signal(signal.SIGTERM)
    server.process.wait(60)
    stop_s = time.monotonic() - began
    server.start()
    mark = f"/v1/kv/restarted/{uuid.uuid4().hex}"
    polling.until(
        lambda: server.request("PUT", mark)[0] == 200,
        server.tail,
        seconds=180,
        ignored=_ERRORS,
        process=server.process,
    )
    index = server.eventually(mark, bool)[0]["ModifyIndex"]
    server.eventually(
        "/v1/agent/self", lambda me: int(me["Stats"]["raft"]["applied_index"]) >= index
    )
    server.eventually("/v1/operator/autopilot/health", lambda h: h["FailureTolerance"])
    return was_leader, stop_s


class Load:
    """Writers, a reader, blocking queries and a lock, which all use one agent.

    ``rate`` is each writer's requests per second. A quarter of the blocking queries are
    for service health, which a client agent streams. ``datacenter`` names a remote one.
    """

    def __init__(self, agent, token="", *, writers, queries, rate, datacenter=""):
        self._agent, self._token, self._datacenter = agent, token, datacenter
        self._writers, self._queries, self._pause_s = writers, queries, 1 / rate
        self._stopped, self._lock = threading.Event(), threading.Lock()
        self._threads = []
        self.requests = Counter()
        """The number of finished requests of each kind."""
        self.failures = Counter()
        """The number of failures, by kind of request and error."""
        self.slowest_write_s = 0.0

    def __enter__(self):
        self._prepare()
        for number in range(self._queries):
            self._change(number, "before")
        for number in range(self._queries):
            self._start(self._watch, number)
        for number in range(self._writers):
            self._start(self._write, number)
        for work in (self._read, self._renew, self._monitor_lock):
            self._start(work)
        polling.until(lambda: self.requests["query"] >= self._queries)
        return self

    def __exit__(self, kind, *_):
        """Check that every query sees a change, and that no write was lost."""
        self._stopped.set()
        if kind is not None:
            return
        for number in range(self._queries):
            self._change(number, "after")
        self._must("PUT", f"kv/app/lock?release={self._session}")
        deadline = time.monotonic() + 60
        for thread in self._threads:
            thread.join(max(deadline - time.monotonic(), 0))
            if thread.is_alive():
                self._fail("query", "it has missed a change")
        stored = len(self._must("GET", "kv/app/written/?keys"))
        if stored < self.requests["write"] - self.failed("write"):
            self._fail("write", "an acknowledged write is missing")

    def failed(self, kind):
        """Return the number of failed requests of one kind."""
        return sum(n for (one, _), n in self.failures.items() if one == kind)

    def _prepare(self):
        session = {"TTL": "15s", "Node": self._agent.name}
        if self._datacenter:
            self._change(3, "before")
            session |= {"Node": "external", "NodeChecks": []}
        create = lambda: self._must("PUT", "session/create", session)  # noqa: E731
        # The leader might not have registered the agent's node yet.
        self._session = polling.until(create, ignored=OSError)["ID"]
        assert self._must("PUT", f"kv/app/lock?acquire={self._session}")

    def _start(self, work, *args):
        def run():
            with contextlib.closing(self._agent.connection(900)) as connection:
                try:
                    work(connection, *args)
                except Exception as error:
                    self._fail(work.__name__, repr(error))

        self._threads.append(threading.Thread(target=run, daemon=True))
        self._threads[-1].start()

    def _send(self, connection, method, path, body=None):
        if self._datacenter:
            path += f"{'&' if '?' in path else '?'}dc={self._datacenter}"
        headers = {"X-Consul-Token": self._token}
        connection.request(method, f"/v1/{path}", body and json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read().decode()
        if response.status != 200:
            raise OSError(f"{response.status} {text}")
        return json.loads(text), int(response.getheader("X-Consul-Index", 0))

    def _must(self, *request):
        with contextlib.closing(self._agent.connection(60)) as connection:
            return self._send(connection, *request)[0]

    def _try(self, kind, connection, *request):
        """Send a request once; return ``(None, 0)`` if it fails."""
        try:
            return self._send(connection, *request)
        except _ERRORS as error:
            connection.close()
            self._fail(kind, str(error))
            self._stopped.wait(self._pause_s)
            return None, 0
        finally:
            with self._lock:
                self.requests[kind] += 1

    def _fail(self, kind, error):
        with self._lock:
            self.failures[kind, error] += 1

    def _change(self, number, value):
        if number % 4 == 3:
            service = {"Service": f"watched-{number}", "Tags": [value]}
            node = {"Node": "external", "Address": "127.0.0.1", "Service": service}
            self._must(
                "PUT", "catalog/register", node | {"Datacenter": self._datacenter}
            )
        else:
            flags = int(value == "after")
            self._must("PUT", f"kv/app/watched/{number}?flags={flags}")

    def _watch(self, connection, number):
        path = f"kv/app/watched/{number}?wait=10m{_MODES[number % 3]}"
        if number % 4 == 3:
            path = f"health/service/watched-{number}?wait=10m"
        index = 0
        while True:
            rows, new = self._try("query", connection, "GET", f"{path}&index={index}")
            index = new or index
            if rows and (rows[0].get("Flags") or "'after'" in str(rows)):
                return

    def _write(self, connection, number):
        due = time.monotonic() + self._pause_s * number / self._writers
        for count in itertools.count():
            if self._stopped.wait(max(due - time.monotonic(), 0)):
                return
            began = time.monotonic()
            # With cas=0, a write that is applied twice returns false.
            path = f"kv/app/written/{number}/{count}?cas=0"
            if self._try("write", connection, "PUT", path)[0] is False:
                self._fail("write", "it was repeated")
            self.slowest_write_s = max(self.slowest_write_s, time.monotonic() - began)
            due = began + self._pause_s

    def _read(self, connection):
        for mode in itertools.cycle(_MODES):
            if self._stopped.wait(self._pause_s):
                return
            self._try("read", connection, "GET", f"kv/app/lock?{mode}")

    def _renew(self, connection):
        while not self._stopped.wait(2):
            self._try("lock", connection, "PUT", f"session/renew/{self._session}")

    def _monitor_lock(self, connection):
        """Watch the key as Go's ``Lock`` does, for which any error ends the lock."""
        index = 0
        while not self._stopped.is_set():
            path = f"kv/app/lock?consistent&wait=10m&index={index}"
            rows, new = self._try("lock", connection, "GET", path)
            index = new or index
            is_lost = rows and rows[0].get("Session") != self._session
            if is_lost and not self._stopped.is_set():
                self._fail("lock", "the session has lost the key")
