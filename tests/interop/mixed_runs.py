"""Send the requests of ``mixed_requests.py`` over every path of one cluster."""

from __future__ import annotations

import contextlib
import json
import re
from string import Template
from typing import NamedTuple

import jwt
import mixed_requests as requests
from differential.servers import ROOT
from mixed_path_cluster import JWT_KEY, TIMEOUT_S

from pyconsul.mesh.certificates import make_intermediate_request, make_request
from pyconsul.mesh.settings import Settings
from pyconsul.net.rpc.codec.methods import METHODS as CODECS
from pyconsul.net.rpc.codec.values import raw_parts
from pyconsul.types.auto_config import INITIAL_CONFIGURATION, AutoConfigRequest
from pyconsul.types.gomsgpack import to_plain

_READ_TOKENS = {"weak": requests.WEAK, "reader": requests.READER}
_TOKENS = {"unknown": requests.MISSING, "weak": requests.WEAK}
_DENIED_SLOWLY = re.compile(r" peering| health/.*(index=|cached)")
"""Consul takes 10 to 40 seconds to deny these requests."""
_HEADERS = ("X-Consul-Results-Filtered-By-ACLs", "X-Consul-KnownLeader")
_IN_PRIMARY = ("acl/policy", "acl/role", "config", "connect/intentions")


class Observations(NamedTuple):
    results: dict
    """The results by route and programs, and then by step and token."""
    sent: set
    """The methods whose names the client agents have sent."""
    unsent: dict
    """The leader's error for each method that has no step."""


def observe(cluster, methods):
    """Send the steps of the given methods over each path."""
    values = _seed(cluster)
    runs = [_Run(cluster, path, values[path.datacenter]) for path in cluster.paths]
    # The reads come first, because the secondary replicates each write with a delay.
    for run in runs:
        for step in requests.READS:
            if step.method in methods:
                run.send(step, _TOKENS | _READ_TOKENS)
    for run in runs:
        for step in requests.WRITES:
            if step.method in methods:
                run.send(step, _TOKENS)
    servers = cluster.leader.get("/v1/operator/raft/configuration")["Servers"]
    assert [one["Node"] for one in servers if one["Leader"]] == ["leader"]
    clients = {path.entry for path in cluster.paths if not path.entry.is_server}
    sent = b"".join(cluster.sent[one.address] for one in clients)
    is_consul = cluster.leader.program == "consul"
    return Observations(
        {(run.path.route, run.path.programs): run.results for run in runs},
        {name for name in CODECS if name.encode() in sent},
        {
            name: cluster.leader.rpc(name, {})[0]
            for name in requests.CONSUL_LACKS * is_consul
        },
    )


def _expand(value, values):
    if isinstance(value, dict):
        return {key: _expand(item, values) for key, item in value.items()}
    if isinstance(value, list):
        return [_expand(item, values) for item in value]
    return Template(value).substitute(values) if isinstance(value, str) else value


def _seed(cluster):
    """Write the data that the steps read, and return each datacenter's variables."""

    def write(server, steps, values):
        for step in steps:
            method, path = step.request.split()
            status, result, _ = server.request(
                method, f"/v1/{path}", step.body, TIMEOUT_S
            )
            assert status == 200, (server.name, step, result)
            values |= {name: result[key] for name, key in step.saves.items()}
        return values

    domain = cluster.leader.get("/v1/connect/ca/roots")["TrustDomain"]
    key, ca_csr = make_intermediate_request(Settings(), domain)
    shared = {
        "none": "",
        # The steps that save these values might not be selected.
        **dict.fromkeys(("new", "clone", "login"), requests.MISSING),
        "domain": domain,
        "ca_csr": ca_csr,
        "jwt": jwt.encode({"iat": 1_600_000_000, "exp": 4e9}, JWT_KEY, "ES256"),
    }
    write(cluster.leader, requests.SEED_PRIMARY, shared)
    for path in requests.REPLICATED:
        cluster.remote.eventually(f"/v1/{path}", bool, TIMEOUT_S)
    values = {}
    for server in (cluster.leader, cluster.remote):
        name = server.datacenter
        own = {
            "dc": name,
            "service_csr": make_request(
                key, f"spiffe://{domain}/ns/default/dc/{name}/svc/web"
            ),
            "agent_csr": make_request(
                key, f"spiffe://{domain}/agent/client/dc/{name}/id/new"
            ),
        }
        values[name] = write(server, requests.SEED_EACH, shared | own)
    for server in (cluster.leader, cluster.remote):
        for path, is_ready in requests.SETTLED.items():
            server.eventually(f"/v1/{path}", is_ready, TIMEOUT_S)
    # A server has another server's coordinate only after it has probed that server.
    for server in (cluster.leader, cluster.follower, cluster.remote):
        server.eventually(
            "/v1/coordinate/datacenters",
            lambda found: sum(len(one["Coordinates"]) for one in found) == 3,
            TIMEOUT_S,
        )
    return values


