"""The part of Consul's HTTP API that rollouts use, in memory and in virtual time."""

from __future__ import annotations

import asyncio
import base64
import functools
import itertools
import json
from urllib.parse import parse_qsl, unquote

import msgspec

from pyconsul_client.errors import TransportError
from pyconsul_client.http.responses import Response
from pyconsul_client.records import SEMAPHORE_FLAGS, KVPair
from pyconsul_toolkit.rollout.peers import WAIT_S
from pyconsul_toolkit.rollout.shared.records import HostRecord

PREFIX = "rollouts/web"
SESSION_TTL = 15.0
TIMEOUT_S = 10.0


@functools.lru_cache(maxsize=4096)
def _parse(target):
    path, _, query = target.partition("?")
    return unquote(path[4:]), dict(parse_qsl(query, keep_blank_values=True))


def _response(value, index=1, status=200):
    return Response(status, {"x-consul-index": str(index)}, msgspec.json.encode(value))


class Api:
    """Serves requests from the state of a ``Fleet``."""

    def __init__(self, fleet):
        self.fleet = fleet
        self.sessions = {}
        """When each live session expires."""
        self.watchers = []
        self.crashes = {}
        """The keys of the crash records, on which no host's decisions depend."""
        self.index = 1
        """The index of the last change to the rollout's shared keys."""
        self.hides_nodes = False
        self.dead_nodes = ()
        """The nodes that have failed while they were in maintenance mode."""
        self.service_reads = 0
        self._instances, self._service_index = [], 1
        self._ids = itertools.count()

    def changed(self):
        self.index = self.fleet.raft_index
        watchers, self.watchers = self.watchers, []
        for serve in watchers:
            serve()

    def renew(self, session):
        fleet = self.fleet
        self.sessions[session] = fleet.now + fleet.random.uniform(1, 2) * SESSION_TTL

    def expire_sessions(self):
        for session in [s for s, at in self.sessions.items() if at <= self.fleet.now]:
            self.fleet.expire(session)

    def serve(self, host, method, target, body):
        fleet, (path, query) = self.fleet, _parse(target)
        area, _, rest = path.partition("/")
        if area == "agent":
            return _response(host.agent_state(rest, body))
        if not (fleet.has_leader or "stale" in query):
            return Response(500, {}, b"No cluster leader")
        if area == "kv" and "/.crashed/" in rest:
            return self._crash_record(method, rest, query, body)
        if area == "kv" and method == "GET":
            return self._read(rest, query)
        if area == "kv":
            return self._publish(query["acquire"], body)
        if area == "health":
            return self._service()
        if area == "overrides":
            return _response([])
        if area == "session":
            return self._session(*rest.partition("/")[::2])
        if area == "txn":
            return self._transact([each["KV"] for each in json.loads(body)])
        assert area == "kv-history", target
        return self._history(*rest.split("/", 1), query)

    @property
    def service_index(self):
        """The index of the last change to the instances of ``web``."""
        hosts = (host for host in self.fleet.hosts if host.process)
        instances = [(h.name, h.is_in_rotation, h.is_drained) for h in hosts]
        self._service_index += instances != self._instances
        self._instances = instances
        return self._service_index

    def _service(self):
        self.service_reads += 1
        if self.hides_nodes:
            return Response(200, {"x-consul-results-filtered-by-acls": "true"}, b"[]")
        index, drain = self.service_index, {"CheckID": "_node_maintenance"}
        entries = [
            {
                "Node": {"Node": name},
                "Service": {"ID": "web"},
                "Checks": [{"Status": "critical"}] * (not is_up) + [drain] * is_drained,
            }
            for name, is_up, is_drained in self._instances
        ]
        death = {"CheckID": "serfHealth", "Status": "critical", "ModifyIndex": 7}
        entries += [
            {"Node": {"Node": name}, "Service": {"ID": "web"}, "Checks": [drain, death]}
            for name in self.dead_nodes
        ]
        return _response(entries, index)

    def _record(self, session):
        value = msgspec.json.encode(self.fleet.records[session])
        key = f"{PREFIX}/{session}"
        return KVPair(key=key, value=value, session=session, flags=SEMAPHORE_FLAGS)

    def _read(self, key, query):
        fleet, name = self.fleet, key.removeprefix(f"{PREFIX}/")
        if "keys" in query:
            return _response([f"{PREFIX}/{session}" for session in fleet.records])
        if name in fleet.records:
            return _response([self._record(name)])
        is_own = name != key
        pairs = _selected(fleet.pairs if is_own else fleet.keys, key, query)
        if not name:
            pairs += map(self._record, fleet.records)
        index = self.index if is_own else fleet.keys_index
        return _response(pairs, index, 200 if pairs else 404)

    def _crash_record(self, method, key, query, body):
        if method == "GET":
            pairs = _selected(self.crashes, key, query)
            return _response(pairs, status=200 if pairs else 404)
        self.crashes.pop(key, None)
        if method == "PUT":
            self.crashes[key] = KVPair(key=key, value=body)
        return _response(True)

    def _publish(self, session, body):
        if session not in self.sessions:
            return Response(500, {}, b"invalid session")
        self.fleet.writes += 1
        self.fleet.records[session] = msgspec.json.decode(body, type=HostRecord)
        return _response(True)

    def _session(self, verb, session):
        if verb == "list":
            return _response(self.fleet.other_sessions)
        if verb == "create":
            self.renew(session := f"{next(self._ids):036}")
            return _response({"ID": session})
        if verb == "destroy":
            self.fleet.expire(session)
            return _response(True)
        if session not in self.sessions:
            return _response(None, status=404)
        self.renew(session)
        return _response([{"ID": session}])

    def _transact(self, operations):
        records = [
            (each["Key"], base64.b64decode(each["Value"]), each.get("Index", 0))
            for each in operations
        ]
        if self.fleet.write(records):
            return _response({"Results": []})
        return _response({"Errors": [{"What": "index is stale"}]}, status=409)

    def _history(self, kind, key, query):
        history = self.fleet.history
        if not self.fleet.has_history:
            return _response(None, status=404)
        if kind == "entries":
            earlier = [keys for index, keys in history if index <= int(query["at"])]
            return _response(_selected(earlier[-1] if earlier else {}, key, query))
        changes = [
            {"Index": index, "Key": key}
            for (_, old), (index, new) in itertools.pairwise(history)
            if _selected(old, key, query) != _selected(new, key, query)
        ]
        return _response(changes[::-1])


