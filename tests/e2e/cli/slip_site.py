"""Two datacenters with a record of each kind, on which an operator makes slips."""

import os
import re
import shlex
import shutil
import subprocess
import uuid
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial

from intro_tokens import authorization, intro_token
from running_agent import free_port
from secured_agent import ACL, MANAGEMENT

KEY = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="
OTHER_KEY = "ZmVkY2JhOTg3NjU0MzIxMGZlZGNiYTk4NzY1NDMyMTA="
UNKNOWN_ID = "0badc0de-0000-4000-8000-00000000dead"
SECRET, LOCAL_SECRET = str(uuid.uuid4()), str(uuid.uuid4())
_PUBLIC_KEYS = authorization()["authorization"]["static"]["jwt_validation_pub_keys"]
_RULES = 'key_prefix "shop/" { policy = "write" }'
_COMMON = (
    "-dev",
    ACL,
    f"-encrypt={KEY}",
    '-hcl=primary_datacenter = "dc1" disable_remote_exec = false',
    "-hcl=acl { enable_token_replication = true }",
    *(
        f'-hcl=acl {{ tokens {{ {name} = "{MANAGEMENT}" }} }}'
        for name in ("replication", "config_file_service_registration")
    ),
)
_SERVICE = '-hcl=service { id = "web-1" name = "web" }'
_ENTRIES = (
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    {"Kind": "service-defaults", "Name": "web", "Protocol": "http"},
)
_FILES = {
    "empty": "",
    "empty.hcl": "",
    "bearer": intro_token("web"),
    "web.hcl": 'service { name = "web", id = "web-1" }',
    "api.hcl": 'service { name = "api" }',
    "api.conf": 'service { name = "api" }',
    "entry.hcl": 'Kind = "service-defaults"\nName = "web"\nProtocol = "grpc"',
    "staging.hcl": 'Kind = "service-defaults"\nName = "web"\nNamespace = "staging"',
    "partition.hcl": 'Kind = "service-defaults"\nName = "web"\nPartition = "team"',
    "source.hcl": 'Kind = "service-intentions"\nName = "db"\n'
    'Sources = [{ Name = "api", Namespace = "staging", Action = "allow" }]',
    "proxy-web.hcl": 'Kind = "proxy-defaults"\nName = "web"',
    "proxy-typo.hcl": 'Kind = "proxy-defaults"\nName = "typo"',
    "ca.json": '{"Provider": "consul", "Config": {"LeafCertTTL": "70h"}}',
    "keys.json": '[{"key": "shop/new", "value": "MQ=="}]',
    "tree/a": "2",
}
_ROLLOUT_FLAGS = 16210313421097356768
_HALTED = {"Limit": 1, "Number": 1, "Version": 2, "Halt": "failed", "FailedHost": "a"}
_HISTORY = "kv-history/prefixes"
_LOCAL = ("agent/services", "agent/checks")
_DATACENTER = (
    "kv/?recurse",
    "acl/auth-methods",
    "acl/binding-rules",
    "operator/area",
    "overrides",
    "operator/autopilot/configuration",
    "peerings",
)
_PRIMARY = (
    "acl/tokens",
    "acl/policies",
    "acl/roles",
    "config/proxy-defaults",
    "config/service-defaults",
    "config/service-intentions",
    "config/ingress-gateway",
    "config/exported-services",
    "connect/ca/configuration",
    _HISTORY,
    "status/peers",
)


@dataclass
class Result:
    status: int
    out: str
    err: str
    changed: list[str]


