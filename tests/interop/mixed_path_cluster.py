"""Two datacenters in which the test chooses the server of each agent.

An agent chooses its server at random. Each server therefore advertises the address of a
``Relay``, which passes a connection on to the server that its caller must use.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import random
import socket
import ssl
import threading
from collections import defaultdict
from dataclasses import dataclass
from functools import partial

import polling
from agent_process import AgentProcess
from certificates import server_files
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from differential.servers import PROGRAMS, ROOT
from running_agent import free_port

from pyconsul.calls.method_spec import Flag
from pyconsul.calls.methods import METHODS
from pyconsul.net.rpc.framing import PairReader, encode_pair

GOSSIP_KEY = "c2l4dGVlbiBieXRlIGtleQ=="
JWT_KEY = ec.generate_private_key(ec.SECP256R1())
JWT_PUBLIC = (
    JWT_KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
).decode()
TIMEOUT_S = 120
_PORTS = ("http", "serf_lan", "serf_wan", "server", "grpc_tls")
_PROBES = {"probe_interval": "10s", "probe_timeout": "5s", "gossip_interval": "50ms"}
"""A busy host must not cause a failed member."""


class Relay:
    """Relays an RPC port, and adds what each address has sent to ``received``.

    ``target`` returns the address to connect to for the address of a caller.
    """

    def __init__(self, address, target, received):
        self._port, self._target, self._received = address[1], target, received
        self._listener = socket.create_server(address)
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                caller, (host, _) = self._listener.accept()
                relay = threading.Thread(target=self._relay, args=(caller, host))
                relay.daemon = True
                relay.start()

    def _relay(self, caller, host):
        with caller, contextlib.suppress(OSError):
            target = self._target(host), self._port
            with socket.create_connection(target, None, (host, 0)) as server:
                back = threading.Thread(
                    target=_copy, args=(server, caller), daemon=True
                )
                back.start()
                _copy(caller, server, self._received[host])
                back.join()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


def _copy(source, target, record=None):
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            if record is not None:
                record += data
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


class Agent(AgentProcess):
    """An agent of either program at its own address."""

    management_token = ROOT

    def __init__(self, folder, name, program, settings):
        super().__init__(name, folder / f"{name}.log")
        self.name, self.program, self.settings = name, program, settings
        self.address, self.datacenter = settings["bind_addr"], settings["datacenter"]
        self.is_server = "server" in settings
        config = folder / f"{name}.json"
        own = {"node_name": name, "data_dir": str(folder / name)}
        config.write_text(json.dumps(settings | own))
        self._argv = [*PROGRAMS[program], "agent", f"-config-file={config}"]

    def start(self):
        self._launch(self._argv)

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def connection(self, timeout):
        port = self.settings["ports"]["http"]
        return http.client.HTTPConnection(self.address, port, timeout)

    def http(self, method, path, body, token):
        """Return the status, the bytes and the headers of a response."""
        data = body if isinstance(body, bytes | None) else json.dumps(body)
        with contextlib.closing(self.connection(TIMEOUT_S)) as connection:
            connection.request(method, f"/v1/{path}", data, {"X-Consul-Token": token})
            response = connection.getresponse()
            return response.status, response.read(), response.headers

    def rpc(self, method, body):
        """Call this server as a client agent does; return the error and the reply."""
        address = self.address, self.settings["ports"]["server"]
        with contextlib.ExitStack() as stack:
            link = stack.enter_context(socket.create_connection(address, TIMEOUT_S))
            if Flag.NO_CLIENT_CERT in METHODS[method].flags:
                link.sendall(b"\7")
                trusted = self.settings["tls"]["internal_rpc"]["ca_file"]
                link = ssl.create_default_context(cafile=trusted).wrap_socket(
                    link, server_hostname=f"server.{self.datacenter}.consul"
                )
                stack.enter_context(link)
            else:
                link.sendall(b"\0")
            link.sendall(encode_pair({"ServiceMethod": method, "Seq": 1}, body))
            reader, pair = PairReader(1 << 20), None
            while pair is None:
                data = link.recv(1 << 16)
                assert data, f"{self.name} closed the connection of {method}"
                pair = reader.feed(data)
        return pair[0]["Error"], pair[1]


@dataclass(frozen=True)
class Path:
    """The agent that gets a request, and the servers that it then passes."""

    route: str
    agents: tuple[Agent, ...]

    @property
    def entry(self):
        return self.agents[0]

    @property
    def datacenter(self):
        return self.agents[-1].datacenter

    @property
    def programs(self):
        return tuple(agent.program for agent in self.agents)


class MixedCluster(contextlib.ExitStack):
    """The servers of both datacenters, and client agents of each given program.

    The follower and the secondary datacenter's server run the program ``other``.
    """

    def __init__(self, folder, leader, other, clients):
        super().__init__()
        self._folder, self._agents = folder, []
        self.sent = defaultdict(bytearray)
        """The bytes that each address has sent to the servers' RPC ports."""
        self.network = f"127.{random.SystemRandom().randrange(64, 250)}"
        self.ports = {name: free_port() for name in _PORTS}
        self._tls = dict(
            zip(("dc1", "dc2"), server_files(folder, "dc1", "dc2"), strict=True)
        )
        self.leader = self._server("leader", leader, "dc1", bootstrap=True)
        outer = [self.leader.settings["advertise_addr"]]
        self.follower = self._server("follower", other, "dc1", retry_join=outer)
        self.remote = self._server(
            "remote", other, "dc2", bootstrap=True, retry_join_wan=outer
        )
        routes = {
            "follower, leader": (self.follower, self.leader),
            "primary, secondary": (self.leader, self.remote),
            "secondary, primary": (self.remote, self.leader),
        }
        self.paths = [Path(route, servers) for route, servers in routes.items()]
        self._server_of = {self.remote.address: self.leader}
        for program in clients:
            for route, servers in routes.items():
                client = self._client(program, servers[0])
                self.paths.append(Path(f"client, {route}", (client, *servers)))
                if servers[0] is self.leader:
                    self.paths.append(Path("client, leader", (client, self.leader)))

    def _add(self, name, program, datacenter, settings):
        address = f"{self.network}.0.{len(self._agents) + 1}"
        tokens = {"agent": ROOT}
        acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
        if settings.get("server"):
            acl["enable_token_replication"] = True
            tokens["replication" if datacenter == "dc2" else "initial_management"] = (
                ROOT
            )
        common = {
            "datacenter": datacenter,
            "primary_datacenter": "dc1",
            "bind_addr": address,
            "client_addr": address,
            "ports": self.ports | {"dns": -1, "grpc_tls": -1},
            "disable_update_check": True,
            "encrypt": GOSSIP_KEY,
            "acl": acl,
            "connect": {"enabled": True},
            "gossip_lan": _PROBES,
            "retry_interval": "1s",
        }
        self._agents.append(Agent(self._folder, name, program, common | settings))
        return self._agents[-1]

    def _server(self, name, program, datacenter, **settings):
        outer = f"{self.network}.1.{len(self._agents) + 1}"
        files = self._tls[datacenter]
        tls = {key: getattr(files, key) for key in ("ca_file", "cert_file", "key_file")}
        keys = {
            "jwt_validation_pub_keys": [JWT_PUBLIC],
            "jwt_supported_algs": ["ES256"],
        }
        settings |= dict.fromkeys(("advertise_addr", "serf_lan", "serf_wan"), outer)
        settings |= {
            "server": True,
            "ports": self.ports | {"dns": -1},
            # Otherwise, a Consul follower cannot forward a certificate request.
            "tls": {"internal_rpc": tls | {"verify_outgoing": True}},
            "auto_encrypt": {"allow_tls": True},
            "auto_config": {"authorization": {"enabled": True, "static": keys}},
            # With the default of 200 ms, a stall makes one cluster's server unhealthy.
            "autopilot": {
                "server_stabilization_time": "1s",
                "last_contact_threshold": "20s",
            },
            "gossip_wan": _PROBES,
            "retry_interval_wan": "1s",
        }
        return self._add(name, program, datacenter, settings)

    def _client(self, program, server):
        joining = {"retry_join": [server.settings["advertise_addr"]]}
        name = f"{program}-of-{server.name}"
        client = self._add(name, program, server.datacenter, joining)
        self._server_of[client.address] = server
        return client

    def start(self):
        """Start all agents, and wait until each path works."""
        for server in (self.leader, self.follower, self.remote):
            address = server.settings["advertise_addr"], self.ports["server"]
            relay = Relay(address, partial(self._target, server), self.sent)
            self.callback(relay.close)
        for agent in self._agents:
            self.callback(agent.kill)
            agent.start()
        for path in self.paths:
            self._until(path.entry, "PUT", f"kv/ready?dc={path.datacenter}")
        self.leader.eventually(
            "/v1/operator/autopilot/health",
            lambda health: [one["Voter"] for one in health["Servers"]] == [True, True],
            TIMEOUT_S,
        )
        for path in self.paths:
            self._until(path.entry, "GET", "agent/connect/ca/leaf/ready")
        # Gossip can miss a simultaneous join, which the next push/pull repairs.
        for agent in self._agents:
            count = sum(one.datacenter == agent.datacenter for one in self._agents)
            agent.eventually(
                "/v1/agent/members",
                lambda members, count=count: len(members) == count,
                TIMEOUT_S,
            )
        # A server's metadata reaches autopilot only after its first anti-entropy sync.
        for server in (self.leader, self.remote):
            server.eventually(
                "/v1/operator/autopilot/state",
                lambda state: all(one["Meta"] for one in state["Servers"].values()),
                TIMEOUT_S,
            )

    def _until(self, agent, method, path):
        polling.until(
            lambda: agent.http(method, path, None, ROOT)[0] == 200,
            lambda: f"{agent.name}: {path}\n{agent.output()[-3000:]}",
            TIMEOUT_S,
            ignored=OSError,
            pause=0.2,
            process=agent.process,
        )

    def _target(self, dialed, caller):
        chosen = self._server_of.get(caller, dialed)
        return (chosen if chosen.datacenter == dialed.datacenter else dialed).address
