"""A model of Vault, and hosts that run each tool's Vault client, in virtual time.

The model gives the responses that tests/e2e/vault observes from the real Vault. A host
applies new values after ``APPLY_S``, as a child's restart would.
"""

from __future__ import annotations

import asyncio
import base64
import json
from collections import Counter
from random import Random
from types import SimpleNamespace

from sim_loop import SimMachine
from sim_network import Clock
from template_settings import settings_from_dict

from pyconsul_envconsul.config import SCHEMA, Config
from pyconsul_envconsul.secret_store import SecretStore
from pyconsul_support.settings import schema
from pyconsul_template.data.vault_lookups import VaultQuery
from pyconsul_template.data.vault_provider import VaultProvider
from pyconsul_toolkit import common
from pyconsul_toolkit.vault import connection, context, manager, subscription, tokens
from pyconsul_toolkit.vault.records import parse_request
from pyconsul_toolkit.vault.responses import Reply

LEASE, CERTIFICATE = "db/creds/web", "team/pki/issue/web"
TTL_S, APPLY_S, EPOCH = 36_000, 5.0, 1.8e9
OUTAGES = {
    "sealed": (503, b'{"errors": ["Vault is sealed"]}'),
    "rate limit": (429, b'{"errors": ["rate limit quota exceeded"]}'),
    "denied": (403, b'{"errors": ["permission denied"]}'),
    "gateway": (404, b"<html>Not found</html>"),
    "bad request": (400, b'{"errors": ["missing client token"]}'),
}


def failure(status, text):
    return Reply(status, "", json.dumps({"errors": [text] * bool(text)}).encode())


def success(**fields):
    return Reply(200, "", json.dumps({"request_id": "r", **fields}).encode())


class Vault:
    """Issues tokens, leases and certificates, whose names are numbers."""

    def __init__(self, clock):
        self._clock = clock
        self.outage = ""
        self.stores_certificates = self.knows_leases = True
        self.num_uses = 0
        self.owners, self.expiries = {}, {}
        self.revoked = {}
        """When each token, lease or certificate was revoked."""
        self.queued = set()
        """The leases whose backend has not performed their revocation."""
        self.checks = Counter()
        self.reported = set()
        """The secrets that a response has shown to be revoked."""

    def issue(self, owner=""):
        self.owners[name := f"n{len(self.owners)}"] = owner
        self.expiries[name] = self._clock.now + TTL_S
        return name

    def revoke(self, name):
        for each in (name, *(n for n, owner in self.owners.items() if owner == name)):
            self.revoked.setdefault(each, self._clock.now)

    def respond(self, path, token, body):
        lease = body.get("lease_id", "")
        serial = path.partition("team/pki/cert/")[2]
        if path == "sys/leases/lookup" or serial:
            self.checks[lease or serial] += 1
        if self.outage and not (serial and self.outage == "denied"):
            return Reply(OUTAGES[self.outage][0], "", OUTAGES[self.outage][1])
        if path == "sys/health":
            return Reply(200, "", b'{"initialized": true}')
        if serial:
            if serial in self.revoked:
                self.reported.add(serial)
            elif not self.stores_certificates:
                return failure(404, "")
            return success(data={"revocation_time": 9 * (serial in self.revoked)})
        if path == "auth/approle/login":
            token = self.issue()
        elif token in self.revoked:
            self.reported |= {n for n, owner in self.owners.items() if owner == token}
            return failure(403, "permission denied; invalid token")
        if path.startswith("auth/"):
            self.expiries[token] = self._clock.now + TTL_S
            auth = {"client_token": token, "lease_duration": TTL_S, "renewable": True}
            auth |= {"policies": ["default"], "num_uses": self.num_uses}
            return success(auth=auth, data={"ttl": TTL_S, **auth})
        return self._on_lease(path, lease) if lease else self._read(path, token)

    def _on_lease(self, path, lease):
        if lease in self.revoked or not self.knows_leases:
            self.reported.add(lease)
            if lease in self.queued and path.endswith("lookup"):
                return success(data={"ttl": -3, "expire_time": "past"})
            return failure(400, "invalid lease")
        if path.endswith("renew"):
            self.expiries[lease] = self._clock.now + TTL_S
        left = int(self.expiries[lease] - self._clock.now)
        return success(lease_duration=TTL_S, data={"ttl": left, "expire_time": "soon"})

    def _read(self, path, token):
        if path == LEASE:
            name = self.issue(token)
            lease = {"lease_id": name, "lease_duration": TTL_S, "renewable": True}
            return success(data={"name": name}, **lease)
        if path == CERTIFICATE:
            name, end = self.issue(), int(EPOCH + 100 * TTL_S)
            data = {"certificate": "PEM", "serial_number": name, "expiration": end}
            return success(data={"name": name, **data})
        return success(data={"path": path.split("/")[4] + "/"})  # The mount


