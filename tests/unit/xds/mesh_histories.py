"""Generated changes to a transparent mesh, with a real server and xDS streams.

As a script, it prints what the proxies have after each change of a seed. It then also
runs with the source and the test helpers of the previous release.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
from contextlib import suppress
from functools import lru_cache
from random import Random
from unittest.mock import patch

from endpoints_fakes import Cluster
from jumping_time import run
from mesh_proxies.light_envoy import Packed, plain
from msgspec.structs import replace
from xds_fakes import Agent, Envoy

import pyconsul
from pyconsul.endpoints.acl.bootstrap import AclInitializer
from pyconsul.endpoints.context import AclOptions, ConnectOptions
from pyconsul.types.acl import (
    ACLPolicy,
    ACLPolicySetRequest,
    ACLRole,
    ACLRoleSetRequest,
    ACLToken,
    ACLTokenPolicyLink,
    ACLTokenRoleLink,
    ACLTokenSetRequest,
)
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import (
    DeregisterRequest,
    RegisterRequest,
    ServiceSpecificRequest,
)
from pyconsul.types.records import HealthCheck, NodeService

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
METHODS = ("Internal.IntentionUpstreams", "Internal.IntentionUpstreamsDestination")
NAMES = ("a", "c", "d", "D", "e")
READS = {"a": 'service_prefix "" { policy = "read" }'}
READS["b"] = " ".join(f'service "{name}" {{ policy = "read" }}' for name in "acd")
"""The rules of each calling service. The second cannot read ``D`` or ``e``."""
NODES = 'node_prefix "" { policy = "read" }'


def entry(kind, name, **fields):
    content = ConfigEntry(kind=kind, name=name, fields=fields)
    return "ConfigEntry.Apply", ConfigEntryRequest(entry=content, token=ROOT)


def deletion(kind, name):
    content = ConfigEntry(kind=kind, name=name)
    request = ConfigEntryRequest(op="delete", entry=content, token=ROOT)
    return "ConfigEntry.Delete", request


def intentions(name, **actions):
    sources = [{"Name": one, "Action": action} for one, action in actions.items()]
    return entry("service-intentions", name, Sources=sources)


def defaults(name, is_direct):
    block = {"DialedDirectly": is_direct}
    return entry("service-defaults", name, TransparentProxy=block)


def register(node, status="passing", **fields):
    service = NodeService(port=1, address=f"10.0.{ord(node)}.{fields['id']}", **fields)
    check = HealthCheck(check_id=service.id, service_id=service.id, status=status)
    return "Catalog.Register", RegisterRequest(
        node=node, address="10.0.0.1", service=service, check=check, token=ROOT
    )


def register_proxy(node, slot, name, status="passing"):
    proxy = {"DestinationServiceName": name}
    fields = {"id": slot, "service": "c", "kind": "connect-proxy", "proxy": proxy}
    return register(node, status, **fields)


def change(random):
    """Return a write that can alter what a proxy may call, and how."""
    name, other = random.sample(NAMES, 2)
    node, slot = random.choice("xy"), random.choice("123")
    status = random.choice(("passing", "critical"))
    actions = {
        source: random.choice(("allow", "allow", "allow", "deny"))
        for source in random.sample((*READS, "*"), random.randint(1, 2))
    }
    where = {"Addresses": [f"10.9.9.{NAMES.index(name)}"], "Port": 1}
    kinds = ("service-intentions", "service-resolver", "service-defaults")
    gone = {"node": node, "service_id": random.choice((slot, slot, "")), "token": ROOT}
    return random.choice(
        [
            *[intentions(name, **actions)] * 3,
            intentions("*", **actions),
            *[deletion("service-intentions", "*")] * 2,
            *(deletion(kind, name) for kind in kinds),
            # A proxy that cannot read a resolver's name keeps its last configuration.
            entry("service-resolver", name.lower()),
            entry("service-resolver", name.lower(), Redirect={"Service": other}),
            entry("service-defaults", name, Destination=where),
            *[defaults(name, is_direct=slot != "1")] * 2,
            entry("terminating-gateway", "gate", Services=[{"Name": name}]),
            deletion("terminating-gateway", "gate"),
            register(node, id=slot, service="gate", kind="terminating-gateway"),
            register(node, status, id=slot, service=name),
            register(node, id=slot, service=name, connect={"Native": True}),
            *[register_proxy(node, slot, name, status)] * 2,
            *[("Catalog.Deregister", DeregisterRequest(**gone))] * 2,
        ]
    )


class _Agent(Agent):
    def __init__(self, server, name, token):
        proxy = {"DestinationServiceName": name, "Mode": "transparent"}
        service = NodeService(kind="connect-proxy", id="p", service=name, proxy=proxy)
        super().__init__(server, service)
        self._token = token
        self.tokens[token] = server.resolver.resolve(token)

    def configured(self, service):
        return self.proxy_settings.configured(service, self._token)

    def service_read_token(self, service):
        return self._token

    def stop(self):
        self.sources.stop()
        self.leaves.stop()
        self.proxy_settings.stop()


class Mesh:
    """A server with ACLs, and a transparent proxy for each name in ``READS``."""

    async def start(self):
        self.cluster = Cluster(
            acl=AclOptions(enabled=True, default_allow=False, initial_management=ROOT),
            connect=ConnectOptions(enabled=True, ca_config={"cluster_id": ROOT}),
        )
        self.server = server = self.cluster.server
        for task in (AclInitializer(server), server.ca, server.virtual_ips):
            task.start()
            await asyncio.sleep(1)
        self.records = {}
        self.tokens = {name: await self._token(name) for name in READS}
        self.envoys = {name: (await self.connect(name))[1] for name in READS}
        return self

    async def _token(self, name):
        link = await self.policy(name, f"{READS[name]} {NODES}")
        write = await self.policy(name * 2, f'service "{name}" {{ policy = "write" }}')
        return await self.token(name, policies=[link, write])

    async def policy(self, name, rules):
        """Create or change a policy, and return a link to it."""
        policy = replace(self.records.get(name, ACLPolicy(name=name)), rules=rules)
        request = ACLPolicySetRequest(policy=policy, token=ROOT)
        self.records[name] = await self.ask("ACL.PolicySet", request)
        return ACLTokenPolicyLink(id=self.records[name].id)

    async def token(self, name, **links):
        """Create or change a token, and return its secret."""
        old = self.records.get(("token", name))
        token = replace(old or ACLToken(), **links)
        request = ACLTokenSetRequest(acl_token=token, create=not old, token=ROOT)
        self.records["token", name] = await self.ask("ACL.TokenSet", request)
        return self.records["token", name].secret_id

    async def change_permissions(self, random):
        """Change what a proxy can read, by its policy, its role or its token."""
        name = random.choice(list(READS))
        names = random.sample(("c", "d", "e"), random.randint(0, 3))
        rules = [f'service "{one}" {{ policy = "read" }}' for one in (*names, "a")]
        rules = " ".join([*rules, random.choice((NODES, NODES, ""))])
        own = [ACLTokenPolicyLink(id=self.records[one].id) for one in (name, name * 2)]
        way = random.choice(("policy", "policy", "role", "token"))
        if way == "policy":
            await self.policy(name, rules)
            return
        link = await self.policy(f"extra-{len(self.records)}", rules)
        if way == "role":
            role = self.records.get(("role", name), ACLRole(name=name))
            request = ACLRoleSetRequest(role=replace(role, policies=[link]), token=ROOT)
            self.records["role", name] = await self.ask("ACL.RoleSet", request)
            links = [ACLTokenRoleLink(id=self.records["role", name].id)]
            if not self.records["token", name].roles:
                await self.token(name, policies=own, roles=links)
        else:
            await self.token(name, policies=[*own, link], roles=None)

    async def ask(self, method, args):
        return (await self.cluster.ask(method, args)).value

    async def connect(self, name):
        """Return a new agent, which shares no query with others, and its Envoy."""
        agent = _Agent(self.server, name, self.tokens[name])
        return agent, await Envoy().connect(agent, 2)

    async def change(self, random, *, permissions=False):
        """Make a few writes, of which some fall between two queries of a watch."""
        for _ in range(random.randint(1, 3)):
            with suppress(ConsulError):
                await self.ask(*change(random))
            await asyncio.sleep(random.choice((0, 0.01, 0.1)))
            if permissions and random.random() < 0.4:
                await self.change_permissions(random)
                await asyncio.sleep(random.choice((0, 0.01, 0.1)))
        # A denied query is retried within 20 s, long before a blocking one times out.
        await asyncio.sleep(25 if permissions else 2)

    async def upstreams(self, name):
        """Return the results and indexes of the queries for a proxy's upstreams."""
        args = ServiceSpecificRequest(service_name=name, token=self.tokens[name])
        replies = [await self.cluster.ask(method, args) for method in METHODS]
        return [[reply.value, reply.index] for reply in replies]


def resources(envoy):
    """Return the resources that an Envoy uses, without certificates and keys."""
    used = envoy._subscribed
    return {
        f"{kind} {name}": _text(one.type_url, one.value)
        for kind, named in envoy.resources.items()
        for name, one in named.items()
        if name in used.get(kind, named)
    }


@lru_cache(maxsize=1000)
def _text(type_url, value):
    text = json.dumps(plain(Packed(type_url=type_url, value=value)), sort_keys=True)
    return re.sub(r'"-----BEGIN[^"]*"', '"PEM"', text)


def simulate(main):
    """Run a coroutine function in virtual time, which does not wait for threads."""

    async def call_directly(function, *args):
        return function(*args)

    with patch("asyncio.to_thread", call_directly):
        return run(main)


async def observations(seed, steps):
    mesh, random, seen = await Mesh().start(), Random(seed), []
    for _ in range(steps):
        await mesh.change(random)
        for name, envoy in mesh.envoys.items():
            seen.append([await mesh.upstreams(name), resources(envoy)])
    return seen


if __name__ == "__main__":
    observed = simulate(lambda: observations(*map(int, sys.argv[1:])))
    json.dump([pyconsul.__file__, observed], sys.stdout)
