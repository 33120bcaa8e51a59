"""Readers that follow the written version, and record when it last changed."""

import os
import re
import socket
import subprocess
import threading
import time
from pathlib import Path

from .cluster import ERRORS, READER, WRITER

POLL_S = 0.5
KEY = "kv/app/k?raw&dc=dc1"


def version_in(data):
    found = re.search(rb"version-(\d+)", data)
    return int(found[1]) if found else 0


class Reader(threading.Thread):
    """Follows ``path`` with blocking queries that wait for ten minutes."""

    blocks = True

    def __init__(self, agent, group, path):
        super().__init__(daemon=True, name=f"{agent.name} {group} {path}")
        self.agent, self.group, self.path = agent, group, path
        self.value = self.changed_at = self.index = 0
        self.error, self.went_back = "", False

    def run(self):
        while True:
            try:
                value = self.read()
            except ERRORS as error:
                self.error = str(error)
                time.sleep(POLL_S)
                continue
            if value != self.value:
                self.went_back |= self.is_regression(value)
                self.changed_at, self.value = time.monotonic(), value
            time.sleep(0.02 if self.index else POLL_S)

    def is_regression(self, value):
        """A read that allows stale results must only never become empty."""
        if self.group in ("dns", "tools") or re.search("stale|cached", self.path):
            return not value
        return value < self.value

    def is_current(self, version, is_revoked):
        return self.value == version

    def read(self):
        path = self.path + (f"&index={self.index}&wait=10m" if self.index else "")
        status, headers, data = self.agent.request(
            "GET", path, token=READER, timeout=660 if self.index else 3
        )
        if status not in (200, 404):
            raise OSError(f"{status} {data[:120]}")
        if self.blocks:
            index = int(headers.get("X-Consul-Index", 0))
            self.index = index if index >= self.index else 0
        return version_in(data)


class Poller(Reader):
    blocks = False


class Resolver(Reader):
    """Reads the version from the last two bytes of an A record."""

    def read(self):
        labels = self.path.encode().split(b".")
        name = b"".join(bytes([len(label)]) + label for label in labels)
        query = b"\0\1\1\0\0\1" + bytes(6) + name + b"\0\0\1\0\1"
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.settimeout(2)
            udp.sendto(query, (self.agent.ip, 8600))
            reply = udp.recv(512)
        if (rcode := reply[3] & 15) not in (0, 3):
            raise OSError(f"rcode {rcode}")
        return int.from_bytes(reply.partition(b"\0\4\x7f\x09")[2][:2], "big")


class TokenUser(Reader):
    """Follows the HTTP status for the token that each round revokes."""

    def __init__(self, agent, cluster):
        super().__init__(agent, "token", "health/service/web?stale")
        self.cluster = cluster

    def is_current(self, version, is_revoked):
        return self.value == (403 if is_revoked else 200)

    def read(self):
        token = self.cluster.token["SecretID"]
        return self.agent.request("GET", self.path, token=token, timeout=3)[0]


class ToolOutput(Reader):
    """Follows the file that a tool writes."""

    def read(self):
        return version_in(Path(self.path).read_bytes()) or self.value


def api_readers(cluster):
    for agent in cluster.agents:
        home = "server" if agent in cluster.servers else agent.name
        yield Poller(agent, "poll", KEY)
        yield Resolver(agent, "dns", "web.service.dc1.consul")
        yield TokenUser(agent, cluster)
        for mode in "", "&stale", "&consistent", "&cached":
            group = "stream" if home == "client" and mode != "&consistent" else home
            yield Reader(agent, group, f"health/service/web?dc=dc1{mode}")
            yield Reader(agent, home, f"catalog/service/web?dc=dc1{mode}")
            if mode != "&cached":
                yield Reader(agent, home, KEY + mode)
        if home == "server":
            yield Reader(agent, "sync", "catalog/service/local?stale")
    yield Reader(cluster.dc2, "replica", "config/service-defaults/x?dc=dc2")


def tool_readers(cluster, directory):
    """Start the tools in ``directory`` with their default retry settings."""

    def start(agent, program, *arguments):
        settings = {"CONSUL_HTTP_ADDR": f"{agent.ip}:8500", "CONSUL_HTTP_TOKEN": WRITER}
        with Path(f"{program}.log").open("a") as log:
            subprocess.Popen(
                [directory / program, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | settings | {"XDG_STATE_HOME": str(Path.cwd())},
            )

    client = cluster.client
    Path("key.tpl").write_text('{{ key "app/k" }}')
    Path("web.tpl").write_text('{{ range service "web" }}{{ .Tags }}{{ end }}')
    templates = "-template=key.tpl:key.out", "-template=web.tpl:web.out"
    start(client, "pyconsul-template", *templates)
    child = "echo $k >env.out; exec sleep 86400"
    start(client, "envconsul", "-prefix=app", "sh", "-c", child)
    watch = "watch", "-type=service", "-service=web", "cat >watch.out"
    start(client, "pyconsul", *watch)
    for name in "key", "web", "env", "watch":
        yield ToolOutput(client, "tools", f"{name}.out")
    start(cluster.dc2, "pyconsul-replicate", "-prefix=app@dc1")
    yield Reader(cluster.dc2, "tools", "kv/app/k?raw&dc=dc2")