class Site:
    """The server ``n1`` of the primary datacenter, and ``n2`` of a secondary."""

    def __init__(self, folder, agent_class):
        class Secured(agent_class):
            management_token = MANAGEMENT

        self._work = folder / "work"
        self._agents = ExitStack()
        self.values = {"secret": SECRET, "local_secret": LOCAL_SECRET}
        self.values |= {"unknown": UNKNOWN_ID, "key": KEY, "other_key": OTHER_KEY}
        self.values["closed"] = f"127.0.0.1:{free_port()}"
        self._new_agent = partial(Secured, folder, *_COMMON)
        self._state = None

    def _start(self, *flags, node):
        peering = f"-hcl=ports {{ grpc_tls = {free_port()} }}"
        agent = self._new_agent(peering, *flags, node=node)
        self._agents.callback(agent.stop)
        return agent

    def __enter__(self):
        with self._agents:
            self.first = self._start(_SERVICE, node="n1")
            self.first.eventually("/v1/acl/token/self", bool)
            join = f"-retry-join-wan=127.0.0.1:{self.first.ports['serf_wan']}"
            self.second = self._start("-datacenter=dc2", join, node="n2")
            self.values["n2"] = f"127.0.0.1:{self.second.ports['http']}"
            self.second.eventually("/v1/acl/replication", _has_tokens)
            self.first.eventually("/v1/catalog/nodes?dc=dc2", bool)
            self.first.eventually("/v1/connect/ca/roots", lambda roots: roots["Roots"])
            self._agents = self._agents.pop_all()
        return self

    def __exit__(self, *_):
        self._agents.close()

    def run(self, typed):
        """Run a command with ``{placeholders}``, and report what it has changed."""
        if self._state is None:
            self._restore_records()
            self._state = self._read_state()
        environ = {
            name: text for name, text in os.environ.items() if "CONSUL_" not in name
        }
        environ |= {
            "CONSUL_HTTP_ADDR": f"127.0.0.1:{self.first.ports['http']}",
            "CONSUL_HTTP_TOKEN": MANAGEMENT,
            "HOME": str(self._work),
            "XDG_CONFIG_HOME": str(self._work),
            "XDG_DATA_HOME": str(self._work),
            "XDG_STATE_HOME": str(self._work),
            "SHELL": "/bin/sh",
        }
        words = [word.format_map(self.values) for word in shlex.split(typed)]
        done = subprocess.run(
            [*self.first.PROGRAM, *words],
            cwd=self._work,
            env=environ,
            input="",
            capture_output=True,
            text=True,
            timeout=60,
        )
        before, after = self._state, self._read_state()
        changed = [name for name in before if before[name] != after[name]]
        if "kv/?recurse" in changed and _HISTORY in changed:
            changed.remove(_HISTORY)  # It counts the earlier values.
        self._state = None if changed else after
        return Result(done.returncode, done.stdout, done.stderr, changed)

    def _read_state(self):
        state = {}
        for prefix, agent, paths in (
            ("", self.first, _LOCAL + _DATACENTER + _PRIMARY),
            ("dc2:", self.second, _LOCAL + _DATACENTER),
        ):
            with closing(agent.connection(20)) as connection:
                for path in paths:
                    headers = {"X-Consul-Token": MANAGEMENT}
                    connection.request("GET", f"/v1/{path}", None, headers)
                    body = connection.getresponse().read()
                    state[prefix + path] = _without_indexes(body)
        files = (path for path in self._work.rglob("*") if path.is_file())
        return state | {"files": {path: path.read_bytes() for path in files}}

    def _restore_records(self):
        shutil.rmtree(self._work, ignore_errors=True)
        for name, text in _FILES.items():
            (self._work / name).parent.mkdir(parents=True, exist_ok=True)
            (self._work / name).write_text(text)
        agent, described = self.first, {"Description": "first"}
        policy = self._restore("policy", {"Name": "shop", "Rules": _RULES} | described)
        links = {"Policies": [{"ID": policy}]} | described
        role = self._restore("role", {"Name": "shop"} | links)
        links["Roles"] = [{"ID": role}]
        self._restore("token", {"SecretID": SECRET} | links)
        self._restore(
            "token", {"SecretID": LOCAL_SECRET, "Local": True} | links, "local"
        )
        config = {"JWTValidationPubKeys": _PUBLIC_KEYS, "JWTSupportedAlgs": ["ES256"]}
        config["ClaimMappings"] = {"node": "node"}
        method = {"Name": "ci", "Type": "jwt", "Config": config}
        agent.put("/v1/acl/auth-method", method | described)
        rule = {"AuthMethod": "ci", "BindType": "service", "BindName": "web"}
        rule["Selector"] = "value.node == web"
        self._restore("binding-rule", rule | described, "rule")
        agent.request("PUT", "/v1/kv-history/prefix/shop/")
        agent.request("DELETE", "/v1/kv/?recurse")
        agent.put("/v1/kv/shop/a", b"0")
        self.values["index"] = agent.get("/v1/kv/shop/a")[0]["ModifyIndex"]
        agent.put("/v1/kv/shop/a", b"1")
        agent.put(f"/v1/kv/rollouts/web/.lock?flags={_ROLLOUT_FLAGS}", _HALTED)
        agent.put("/v1/agent/service/register", {"ID": "web-1", "Name": "web"})
        agent.put("/v1/agent/service/maintenance/web-1?enable=false")
        agent.put("/v1/agent/maintenance?enable=false")
        agent.eventually("/v1/catalog/service/web", bool)
        agent.request("DELETE", "/v1/config/ingress-gateway/edge")
        for entry in _ENTRIES:
            agent.put("/v1/config", entry)
        agent.request("PUT", "/v1/agent/service/deregister/api")
        agent.request("DELETE", "/v1/override/web-out")
        agent.request("DELETE", "/v1/config/service-intentions/pay")
        exact = "/v1/connect/intentions/exact?source=web&destination=db"
        agent.put(exact, {"Action": "deny"})
        # Consul lacks overrides, areas and the KV history.
        agent.request("PUT", "/v1/override/out", {"Service": "db", "Drain": True})
        agent.request("POST", "/v1/operator/area", {"PeerDatacenter": "far"})
        agent.request("POST", "/v1/peering/token", {"PeerName": "west"})
        for kind in ("policy", "role"):
            status, record = agent.request("GET", f"/v1/acl/{kind}/name/new")
            if status == 200:
                agent.request("DELETE", f"/v1/acl/{kind}/{record['ID']}")

    def _restore(self, kind, record, name=""):
        """Reset an ACL record, or create it again if a command has deleted it."""
        name, key = name or kind, "AccessorID" if kind == "token" else "ID"
        path = f"/v1/acl/{kind}/{self.values.get(name, UNKNOWN_ID)}"
        if self.first.request("GET", path)[0] != 200:
            path = f"/v1/acl/{kind}"
        self.values[name] = self.first.put(path, record)[key]
        return self.values[name]


def _has_tokens(status):
    return status["ReplicatedTokenIndex"] > 0


def _without_indexes(body):
    """Ignore a write that stores the same content, but not a change of hashed rules."""
    return re.sub(rb'"ModifyIndex": ?\d+', b"", body)