def _selected(pairs, key, query):
    if "recurse" in query:
        return [pair for name, pair in sorted(pairs.items()) if name.startswith(key)]
    return [pairs[key]] if key in pairs else []


class Transport:
    """One process's connection, which delays everything while its host is cut off."""

    def __init__(self, process):
        self._process, self._host = process, process.host

    async def request(self, method, target, *, body=b"", **_):
        process, host, fleet = self._process, self._host, self._host.fleet
        if process.is_dead:
            raise TransportError("the process is dead")
        if target.startswith("/v1/agent/") or "/.crashed/" in target:
            return fleet.api.serve(host, method, target, body)
        future = asyncio.get_running_loop().create_future()
        is_write, index = target == "/v1/txn", _parse(target)[1].get("index")
        is_health, ends_at = target.startswith("/v1/health/"), fleet.now + WAIT_S

        def resolve(result):
            process.call(lambda: future.done() or future.set_result(result))

        def send(function, *arguments):
            if (delay := max(host.cut_until - fleet.now, 0)) > TIMEOUT_S:
                fleet.after(TIMEOUT_S, resolve, None)
            delay += fleet.random.uniform(0.001, 0.004)
            fleet.after(delay, function, *arguments)

        def serve():
            if future.done() and not is_write:
                return  # A write takes effect even if its sender has given up.
            is_same = is_health and index == str(fleet.api.service_index)
            if is_same and fleet.now < ends_at:
                fleet.after(0.2, serve)
            elif index and not is_health and int(index) >= fleet.api.index:
                fleet.api.watchers.append(serve)
            else:
                send(resolve, fleet.api.serve(host, method, target, body))

        if is_write:
            host.claimed = host.read
        send(serve)
        process.writes += is_write
        try:
            if (response := await future) is None:
                raise TransportError("timed out")
        finally:
            process.writes -= is_write
        return response

    async def fetch(self, target, within):
        return await self.request("GET", target)

    async def aclose(self):
        pass


class DirectTransport:
    """An operator's connection, which never waits."""

    def __init__(self, fleet):
        self._fleet = fleet

    async def request(self, method, target, *, body=b"", **_):
        return self._fleet.api.serve(None, method, target, body)

    async def fetch(self, target, within):
        return await self.request("GET", target)
