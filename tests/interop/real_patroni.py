"""Patroni and PostgreSQL with the manual's settings, and a writer for each database."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import uuid
from pathlib import Path

import polling
import psutil
import psycopg
import yaml
from cluster import Cluster
from foreign import showing
from manual_policies import policy
from real_postgres import AS_USER
from typed_docs import ROOT

PAGE = "docs/how-to/use/integrations.md"
PATIENCE_S = 120


def guide_block(language, containing):
    section = (ROOT / PAGE).read_text().partition("\n## Patroni\n")[2]
    blocks = re.findall(rf"^```{language}\n(.*?)^```$", section, re.M | re.S)
    return next(block for block in blocks if containing in block)


class Database:
    """A Patroni member on the host of an agent."""

    def __init__(self, agent, token, commits):
        self.agent, self.name = agent, agent.name
        self.folder = agent.folder / "pg"
        self.folder.mkdir()
        self.log = self.folder / f"patroni-{self.name}.log"
        self.failed_writes = 0
        self._token, self._commits = token, commits
        self._stopped = threading.Event()

    def _settings(self):
        address = self.agent.address
        text = guide_block("yaml", "retry_timeout").replace("127.0.0.1", address)
        settings = yaml.safe_load(text)
        settings["name"] = self.name
        settings["bootstrap"]["initdb"] = ["data-checksums", "no-sync"]
        settings["bootstrap"]["dcs"]["postgresql"] = {"use_pg_rewind": True}
        api, sql = f"{address}:8008", f"{address}:5432"
        settings["restapi"] = {"listen": api, "connect_address": api}
        settings["watchdog"] = {"mode": "off"}  # It would reset the test's machine.
        settings["postgresql"] = {
            "listen": sql,
            "connect_address": sql,
            "data_dir": str(self.folder / "data"),
            "bin_dir": str(Path(shutil.which("postgres")).resolve().parent),
            "pgpass": str(self.folder / "pgpass"),
            "use_unix_socket": True,
            "authentication": {
                role: {"username": name, "password": self._token[:8]}
                for role, name in (("superuser", "postgres"), ("replication", "copy"))
            },
            "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            "pg_hba": [
                "local all,replication all trust",
                "host all,replication all 0.0.0.0/0 md5",
            ],
            "parameters": {
                "unix_socket_directories": str(self.folder),
                "shared_buffers": "16MB",
                "fsync": "off",
            },
        }
        return settings

    @contextlib.contextmanager
    def running(self):
        path = self.folder / "patroni.yml"
        path.write_text(yaml.safe_dump(self._settings()))
        words = [*self.agent.prefix, *AS_USER, sys.executable, "-m", "patroni", path]
        environ = {"PATH": os.environ["PATH"], "PATRONI_CONSUL_TOKEN": self._token}
        with self.log.open("wb") as log:
            patroni = subprocess.Popen(
                words, stdout=log, stderr=log, env=environ, cwd=self.folder
            )
        writer = threading.Thread(target=self._write)
        writer.start()
        try:
            with showing(self.log):
                yield self
        finally:
            self._stopped.set()
            patroni.kill()
            patroni.wait()
            self._stop_postgres()
            writer.join()

    def _stop_postgres(self):
        """Patroni detaches PostgreSQL, so its directory identifies its processes."""
        own = [
            process
            for process in psutil.process_iter(["cwd"])
            if Path(process.info["cwd"] or "/").is_relative_to(self.folder)
        ]
        # SIGQUIT lets PostgreSQL free its shared memory.
        for number in (signal.SIGQUIT, signal.SIGKILL):
            for process in own:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
            own = psutil.wait_procs(own, 3)[1]

    def _connect(self):
        # No partition cuts a Unix socket, so this is a client on the database's side.
        host = str(self.folder)
        return psycopg.connect(host=host, port=5432, user="postgres", autocommit=True)

    def _write(self):
        while not self._stopped.wait(0.3):
            try:
                with self._connect() as connection:
                    while not self._stopped.wait(0.1):
                        try:
                            connection.execute("CREATE TABLE IF NOT EXISTS t (n int)")
                            connection.execute("INSERT INTO t VALUES (1)")
                            self._commits.append(self.name)
                        except psycopg.errors.ReadOnlySqlTransaction:
                            self.failed_writes += 1
            except psycopg.Error:
                self.failed_writes += 1

    def is_streaming(self):
        with self._connect() as connection:
            rows = connection.execute("SELECT status FROM pg_stat_wal_receiver")
            return rows.fetchall() == [("streaming",)]


class Site:
    """Three servers and a client with ACLs. The client and one server run Patroni."""

    def __init__(self, stack, folder, network=None):
        secret = str(uuid.uuid4())
        tokens = {"initial_management": secret, "agent": secret}
        settings = {
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            "performance": {"raft_multiplier": 5},
            "autopilot": {"server_stabilization_time": "1s"},
        }
        self.cluster = Cluster(folder, 3, 1, network=network, settings=settings)
        stack.callback(self.cluster.close)
        server_settings = guide_block("hcl", "keep_leases")
        for node in self.cluster.nodes:
            node.management_token = secret
            own = server_settings if node.server else "leave_on_terminate = true"
            http = f'addresses {{ http = "unix://{node.socket} {node.address}" }}'
            node.flags = [*node.flags, f"-hcl={own}\n{http}"]
            node.start()
        self.observer = self.cluster.servers[0]
        self.cluster.settle()
        rules = {"Name": "patroni", "Rules": policy(PAGE, "service/shop-db/")}
        self.observer.put("/v1/acl/policy", rules)
        token = self.observer.put("/v1/acl/token", {"Policies": [{"Name": "patroni"}]})

        self._commits = []
        self.on_client, self.on_server = (
            Database(agent, token["SecretID"], self._commits)
            for agent in (self.cluster.clients[0], self.cluster.servers[-1])
        )
        stack.enter_context(self.on_client.running())
        self.wait_for_writes(self.on_client)
        stack.enter_context(self.on_server.running())
        self.wait_for_replica(self.on_server)

    @property
    def primaries(self):
        """The databases in the order of their commits. Two primaries alternate."""
        return [name for name, _ in itertools.groupby(self._commits[:])]

    def wait_for_writes(self, database, count=5):
        start = len(self._commits)
        polling.until(
            lambda: self._commits[start:].count(database.name) >= count,
            f"writes to {database.name}",
            PATIENCE_S,
        )

    def wait_for_replica(self, database):
        what = f"replication to {database.name}"
        polling.until(database.is_streaming, what, PATIENCE_S, psycopg.Error, 0.3)
        # Patroni promotes only a member that it has registered as running.
        self.wait_for_service("replica", database)

    def wait_for_service(self, role, database):
        self.observer.eventually(
            f"/v1/health/service/shop-db?passing&tag={role}",
            lambda found: [one["Node"]["Node"] for one in found] == [database.name],
            PATIENCE_S,
        )

    def leader_key(self):
        return self.observer.get("/v1/kv/service/shop-db/leader")[0]

    def wait_until_left(self, agent):
        self.observer.eventually(
            "/v1/agent/members",
            lambda found: {m["Name"]: m["Status"] for m in found}[agent.name] == 3,
            PATIENCE_S,
        )

    def stop(self, agent):
        agent.signal(signal.SIGTERM)
        agent.process.wait(PATIENCE_S)

    def start(self, agent):
        agent.start()
        self.wait_for_agent(agent)

    def wait_for_agent(self, agent):
        agent.eventually(
            f"/v1/health/node/{agent.name}",
            lambda found: (
                ("serfHealth", "passing")
                in [(check["CheckID"], check["Status"]) for check in found]
            ),
            PATIENCE_S,
        )
        self.cluster.wait_voters(3, PATIENCE_S)
