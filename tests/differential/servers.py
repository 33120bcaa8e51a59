"""A cluster of one Consul server and one pyconsul server."""

import http.client
import json
import os
import re
import subprocess
import sys
import uuid
from functools import cache, partial

import polling

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
PROGRAMS = {
    "consul": (os.environ.get("CONSUL_NEW", ""),),
    "pyconsul": (sys.executable, "-m", "pyconsul.cli.main"),
}
_TIMEOUT_S = 120


until = partial(polling.until, seconds=_TIMEOUT_S, ignored=OSError, pause=0.1)


@cache
def is_consul_1_22():
    """Return whether ``CONSUL_NEW`` is Consul 1.22 or later."""
    text = subprocess.check_output([*PROGRAMS["consul"], "version"], text=True)
    return tuple(map(int, re.search(r"v(\d+)\.(\d+)", text).groups())) >= (1, 22)


def data_version():
    """Return the version in the name of the directory for recorded data."""
    return "1.22" if is_consul_1_22() else "1.20"


class Server:
    """One server process, with a persistent HTTP connection."""

    def __init__(self, program, directory, address, ports, **settings):
        self.program, self.address, self.ports = program, address, ports
        self.data_dir = directory / program
        tokens = {"initial_management": ROOT, "agent": ROOT}
        settings |= {
            "server": True,
            "node_name": program,
            "data_dir": str(self.data_dir),
            "bind_addr": address,
            "client_addr": address,
            "ports": {"dns": -1, "grpc_tls": -1} | ports,
            "disable_update_check": True,
            "disable_coordinates": True,
            "log_level": "warn",
            "connect": {"enabled": True},
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            "autopilot": {"server_stabilization_time": "1s"},
            # A busy host must not cause an election or a failed member.
            "performance": {"raft_multiplier": 10},
            "gossip_lan": {"probe_interval": "10s", "probe_timeout": "5s"},
            "retry_interval": "1s",
        }
        config = directory / f"{program}.json"
        config.write_text(json.dumps(settings))
        self.log = directory / f"{program}.log"
        with open(self.log, "ab") as log:
            command = [*PROGRAMS[program], "agent", f"-config-file={config}"]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        self._http = http.client.HTTPConnection(address, ports["http"], _TIMEOUT_S)

    def send(self, method, path, data=None):
        """Return the status and the bytes of a response."""
        try:
            self._http.request(method, f"/v1/{path}", data, {"X-Consul-Token": ROOT})
            response = self._http.getresponse()
            return response.status, response.read()
        except OSError, http.client.HTTPException:
            self._http.close()
            if self.process.poll() is not None:
                tail = self.log.read_text()[-3000:]
                raise RuntimeError(f"{self.program} has exited:\n{tail}") from None
            raise

    def request(self, method, path, body=None):
        """Return the status and the decoded JSON or the text of a response."""
        data = None if body is None else json.dumps(body).encode()
        status, content = self.send(method, path, data)
        try:
            return status, json.loads(content)
        except ValueError:
            return status, content.decode(errors="replace")

    def read(self, path):
        """Read this server's own copy of the state."""
        return self.request("GET", f"{path}{'&' if '?' in path else '?'}stale")

    def stop(self):
        self._http.close()
        self.process.kill()
        self.process.wait()


class MixedCluster:
    """Two servers, of which ``leader`` names the program that leads."""

    def __init__(self, leader, directory, network, ports):
        self.servers, self._syncs = {}, 0
        self._remote, self._remote_names = None, {}
        self._place = directory, network, ports
        self._leader_program = leader

    def __enter__(self):
        directory, network, ports = self._place
        first = self._leader_program
        second = next(program for program in PROGRAMS if program != first)
        try:
            self.leader = self.servers[first] = Server(
                first, directory, f"{network}.1", ports, bootstrap=True
            )
            until(lambda: self.leader.request("PUT", "kv/sync")[0] == 200, "a leader")
            self.follower = self.servers[second] = Server(
                second, directory, f"{network}.2", ports, retry_join=[f"{network}.1"]
            )
            until(self._is_ready, "the second server")
            self.sync()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for server in filter(None, (*self.servers.values(), self._remote)):
            server.stop()

    @property
    def remote(self):
        """The only server of another cluster, which exports all its services."""
        if self._remote is None:
            directory, network, ports = self._place
            (directory := directory / "remote").mkdir()
            ports = ports | {"grpc": -1, "grpc_tls": ports["grpc"]}
            self._remote = Server(
                "pyconsul", directory, f"{network}.3", ports, bootstrap=True
            )
            until(lambda: self.peering_token("first"), "the other cluster")
        return self._remote

    def peering_token(self, name):
        """Return a new token of the other cluster for the local peering ``name``."""
        remote, names = self.remote, self._remote_names
        if name in names:
            remote.request("DELETE", f"peering/{names[name]}")
        names[name] = f"p{uuid.uuid4().hex}"
        consumers = [{"Peer": peer} for peer in names.values()]
        services = [{"Name": "*", "Consumers": consumers}]
        exports = {"Kind": "exported-services", "Name": "default", "Services": services}
        remote.request("PUT", "config", exports)
        status, answer = remote.request(
            "POST", "peering/token", {"PeerName": names[name]}
        )
        return answer["PeeringToken"] if status == 200 else ""

    def _is_ready(self):
        status, peers = self.leader.request("GET", "operator/raft/configuration")
        return (
            status == 200
            and sum(peer["Voter"] for peer in peers["Servers"]) == 2
            and self.follower.read("kv/sync")[0] == 200
        )

    def sync(self):
        """Wait until the follower has applied every write so far."""
        self._syncs += 1
        # The second write tells the follower that the first one is committed.
        for key in ("sync", "sync-commit"):
            self.leader.request("PUT", f"kv/{key}", self._syncs)
        polling.until(
            lambda: self.follower.read("kv/sync?raw")[1] == self._syncs,
            "the follower does not apply the log",
            _TIMEOUT_S,
            pause=0.003,
        )

    def check_leader(self):
        """Fail if the other program has become the leader."""
        address = self.leader.request("GET", "status/leader")[1]
        assert address.startswith(f"{self.leader.address}:"), "the leader has changed"
