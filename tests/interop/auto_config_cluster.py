"""Secured datacenters whose client agents use ``auto_config``.

The servers lack ``auto_encrypt.allow_tls``, so Consul does not offer
``AutoEncrypt.Sign``. Programs are replaced in place, as the guides describe.
"""

import itertools
import json

from intro_tokens import authorization, intro_token
from migrating_cluster import ROOT, TIMEOUT_S, until


def stop(machine):
    machine.process.terminate()
    machine.process.wait(TIMEOUT_S)


def succeed(machine, command, statuses=(0,)):
    result = machine.run(command)
    assert result.returncode in statuses, (machine.name, result.stdout, result.stderr)
    return result.stdout


def saved_file(client):
    return client.directory / "data" / "auto-config.json"


def saved(client):
    return json.loads(saved_file(client).read_text())


class AutoConfigDatacenter:
    """The servers of one datacenter, which all start with the same program."""

    def __init__(self, network, name, size, program):
        self.network, self.name = network, name
        self._numbers = itertools.count(1)
        self._files = network.tls_files[name]
        self.servers = [self._new_server(number, size) for number in range(size)]
        network.datacenters.append(self)
        for server in self.servers:
            server.settings["retry_join"] = [one.address for one in self.servers]
            primary = network.datacenters[0].servers
            server.settings["retry_join_wan"] = [one.address for one in primary]
            server.start(program)
        self.wait()
        until(lambda: self.servers[0].get("connect/ca/roots")["Roots"], "the CA")

    def _tls(self, **files):
        defaults = {"ca_file": self._files.ca_file, "verify_outgoing": True, **files}
        return {"defaults": defaults, "internal_rpc": {"verify_server_hostname": True}}

    def _machine(self, name, **settings):
        ports = self.network.ports | {"grpc": -1, "grpc_tls": -1}
        name = f"{self.name}-{name}"
        return self.network.machine(name, self.name, ports=ports, **settings)

    def _new_server(self, number, size):
        tokens = {"agent": ROOT, "replication": ROOT}
        if self.name == self.network.primary:
            tokens["initial_management"] = ROOT
        acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
        files = {"cert_file": self._files.cert_file, "key_file": self._files.key_file}
        return self._machine(
            f"server{number}",
            server=True,
            bootstrap_expect=size,
            acl=acl | {"enable_token_replication": True},
            tls=self._tls(verify_incoming=True, **files),
            connect={"enabled": True},
            auto_config=authorization(),
            autopilot={
                "server_stabilization_time": "2s",
                "last_contact_threshold": "5s",
            },
        )

    def wait(self, server=None):
        command = f"pyconsul wait -voters={len(self.servers)} -timeout=100s"
        succeed(server or self.servers[0], command)

    def leader(self):
        address = until(lambda: self.servers[0].get("status/leader"), "a leader")
        host = address.partition(":")[0]
        return next(server for server in self.servers if server.address == host)

    def next_to_replace(self, program):
        """Return a server that does not run ``program`` yet; the leader comes last."""
        others = [server for server in self.servers if server.program != program]
        leader = self.leader()
        return min(others, key=lambda server: server is leader, default=None)

    def new_client(self, server):
        """Return a machine that knows only the CA, an intro token and one server."""
        client = self._machine(f"client{next(self._numbers)}", tls=self._tls())
        del client.settings["encrypt"], client.settings["primary_datacenter"]
        client.settings["auto_config"] = {
            "enabled": True,
            "intro_token": intro_token(client.name),
            "server_addresses": [server.address],
        }
        return client

    def start_client(self, client, program):
        """Start a client agent, and wait until it has registered its node."""
        client.start(program)
        self.check_client(client)

    def check_client(self, client):
        def is_registered():
            assert client.process.poll() is None, f"{client.name} has exited"
            found, _ = client.exchange("GET", f"catalog/node/{client.name}")
            # The leader registers a member too, but only the agent adds this value.
            return found and found["Node"]["TaggedAddresses"]

        until(is_registered, f"{client.name} ({client.program}) to register")

    def join_new_clients(self, *programs):
        """Join a client of each program through a follower of each program.

        Return the paths that the requests took.
        """
        leader = self.leader()
        followers = {one.program: one for one in self.servers if one is not leader}
        paths, clients = set(), []
        for program, server in itertools.product(
            programs, followers.values() or [leader]
        ):
            clients.append(self.new_client(server))
            clients[-1].start(program)
            paths.add((program, server.program, leader.program))
        for client in clients:
            self.check_client(client)
            client.put("agent/leave", None)
        for client in clients:
            client.process.wait(TIMEOUT_S)
        print(self.name, "joined through", sorted(paths), flush=True)
        return paths
