"""A seeded property test: a narrow token cannot change or see foreign records.

Each round sends random writes through the agent API, the catalog, transactions and the
RPC interface. Writes with the management token are in flight at the same time. The
server, the agent and the HTTP routes are the real ones; only the Raft log is in memory.

``make soak`` runs ``SOAK_SEEDS`` seeds (2000) from ``SOAK_FIRST`` (0), for at most
``SOAK_SECONDS``. To repeat one seed::

    PYTHONPATH=tests/support python tests/simulation/acl_writes.py 17
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import Any

from acl_write_requests import (
    AGENT_NODE,
    LISTS,
    SECRET_NAMES,
    Call,
    Requests,
)
from endpoints_fakes import Cluster, run, settle
from http_fakes import opened
from msgspec.structs import replace

from pyconsul.acl.denials import is_missing_permission
from pyconsul.agent.api.agent import Agent
from pyconsul.config.model import AgentConfig
from pyconsul.endpoints.acl.bootstrap import AclInitializer
from pyconsul.endpoints.context import AclOptions, ConnectOptions
from pyconsul.http.app import HttpApp
from pyconsul.http.errors import error_response
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import add_agent_routes, build_routes
from pyconsul.types.catalog_keys import node_key
from pyconsul.types.errors import ConsulError

ROOT, NARROW, AGENT = (f"0e2c0d8e-31a4-4d5c-8f5b-00000000000{n}" for n in (1, 2, 3))
ROUNDS = 150
Records = dict[tuple[str, ...], Any]


@dataclass(frozen=True)
class Profile:
    """A token's rules, and an independent list of the names that it can write."""

    rules: str
    granted: frozenset[str] = frozenset()
    """The writable names. If empty, all but ``SECRET_NAMES`` and the agent's node."""

    def can_write(self, name: str) -> bool:
        if self.granted:
            return name in self.granted or name.startswith("blog/")
        return not name.lower().startswith((*SECRET_NAMES, AGENT_NODE))


PROFILES = [
    Profile(
        f"""
        service "blog" {{ policy = "write" intentions = "write" }}
        service "blog-sidecar-proxy" {{ policy = "write" intentions = "write" }}
        node "kiosk" {{ policy = "write" }}
        node "{AGENT_NODE}" {{ policy = "read" }}
        session "kiosk" {{ policy = "write" }}
        query "blog" {{ policy = "write" }}
        key_prefix "blog/" {{ policy = "write" }}
        """,
        frozenset(("blog", "blog-sidecar-proxy", "kiosk")),
    ),
    Profile(
        f"""
        service_prefix "" {{ policy = "write" intentions = "write" }}
        service_prefix "payments" {{ policy = "deny" }}
        service "consul" {{ policy = "read" }}
        node_prefix "" {{ policy = "write" }}
        node "vault" {{ policy = "deny" }}
        node "{AGENT_NODE}" {{ policy = "read" }}
        session_prefix "" {{ policy = "write" }}
        session "vault" {{ policy = "deny" }}
        session "{AGENT_NODE}" {{ policy = "read" }}
        query_prefix "" {{ policy = "write" }}
        query_prefix "payments" {{ policy = "deny" }}
        key_prefix "" {{ policy = "write" }}
        key_prefix "secret/" {{ policy = "deny" }}
        """
    ),
]


