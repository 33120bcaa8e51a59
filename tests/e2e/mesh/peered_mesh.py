"""A cluster with a mesh gateway and sidecars, for the tests of traffic to peers."""

from __future__ import annotations

import subprocess
from functools import partial

from mesh_proxies.real_envoy import PASSING, Application, envoys
from polling import eventually
from running_agent import RunningAgent, free_port

ROOT = "11111111-2222-4333-8444-555555555555"
_ACLS = f"""-hcl=acl {{
    enabled = true
    default_policy = "deny"
    tokens {{
        initial_management = "{ROOT}"
        agent = "{ROOT}"
    }}
}}"""
_GATEWAY_RULES = """
    mesh = "write"
    peering = "read"
    agent_prefix "" { policy = "read" }
    node_prefix "" { policy = "read" }
    service_prefix "" { policy = "read" }
    service "gate" { policy = "write" }
"""


def _with_token(agent):
    """Make the agent's requests use the management token, unless they have a token."""
    send = agent.request

    def request(method, path, *args):
        if "token=" not in path:
            path += f"{'&' if '?' in path else '?'}token={ROOT}"
        return send(method, path, *args)

    agent.request = request
    return agent


class Cluster:
    """One server, with a mesh gateway and the sidecars of its services.

    ``kinds`` has the program of the server. With a second program, the proxies use a
    client agent, ACLs are enabled, and each proxy has only the permissions it needs.
    """

    def __init__(self, stack, agents, folder, name, kinds, policy):
        self.name, self._stack, self._folder = name, stack, folder / name
        self._folder.mkdir()
        self._has_acls = len(kinds) > 1
        flags = [
            f'-hcl=default_intention_policy = "{policy}"',
            *[_ACLS] * self._has_acls,
        ]
        port = f"-hcl=ports {{ grpc_tls = {free_port()} }}"
        self.agent = agents("-dev", port, *flags, node=name, kind=kinds[0])
        if self._has_acls:
            flags += [
                f"-data-dir={self._folder / 'data'}",
                f"-retry-join=127.0.0.1:{self.agent.ports['serf_lan']}",
                "-hcl=connect { enabled = true }",
            ]
            server = _with_token(self.agent)
            eventually(lambda: server.request("GET", "/v1/acl/token/self")[0] == 200)
            self.agent = _with_token(agents(*flags, node=f"{name}-1", kind=kinds[1]))
        self._address = f"127.0.0.1:{self.agent.ports['http']}"
        self._envoy = stack.enter_context(envoys(self._folder, self._address))
        self.gateway, token = free_port(), ""
        if self._has_acls:
            self.agent.put("/v1/acl/policy", {"Name": "gate", "Rules": _GATEWAY_RULES})
            token = self._token(Policies=[{"Name": "gate"}])
        self._register(
            token, Kind="mesh-gateway", Name="gate", Port=self.gateway, Checks=[PASSING]
        )
        self._start_envoy(token, "-gateway=mesh", "-proxy-id=gate")

    def _token(self, **links):
        return (
            self.agent.put("/v1/acl/token", links)["SecretID"] if self._has_acls else ""
        )

    def _start_envoy(self, token, *flags):
        grpc = f"-grpc-addr=127.0.0.1:{self.agent.ports['grpc']}"
        self._envoy(grpc, f"-token={token}", *flags)

    def _start_built_in(self, token, *flags):
        argv = [*RunningAgent.PROGRAM, "connect", "proxy", f"-token={token}", *flags]
        with open(self._folder / "proxies.log", "ab") as log:
            argv.append(f"-http-addr={self._address}")
            process = subprocess.Popen(argv, stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def _register(self, token, **service):
        path = f"/v1/agent/service/register?token={token}"
        self.agent.put(path, {"Address": "127.0.0.1"} | service)

    def entry(self, kind, name, **fields):
        fields |= {} if kind == "mesh" else {"Name": name}
        self.agent.put("/v1/config", {"Kind": kind, **fields})

    def intentions(self, *sources):
        for name in ("db", "api"):
            self.entry("service-intentions", name, Sources=sources)

    def run(self, name, *, is_built_in=False, **upstreams):
        """Start a service with its sidecar, and return the port of each upstream."""
        application = Application(f"{self.name} {name}")
        self._stack.callback(application.close)
        ports = {label: free_port() for label in upstreams}
        listed = [
            to | {"LocalBindPort": ports[label]} for label, to in upstreams.items()
        ]
        proxy = {
            "Port": free_port(),
            "Checks": [PASSING],
            "Proxy": {"Upstreams": listed},
        }
        token = self._token(ServiceIdentities=[{"ServiceName": name}])
        self._register(
            token, Name=name, Port=application.port, Connect={"SidecarService": proxy}
        )
        start = self._start_built_in if is_built_in else self._start_envoy
        start(token, f"-sidecar-for={name}")
        return ports

    def post(self, path, body):
        send = partial(self.agent.request, "POST", path, body)
        return eventually(send, lambda response: response[0] == 200)[1]

    def authorizes(self, caller):
        domain = caller.agent.get("/v1/connect/ca/roots")["TrustDomain"]
        uri = f"spiffe://{domain}/ns/default/dc/dc1/svc/web"
        body = {"Target": "db", "ClientCertURI": uri}
        return self.post("/v1/agent/connect/authorize", body)["Authorized"]