class World:
    """The clock, Vault and the hosts."""

    def __init__(self, monkeypatch, folder, seed, interval_s=300):
        self.random, self.clock = Random(seed), Clock()
        self.vault, self.folder, self.hosts = Vault(self.clock), folder, []
        self.interval_s = interval_s
        (folder / "key").write_bytes(base64.b64encode(bytes(32)))
        (folder / "key").chmod(0o600)
        virtual = SimpleNamespace(
            monotonic=lambda: 1000 + self.now, time=lambda: EPOCH + self.now
        )
        for module in (context, manager, subscription, tokens):
            monkeypatch.setattr(module, "time", virtual)

        async def send(_, method, target, headers, content):
            await asyncio.sleep(0.01)
            token, body = headers.get("X-Vault-Token"), json.loads(content or "{}")
            return self.vault.respond(target.removeprefix("v1/"), token, body)

        def seeded(*arguments):
            return context.Context(*arguments, Random(self.random.random()))

        monkeypatch.setattr(connection.Connection, "_send", send)
        monkeypatch.setattr(manager, "Context", seeded)
        monkeypatch.setattr(tokens, "_holders", {})
        self._monkeypatch = monkeypatch

    @property
    def now(self):
        return self.clock.now

    def run(self, seconds):
        self.clock.run_until(self.now + seconds)

    def add(self, kind, *, logs_in=True):
        self.hosts.append(host := kind(self, logs_in))
        host.start()
        self.run(APPLY_S + 1)
        return host

    def forget_logins(self):
        """Separate the hosts, because the clients of one process share a login."""
        self._monkeypatch.setattr(tokens, "_issued", {})


class Host:
    """One tool, and the values that its child has."""

    def __init__(self, world, logs_in):
        self.world, self.logs_in, self.is_running = world, logs_in, False
        self.values, self.history = {}, []
        number = len(world.hosts)
        self.block = {
            "address": f"http://127.0.0.1:{number + 1}",
            "refresh_interval": f"{world.interval_s}s",
            "state_file": str(world.folder / f"state-{number}"),
            "state_key_file": str(world.folder / "key"),
            "approle": {"role_id": "web", "secret_id": "id"},
        }
        if not logs_in:
            del self.block["approle"]
            self.block["token"] = world.vault.issue()
        self._machine = SimMachine(world.clock, world.random, 1.0, _fail, lambda: None)

    def call(self, function):
        result = []
        self._machine.run(lambda: result.append(function()))
        return result[0]

    def start(self):
        self.world.forget_logins()
        self._machine.boot()
        self.values, self.is_running = {}, True
        self.call(self._open)
        self.manager.is_in_use = lambda _: self.values == self.newest()

    def stop(self):
        done = self.call(lambda: asyncio.ensure_future(self.manager.aclose()))
        self.world.clock.run_until(self.world.now + 5, done.done)
        done.result()
        self._machine.cut_power()
        self.is_running = False

    def changed(self, *_):
        asyncio.get_running_loop().call_later(APPLY_S, self._apply)

    def _apply(self):
        if (newest := self.newest()) and newest != self.values:
            self.values = newest
            self.history.append(newest)


class Envconsul(Host):
    def _config(self, **block):
        values = {"vault": self.block | block, "secret": [{"path": LEASE}]}
        given = common.load([], {}, schema.check(values, SCHEMA, "c"), SCHEMA)
        config = Config(given, {}, direct=False)
        config.logger._write = lambda *_: None
        return config

    def _open(self):
        self._store = SecretStore(self._config(), {}, once=False, is_dry=False)
        self._store.on_change, self.manager = self.changed, self._store.manager

    def reload(self, **block):
        self.call(lambda: self._store.reload(self._config(**block)))

    def newest(self):
        secret = next(iter((self._store.results() or {}).values()), None)
        return {LEASE: secret.fields()["name"]} if secret else {}

    def problem(self):
        return self.call(self._store.problem)


class Template(Host):
    QUERIES = tuple(
        VaultQuery(f"vault:{path}", request=parse_request(path, words)[0])
        for path, words in ((LEASE, None), (CERTIFICATE, ["common_name=web"]))
    )

    def _settings(self, **block):
        template = {"contents": "x", "destination": str(self.world.folder / "out")}
        values = {"vault": self.block | block, "template": [template]}
        return settings_from_dict(values, environ={})

    def _open(self):
        self._provider = VaultProvider(self._settings(), self)
        self._results = {query: self._provider.get(query) for query in self.QUERIES}
        self.manager = self._provider.manager

    def failed(self, *_):
        pass

    def reload(self, **block):
        self.call(lambda: self._provider.reload(self._settings(**block)))

    def newest(self):
        results = self._results.items()
        if not all(hasattr(result.data, "fields") for _, result in results):
            return {}
        return {q.request.path: result.data.fields()["name"] for q, result in results}

    def problem(self):
        failing = (query for query, result in self._results.items() if result.error)
        errors = (str(q) for q in failing if not self._provider.tolerates(q))
        return self.manager.status().problem or next(errors, "")


def _fail(error):
    raise AssertionError(error)