class _Run:
    def __init__(self, cluster, path, values):
        self.cluster, self.path, self.results = cluster, path, {}
        self.values = values | {"unique": f"unique-{cluster.paths.index(path)}"}

    def send(self, step, tokens):
        """Send a step with each token. The management token comes last."""
        if not (step.request or self.path.entry.is_server):
            return
        if _DENIED_SLOWLY.search(step.request):
            tokens = {}
        tokens = {"own": step.token} if step.token else tokens | {"management": ROOT}
        for kind, token in tokens.items():
            send = self._http if step.request else self._rpc
            result = send(step, _expand(token, self.values))
            if not self._has_left_the_path(result):
                self.results[step.name, kind] = result
        for name, key in step.saves.items():
            is_saved = result["status"] == 200
            self.values[name] = result["body"][key] if is_saved else requests.MISSING
        if step.effect:
            is_local = self.path.datacenter == "dc2" and not step.effect.startswith(
                _IN_PRIMARY
            )
            owner = self.cluster.remote if is_local else self.cluster.leader
            response = owner.http("GET", _expand(step.effect, self.values), None, ROOT)
            self.results[step.name, "effect"] = _result(*response)

    def _has_left_the_path(self, result):
        """Return whether the client agent answered for a Consul server off the path.

        The agent selects a server at random. If gossip shows that it is Consul, the
        agent rejects a remote transfer and opens no connection for a relay to redirect.
        """
        follower = self.cluster.follower
        address = follower.settings["advertise_addr"], self.cluster.ports["server"]
        error = "server {}:{} cannot forward a leadership transfer".format(*address)
        is_off_path = follower.program == "consul" and follower not in self.path.agents
        return is_off_path and error in str(result.get("body"))

    def _http(self, step, token):
        method, path = _expand(step.request, self.values).split()
        if self.path.datacenter != self.path.entry.datacenter:
            path += f"{'&' if '?' in path else '?'}dc={self.path.datacenter}"
        body = _expand(step.body, self.values)
        return _result(*self.path.entry.http(method, path, body, token))

    def _rpc(self, step, token):
        body = _expand(step.body, self.values) | {"Datacenter": self.path.datacenter}
        if step.method == INITIAL_CONFIGURATION:
            args = AutoConfigRequest(**{k.lower(): item for k, item in body.items()})
            body = CODECS[step.method].args_to_plain(args)
        else:
            body["Token"] = token
        error, reply = self.path.entry.rpc(step.method, body)
        if error:
            return {"status": "error", "body": error}
        if step.method == INITIAL_CONFIGURATION:
            reply = to_plain(CODECS[step.method].reply_from_plain(reply, args).value)
        elif step.method.startswith("ConfigEntry."):
            reply = raw_parts(reply, "reply")
        return {"status": "ok", "reply": reply}


def _result(status, content, headers):
    body = content.decode(errors="replace")
    if "json" in headers.get("Content-Type", ""):
        with contextlib.suppress(ValueError):
            body = json.loads(body)
    result = {"status": status, "body": body}
    if status == 200:
        result["headers"] = {
            name: headers[name] for name in _HEADERS if name in headers
        }
        result["headers"]["X-Consul-Index"] = headers.get("X-Consul-Index", "0") != "0"
    return result