class World:
    """A server with ACLs, an agent and their HTTP API."""

    def __init__(self, data_dir: str = "") -> None:
        acl = AclOptions(enabled=True, default_allow=False, initial_management=ROOT)
        self.cluster = Cluster(acl=acl, connect=ConnectOptions(enabled=True))
        self.server, self.state = self.cluster.server, self.cluster.state
        config = AgentConfig(
            node_name=AGENT_NODE,
            node_id="3f0c1a52-7b1e-4c55-9d20-6a8e5b7c9d00",
            advertise_addr="127.0.9.9",
            acl_enabled=True,
            acl_tokens={"agent": AGENT},
            data_dir=data_dir,
        )
        self.agent: Any = Agent(config, self.server, random=Random(1))
        self.agent.get_authorizer = self.server.resolver.resolve
        options = HttpOptions(acl_enabled=True)
        routes = build_routes(options)
        add_agent_routes(routes, self.agent)
        self.app = HttpApp(self.server, routes, options)

    async def start(self, rules: str) -> None:
        """Create the narrow token with ``rules``, and register the agent's node."""
        AclInitializer(self.server).start()
        await settle()
        own_node = f'node "{AGENT_NODE}" {{ policy = "write" }}'
        own_node += 'service_prefix "" { policy = "read" }'
        for name, secret, text in (("narrow", NARROW, rules), ("own", AGENT, own_node)):
            await self.admin("PUT acl/policy", {"Name": name, "Rules": text})
            token = {"SecretID": secret, "Policies": [{"Name": name}]}
            await self.admin("PUT acl/token", token)
        await self.admin(
            "PUT catalog/register",
            {
                "Node": AGENT_NODE,
                "Address": "127.0.9.9",
                "Service": {"Service": "consul"},
                "Check": {"CheckID": "serfHealth", "Status": "passing"},
            },
        )

    def send(self, token: str, call: Call) -> asyncio.Future[tuple[int, str]]:
        """Start a request now, and return a future of its status and response text."""
        line, body = call
        method, _, path = line.partition(" ")
        try:
            if method == "RPC":
                result = self.server.call(path, replace(body, token=token))
            else:
                data = b"" if body is None else json.dumps(body).encode()
                headers = {b"x-consul-token": token.encode()}
                request = opened(self.app, f"{method} /v1/{path}", data, headers)
                result = self.app.handle(request)
        except ConsulError as error:
            result = error_response(error)

        async def outcome() -> tuple[int, str]:
            try:
                done = await result if isinstance(result, asyncio.Future) else result
            except ConsulError as error:
                done = error_response(error)
            if hasattr(done, "status"):
                return done.status, done.body.decode()
            return 409 if getattr(done.value, "errors", None) else 200, repr(done.value)

        return asyncio.ensure_future(outcome())

    async def admin(self, line: str, body: Any = None) -> Any:
        """Send a request that must succeed with the management token."""
        status, text = await self.send(ROOT, (line, body))
        assert status == 200, text
        return json.loads(text) if text else None

    def stored(self) -> Records:
        """Return every replicated record that a write can change, by its identity."""
        state = self.state
        found: Records = {}
        for row in state.nodes().value:
            node = row.record.node
            found["node", node.lower()] = row.record
            for one in state.node_services(node_key(node)).value.services:
                found["service", node.lower(), one.id.lower()] = one
            for one in state.node_checks(node_key(node)).value:
                found["check", node.lower(), one.record.check_id.lower()] = one.record
        for row in (*state.kv_list("").value, *state.kv_list(".pyconsul/").value):
            found["key", row.record.key] = row.record.value
        for row in state.config_entries().value:
            found["config", row.record.kind, row.record.name.lower()] = row.record
        found |= {("session", one.id): one for one in state.sessions().value}
        found |= {("query", one.id): one for one in state.prepared_queries().value}
        return found

    def former_service_names(self) -> set[str]:
        """Return the old names in the checks of instances that were renamed.

        As in Consul, a check keeps its ``ServiceName`` until it is written again. Only
        a token that can write both names can rename an instance.
        """
        return {
            check.service_name
            for records in (self.stored(), self.local())
            for (kind, node, *_), check in records.items()
            if kind == "check"
            and check.service_id
            and check.service_name != service_of(records, node, check).service
        }

    def local(self) -> Records:
        """Return the agent's services and checks, in the format of ``stored``."""
        services, checks = self.agent.services(), self.agent.checks()
        return {
            **{("service", AGENT_NODE, key): v for key, v in services.items()},
            **{("check", AGENT_NODE, key): v for key, v in checks.items()},
        }


def service_of(records: Records, node: str, check: Any) -> Any:
    """Return a check's service; only the catalog's keys are in lower case."""
    exact = records.get(("service", node, check.service_id))
    return exact or records["service", node, check.service_id.lower()]


def is_writable(profile: Profile, records: Records, key: Any, *, deleted: bool) -> bool:
    """Return whether the token may write, or delete, one of ``records``."""
    can_write, record, kind = profile.can_write, records[key], key[0]
    if kind in ("service", "check"):
        node = records.get(("node", key[1]))
        owns_node = node is not None and can_write(node.node)
        if deleted and owns_node:
            return True
        if kind == "service":
            destination = (record.proxy or {}).get("DestinationServiceName")
            if record.service == "consul" or not can_write(record.service):
                return False
            return deleted or not destination or can_write(destination)
        if not record.service_id:
            return owns_node
        service = service_of(records, key[1], record)
        if key[2].lower() in ("serfhealth", "_node_maintenance") and not (
            deleted or owns_node
        ):
            return False
        return service.service != "consul" and can_write(service.service)
    if kind == "key":
        return can_write(key[1]) and not key[1].startswith(".pyconsul/")
    return can_write(record.node if kind in ("node", "session") else record.name)


def violations(profile: Profile, before: Records, after: Records) -> list[str]:
    """Describe each difference that the token had no permission to cause."""
    found: list[str] = []
    for key in sorted(before.keys() | after.keys()):
        old, new = before.get(key), after.get(key)
        if old == new:
            continue
        if (
            old is not None and not is_writable(profile, before, key, deleted=not new)
        ) or (new is not None and not is_writable(profile, after, key, deleted=False)):
            found.append(f"{key}: {old} became {new}")
    return found


