"""Secured datacenters whose agents are replaced as ``migrate status`` directs.

Each machine has its own loopback address, and all machines use the same ports.
"""

import contextlib
import http.client
import itertools
import json
import os
import random
import shlex
import subprocess
import time
import uuid

import polling
from certificates import server_files
from real_consul import NewConsul
from running_agent import RunningAgent, free_port

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
PROGRAMS = {"consul": NewConsul.PROGRAM, "pyconsul": RunningAgent.PROGRAM}
TIMEOUT_S = 120


class UnavailableError(Exception):
    """An agent is down, or has returned an error."""


def until(condition, what):
    """Return the first true result of ``condition``, ignoring unavailable agents."""
    return polling.until(condition, what, TIMEOUT_S, UnavailableError, 0.3)


class Machine:
    """An address, a configuration and a data directory, on which one agent runs."""

    def __init__(self, directory, address, ports, settings):
        self.directory, self.address, self.ports = directory, address, ports
        self.name, self.settings = directory.name, settings
        self.program, self.process = "", None
        directory.mkdir()

    def start(self, program, **settings):
        config = self.directory / "agent.json"
        config.write_text(json.dumps(self.settings | settings))
        self.program = program
        with open(self.directory / f"{program}.log", "ab") as log:
            self.process = subprocess.Popen(
                [*PROGRAMS[program], "agent", f"-config-file={config}"],
                stdout=log,
                stderr=log,
            )

    def exchange(self, method, path, body=None, timeout=30):
        """Return the decoded body and the index of a response with status 200."""
        connection = http.client.HTTPConnection(
            self.address, self.ports["http"], timeout=timeout
        )
        data = body if isinstance(body, bytes | None) else json.dumps(body)
        try:
            connection.request(method, f"/v1/{path}", data, {"X-Consul-Token": ROOT})
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise UnavailableError(self.name, path, error) from None
        finally:
            connection.close()
        if response.status != 200:
            raise UnavailableError(self.name, path, response.status, content)
        is_json = "json" in response.getheader("Content-Type", "")
        index = int(response.getheader("X-Consul-Index", 0))
        return json.loads(content) if is_json and content else content, index

    def get(self, path):
        return until(lambda: self.exchange("GET", path), path)[0]

    def put(self, path, body, method="PUT"):
        return until(lambda: self.exchange(method, path, body), path)[0]

    def run(self, command):
        program, *words = shlex.split(command)
        environment = {
            "CONSUL_HTTP_ADDR": f"{self.address}:{self.ports['http']}",
            "CONSUL_HTTP_TOKEN": ROOT,
        }
        return subprocess.run(
            [*PROGRAMS[program], *words],
            env=os.environ | environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    def leave(self):
        result = self.run(f"{self.program} leave")
        assert result.returncode == 0, (self.name, result.stderr)
        assert self.process.wait(TIMEOUT_S) == 0, self.name

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()


class Network:
    """What the datacenters share: addresses, ports, a CA and a gossip key."""

    def __init__(self, directory, *datacenters):
        self.directory, self.primary = directory, datacenters[0]
        files = server_files(directory, *datacenters)
        self.tls_files = dict(zip(datacenters, files, strict=True))
        names = ("http", "dns", "serf_lan", "serf_wan", "server", "grpc")
        self.ports = {name: free_port() for name in names}
        # Another run on this host must not use the same addresses.
        prefix = "127.{}.{}".format(*random.SystemRandom().sample(range(1, 255), 2))
        self._addresses = (f"{prefix}.{number}" for number in itertools.count(1))
        self.stack = contextlib.ExitStack()
        self.datacenters = []

    def machine(self, name, datacenter, **settings):
        address, directory = next(self._addresses), self.directory / name
        common = {
            "node_name": name,
            "datacenter": datacenter,
            "primary_datacenter": self.primary,
            "data_dir": str(directory / "data"),
            "bind_addr": address,
            "client_addr": address,
            "disable_update_check": True,
            "encrypt": "c2l4dGVlbiBieXRlIGtleQ==",
            "retry_interval": "1s",
            "retry_interval_wan": "1s",
            "performance": {"leave_drain_time": "2s"},
            # A busy host must not make a member look failed.
            "gossip_lan": {"probe_interval": "3s", "probe_timeout": "2s"},
        }
        machine = Machine(directory, address, self.ports, common | settings)
        self.stack.callback(machine.kill)
        return machine


def _acl(**tokens):
    return {
        "enabled": True,
        "default_policy": "deny",
        "enable_token_replication": True,
        "tokens": tokens,
    }


class Datacenter:
    """The running servers and client agents of one datacenter."""

    def __init__(self, network, name, size, **server_settings):
        self.network, self.name = network, name
        self.servers, self.clients = [], []
        self._size, self._server_settings = size, server_settings
        self._numbers = itertools.count(1)
        network.datacenters.append(self)
        for _ in range(size):
            self.add_server("consul", bootstrap_expect=size)
        until(lambda: self.servers[0].get("status/leader"), "a leader")

    def _join_addresses(self):
        return [server.address for server in self.servers]

    def add_server(self, program, **settings):
        network = self.network
        files, ports = network.tls_files[self.name], network.ports
        tokens = {"agent": ROOT, "replication": ROOT}
        if self.name == network.primary:
            tokens["initial_management"] = ROOT
        server = network.machine(
            f"{self.name}-server{next(self._numbers)}",
            self.name,
            server=True,
            ports=ports | {"grpc": -1, "grpc_tls": ports["grpc"]},
            acl=_acl(**tokens),
            tls={
                "defaults": {
                    "ca_file": files.ca_file,
                    "cert_file": files.cert_file,
                    "key_file": files.key_file,
                    "verify_incoming": True,
                    "verify_outgoing": True,
                },
                "internal_rpc": {"verify_server_hostname": True},
            },
            auto_encrypt={"allow_tls": True},
            autopilot={
                "server_stabilization_time": "2s",
                "last_contact_threshold": "5s",
            },
            retry_join=self._join_addresses(),
            retry_join_wan=network.datacenters[0]._join_addresses(),
            **({"bootstrap_expect": self._size} if self._size > 1 else {}),
            **self._server_settings,
        )
        server.start(program, **settings)
        self.servers.append(server)

    def token(self, **links):
        """Create a global token, and wait until this datacenter accepts it."""
        primary = self.network.datacenters[0].servers[0]
        token = primary.put("acl/token", {"SecretID": str(uuid.uuid4()), **links})
        self.servers[0].get(f"acl/token/{token['AccessorID']}")
        return token["SecretID"]

    def new_client(self, name):
        """Return a client's machine, which the caller starts with ``start_client``."""
        identity = {"NodeName": name, "Datacenter": self.name}
        client = self.network.machine(
            name,
            self.name,
            ports=self.network.ports,
            acl=_acl(
                agent=self.token(NodeIdentities=[identity]),
                dns=self.token(Policies=[{"Name": "builtin/global-read-only"}]),
            ),
            tls={
                "defaults": {
                    "ca_file": self.network.tls_files[self.name].ca_file,
                    "verify_outgoing": True,
                },
                "internal_rpc": {"verify_server_hostname": True},
            },
            auto_encrypt={"tls": True},
            services=[],
        )
        self.clients.append(client)
        return client

    def start_client(self, client, program):
        client.start(program, retry_join=self._join_addresses())
        until(lambda: client.get("status/leader"), f"{client.name} to join")

    def status(self, target):
        """Return the report of ``migrate status``, or ``None`` if it says to wait."""
        server = max(self.servers, key=lambda server: server.program == "pyconsul")
        flag = "-rollback" if target == "consul" else ""
        result = server.run(f"pyconsul migrate status -format=json {flag}")
        assert ROOT not in result.stdout
        assert result.returncode in (0, 1, 2), result.stdout.partition('"Data"')[2]
        assert "Traceback" not in result.stderr, result.stderr
        if result.returncode:
            raise UnavailableError(
                result.stderr or json.loads(result.stdout)["NextStep"]
            )
        report = json.loads(result.stdout)
        listed = {agent["Node"] for agent in report["Agents"]}
        if listed != {agent.name for agent in self.servers + self.clients}:
            raise UnavailableError("gossip has not reached the agent", listed)
        return report

    def migrate(self, target):
        """Take each step that ``migrate status`` names, and yield its report."""
        for _ in range(5 * len(self.servers + self.clients)):
            report = until(lambda: self.status(target), "the next step")
            step = report["NextStep"]
            print(time.strftime("%T"), self.name, step["Message"], flush=True)
            machines = {agent.name: agent for agent in self.servers + self.clients}
            machine = machines.get(step["Node"])
            match step["Action"]:
                case "add-server":
                    self.add_server(target)
                case "transfer-leader":
                    [leader] = [a for a in report["Agents"] if a["Role"] == "leader"]
                    # A transfer can fail under writes. The next report then repeats it.
                    machines[leader["Node"]].run(step["Message"].partition("run: ")[2])
                case "remove-server":
                    assert report["Data"]["Equal"] > 20
                    self.servers.remove(machine)
                    machine.leave()
                case "replace-client":
                    machine.leave()
                    self.start_client(machine, target)
                case action:
                    assert action == "done"
                    assert {agent.program for agent in machines.values()} == {target}
                    return
            yield report
        raise AssertionError("the migration does not end")
