"""Servers whose program is replaced on the same ``data_dir``, and a judge of that."""

import base64
import contextlib
import http.client
import io
import itertools
import json
import os
import random
import re
import signal
import subprocess
import threading

import polling
from differential import writes
from differential.known import avoid_splitter_crash
from differential.runs import perform
from running_agent import RunningAgent, free_port

from pyconsul.cli.commands.migrate.comparison import compare, hash_records
from pyconsul.cli.commands.migrate.routes import bindings, unbound_by_consul
from pyconsul.http.bodies.decoding import DecodeError
from pyconsul.http.routes.config_entries import decode_entry
from pyconsul.state.features import all_features, restored
from pyconsul.state.snapshot_archive import read_archive_file
from pyconsul.types.config_entries import ConfigEntryRequest

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
OLD, NEW, PYCONSUL = "consul-1.7", "consul", "pyconsul"
PROGRAMS = {
    OLD: ("consul",),
    NEW: (os.environ.get("CONSUL_NEW", ""),),
    PYCONSUL: RunningAgent.PROGRAM,
}
_ERRORS = (OSError, http.client.HTTPException)


def until(condition, what):
    return polling.until(condition, what, 120, _ERRORS, 0.1)


class Server:
    """A ``data_dir`` and an address, on which one program runs at a time."""

    def __init__(self, directory, address, ports, settings):
        self.directory, self.address, self.ports = directory, address, ports
        self.data_dir, self.name = directory / "data", directory.name
        self.settings, self.program, self.process = settings, "", None
        directory.mkdir(exist_ok=True)

    def write_config(self, program):
        management = "master" if program == OLD else "initial_management"
        settings = {
            "server": True,
            "node_name": self.name,
            "data_dir": str(self.data_dir),
            "bind_addr": self.address,
            "client_addr": self.address,
            "ports": self.ports | {"dns": -1} | {"grpc_tls": -1},
            "disable_update_check": True,
            "disable_coordinates": True,
            "encrypt": "c2l4dGVlbiBieXRlIGtleQ==",
            "connect": {"enabled": True},
            "acl": {
                "enabled": True,
                "default_policy": "deny",
                "tokens": {management: ROOT, "agent": ROOT},
            },
            "retry_interval": "1s",
            "performance": {"raft_multiplier": 2},
            # A busy host must not make a member look failed.
            "gossip_lan": {"probe_interval": "10s", "probe_timeout": "5s"},
        } | self.settings
        if program == OLD:
            del settings["ports"]["grpc_tls"]
        (path := self.directory / "agent.json").write_text(json.dumps(settings))
        return path

    def start(self, program):
        command = [*PROGRAMS[program], "agent"]
        command.append(f"-config-file={self.write_config(program)}")
        self.program = program
        with open(self.directory / f"{program}.log", "ab") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def output(self):
        return (self.directory / f"{self.program}.log").read_text()

    def stop(self, number=signal.SIGKILL):
        if self.process is not None:
            self.process.send_signal(number)
            self.process.wait(60)

    def hand_back(self):
        command = [*PROGRAMS[PYCONSUL], "migrate", "hand-back"]
        command.append(f"-data-dir={self.data_dir}")
        return subprocess.run(command, capture_output=True, text=True, timeout=120)

    def send(self, method, path, data=None, timeout=30):
        connection = http.client.HTTPConnection(
            self.address, self.ports["http"], timeout
        )
        with contextlib.closing(connection):
            connection.request(method, f"/v1/{path}", data, {"X-Consul-Token": ROOT})
            response = connection.getresponse()
            return response.status, response.read()

    def request(self, method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        status, content = self.send(method, path, data)
        try:
            return status, json.loads(content)
        except ValueError:
            return status, content.decode(errors="replace")

    def succeed(self, method, path, data=None):
        """Repeat a request until its status is 200, and return the body."""

        def attempt():
            assert self.process.poll() is None, self.output()[-3000:]
            status, content = self.send(method, path, data)
            if status != 200:
                raise OSError(status, content)
            return [content]

        return until(attempt, f"{path} on {self.name}")[0]

    def state(self):
        archive = io.BytesIO(self.succeed("GET", "snapshot?stale"))
        read_archive_file(archive, state := io.BytesIO())
        return [state.getvalue()]

    def records(self):
        return hash_records(0, self.state())

    def bindings(self):
        with restored(self.state()) as state:
            return {*bindings(state)}


class SwappedCluster(contextlib.ExitStack):
    """One server for each dict of settings, and a record of acknowledged writes."""

    def __init__(self, directory, *settings):
        super().__init__()
        ports = {n: free_port() for n in ("http", "serf_lan", "serf_wan", "server")}
        network = "127.{}.{}".format(*random.SystemRandom().sample(range(1, 255), 2))
        addresses = [f"{network}.{n + 1}" for n in range(len(settings))]
        shared = {"bootstrap_expect": len(settings), "retry_join": addresses}
        self.servers = [
            Server(directory / f"s{n}", addresses[n], ports, shared | own)
            for n, own in enumerate(settings)
        ]
        self.leader = self.servers[0]  # ``perform`` sends its writes there.
        self.acknowledged, self.generated = {}, 0
        self._numbers = itertools.count()
        for server in self.servers:
            self.callback(server.stop)

    def start(self, program):
        for server in self.servers:
            server.start(program)
        # A leader of Consul 1.7 accepts writes for seconds before it creates the CA.
        until(
            lambda: b"BEGIN" in self.leader.succeed("GET", "connect/ca/roots"), "a CA"
        )
        self.settle()

    def settle(self):
        """Wait until every server has applied all writes so far, and is a voter."""
        value = b"%d" % next(self._numbers)
        for key in ("sync", "sync-commit"):
            self.leader.succeed("PUT", f"kv/{key}", value)
        for server in self.servers:
            path = "kv/sync?stale&raw"
            until(lambda s=server, p=path: s.succeed("GET", p) == value, server.name)
        peers = json.loads(self.leader.succeed("GET", "operator/raft/configuration"))
        assert [peer["Voter"] for peer in peers["Servers"]] == [True] * len(
            self.servers
        )

    def convert(self, server, program):
        if (server.program, program) == (PYCONSUL, NEW):
            result = server.hand_back()
            assert result.returncode == 0, result.stderr

    def replace_one_at_a_time(self, program, number=signal.SIGTERM):
        for server in self.servers:
            server.stop(number)
            self.convert(server, program)
            # The other two servers keep serving.
            other = self.servers[self.servers.index(server) - 1]
            other.succeed("PUT", "kv/during", b"1")
            server.start(program)
            self.settle()

    def stop(self, number):
        for server in self.servers:
            server.process.send_signal(number)
        for server in self.servers:
            server.process.wait(60)

    def replace_all(self, program, number=signal.SIGKILL):
        self.stop(number)
        for server in self.servers:
            self.convert(server, program)
        self.start(program)

    def try_hand_back(self, number):
        """Stop and convert all servers, and return the errors."""
        self.stop(number)
        return "".join(server.hand_back().stderr for server in self.servers)

    @contextlib.contextmanager
    def load(self, seed):
        """Write unique keys through every server. Some values need several chunks."""
        stopping = threading.Event()

        def write(server):
            rng = random.Random(f"{seed} {server.name}")
            while not stopping.wait(0.03):
                size = 524_288 if rng.random() < 0.01 else rng.choice((1, 30, 5000))
                key, value = f"load/{next(self._numbers)}", rng.randbytes(size)
                with contextlib.suppress(*_ERRORS):
                    if server.send("PUT", f"kv/{key}", value, 10)[0] == 200:
                        self.acknowledged[key] = value

        threads = [threading.Thread(target=write, args=(s,)) for s in self.servers]
        before = len(self.acknowledged)
        for thread in threads:
            thread.start()
        try:
            until(lambda: len(self.acknowledged) > before + 30, "writes")
            yield
        finally:
            stopping.set()
            for thread in threads:
                thread.join()

    def write_history(self, seed, length=60):
        """Send generated writes of every kind that needs no second cluster."""
        ids = {}
        avoid_splitter_crash(operations := writes.sequence(seed, length))
        for operation in operations:
            if not _is_omitted(operation):
                self.generated += perform(self, operation, ids)[0] == 200

    def delete_routes_that_block_a_hand_back(self):
        self.settle()
        with restored(self.leader.state()) as state:
            routes = unbound_by_consul(state, "dc1")
        for (kind, name), reason in routes.items():
            print(f"deleting {kind} {name}: {reason}")
            self.leader.succeed("DELETE", f"config/{kind}/{name}")
        until(
            lambda: not any(one[2:] in routes for one in self.leader.bindings()),
            "new bindings",
        )

    def records(self):
        self.settle()
        return self.leader.records()

    def check(self, before):
        """Assert that each server has the earlier records and acknowledged writes."""
        self.settle()
        for server in self.servers:
            listed = json.loads(server.succeed("GET", "kv/load/?recurse&stale"))
            stored = {item["Key"]: item["Value"] for item in listed}
            lost = [
                key
                for key, value in self.acknowledged.items()
                if stored.get(key) != _base64(value)
            ]
            assert not lost, (server.name, lost)
            after = self._comparable(server.records())
            expected = self._comparable(before)
            assert len(expected.records) > 3
            found = compare(lambda e=expected: e, lambda a=after: a)
            assert not found.differences, (server.name, found.differences)

    def _comparable(self, data):
        """Omit the test's own keys, and what each leader writes about the servers."""
        own = {"load", "sync", "sync-commit", "during", *(s.name for s in self.servers)}
        kept = {
            (kind, name): version
            for (kind, name), version in data.records.items()
            if name.partition("/")[0] not in own
            and kind not in _LEADERS_KINDS
            and name not in _BUILT_IN
        }
        return type(data)(0, kept)


def _is_omitted(operation):
    """Return whether a write needs a second cluster, or a Consul later than 1.20."""
    if operation.get("remote") or _OMITTED.search(json.dumps(operation)):
        return True
    try:
        entry = decode_entry(json.dumps(operation.get("body")).encode())
    except DecodeError:
        return False
    return any(
        is_used(ConfigEntryRequest(entry=entry))
        for feature in all_features()
        if (feature.consul_since or ()) > (1, 20)
        and (is_used := feature.is_used_by.get("ConfigEntry.Apply"))
    )


_OMITTED = re.compile(
    r'"path": "(peering|operator|internal/service-virtual-ip)|(?i:sameness)|"Ports"'
)
"""Writes that need a second cluster, or whose data a hand-back rejects."""
_LEADERS_KINDS = (
    *("system metadata", "federation state", "bound-api-gateway entry"),
    "CA provider state",
)
"""Records that a new leader computes again. The CA's root is compared, and a test of a
hand-back checks that Consul keeps the ``bindings`` of routes."""
_BUILT_IN = ("builtin/global-read-only", "global-management")


def _base64(value):
    return base64.b64encode(value).decode()