class Run:
    """One seed of the property test; ``statuses`` counts the narrow token's results."""

    def __init__(self, seed: int, data_dir: str) -> None:
        self.random = Random(seed)
        self.profile = PROFILES[seed % len(PROFILES)]
        self.world = World(data_dir)
        self.requests = Requests(self.random, self.world.state)
        self.problems: list[str] = []
        self.statuses: Counter[tuple[str, bool]] = Counter()
        self._watch_log()

    def _watch_log(self) -> None:
        """Compare the state before and after each command of the narrow token."""
        world, caller = self.world, [""]
        call, log = world.server.call, world.cluster.log
        propose, commit = log.propose, log._commit
        proposers: dict[Any, str] = {}

        def attributed_call(method: str, args: Any) -> Any:
            caller.append(args.token)
            try:
                return call(method, args)
            finally:
                caller.pop()

        def attributed_propose(command: bytes) -> Any:
            future = propose(command)
            proposers[future] = caller[-1]
            return future

        def checked_commit(command: bytes, future: Any) -> None:
            if proposers.pop(future) in (ROOT, AGENT) or not self.statuses:
                return commit(command, future)
            before = world.stored()
            commit(command, future)
            self.problems += violations(self.profile, before, world.stored())

        world.server.call = attributed_call
        log.propose, log._commit = attributed_propose, checked_commit

    async def run(self, rounds: int) -> None:
        await self.world.start(self.profile.rules)
        self.statuses["start", True] = 1
        agent = asyncio.ensure_future(self.world.agent.run())
        try:
            for _ in range(rounds):
                local = self.random.random() < 0.35
                calls = await (self._agent_round() if local else self._server_round())
                await self._narrow(("GET " + self.random.choice(LISTS), None))
                stored = self.world.stored()
                assert stored["service", AGENT_NODE, "consul"].service == "consul"
                assert stored["check", AGENT_NODE, "serfhealth"].status == "passing"
                assert not self.problems, "\n".join(map(str, (*self.problems, *calls)))
            await settle()
            assert not len(self.world.server.pending)
        finally:
            agent.cancel()
            await asyncio.gather(agent, return_exceptions=True)

    async def _server_round(self) -> list[Call]:
        admin, narrow = self.requests.server_round()
        pending: list[Any] = [self.world.send(ROOT, call) for call in admin]
        if self.random.random() < 0.4:
            await asyncio.gather(*pending)
        await asyncio.gather(*pending, *map(self._narrow, narrow))
        return [*admin, *narrow]

    async def _agent_round(self) -> list[Call]:
        world, before = self.world, self.world.local()
        call = self.requests.agent_write()
        if self.random.random() < 0.6:
            await self._narrow(call)
            self.problems += violations(self.profile, before, world.local())
            return [call]
        admin = self.requests.agent_admin_write()
        (status, _), _ = await asyncio.gather(
            world.send(ROOT, admin), self._narrow(call)
        )
        if status == 200 and admin[0].endswith("service/register"):
            name = world.agent.service(admin[1]["ID"])
            if name is None or name.service != admin[1]["Name"]:
                self.problems.append(f"a concurrent registration became {name}")
        return [admin, call]

    def _narrow(self, call: Call) -> asyncio.Future[None]:
        sent = self.world.send(NARROW, call)

        async def check() -> None:
            status, text = await sent
            self.statuses[path_of(call), status == 200] += 1
            # As in Consul, the denial of a check's write names the check's service.
            if " agent/check/" in call[0] and is_missing_permission(text):
                return
            for name in SECRET_NAMES:
                if (
                    name in text.lower()
                    and name not in repr(call).lower()
                    and name not in self.world.former_service_names()
                ):
                    self.problems.append(f"{call} revealed {name}: {text}")

        return asyncio.ensure_future(check())


def path_of(call: Call) -> str:
    """Return the name of a request's write path, such as ``catalog`` or ``RPC``."""
    method, _, path = call[0].partition(" ")
    return method if method in ("GET", "RPC") else path.split("/")[0].split("?")[0]


def run_seed(seed: int, rounds: int = ROUNDS) -> Run:
    """Run one seed; with a quarter of the seeds, the agent has a ``data_dir``."""

    persists = seed % 8 >= 6

    async def main() -> Run:
        one = Run(seed, directory if persists else "")
        await one.run(rounds)
        return one

    with tempfile.TemporaryDirectory() as directory:
        try:
            # Virtual time would race ahead while a thread writes the agent's files.
            return asyncio.run(main()) if persists else run(main)
        except BaseException:
            command = "PYTHONPATH=tests/support python tests/simulation/acl_writes.py"
            print(f"repeat: {command} {seed}", flush=True)
            raise


def main() -> None:
    logging.disable(logging.ERROR)
    first = int(os.environ.get("SOAK_FIRST", "0"))
    seeds = range(first, first + int(os.environ.get("SOAK_SEEDS", "2000")))
    statuses: Counter[bool] = Counter()
    deadline = time.monotonic() + float(os.environ.get("SOAK_SECONDS", "inf"))
    for seed in [int(one) for one in sys.argv[1:]] or seeds:
        if time.monotonic() > deadline:
            break
        for (path, allowed), count in run_seed(seed).statuses.items():
            statuses[allowed] += count * (path not in ("GET", "start"))
    print(f"ok: {statuses[True]} writes succeeded and {statuses[False]} were rejected")


if __name__ == "__main__":
    main()
