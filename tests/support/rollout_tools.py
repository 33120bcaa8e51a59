"""Both tools' classes for held data, behind one interface for the simulated fleet.

A tool reads the prefix ``app/``, the key ``extra`` and the fleet's Vault secrets. What
it runs is a dict with the content of each of them.
"""

from __future__ import annotations

import functools
import json
from itertools import zip_longest
from types import SimpleNamespace

import msgspec

from pyconsul_client.queries import Kind, Query
from pyconsul_envconsul.config import SCHEMA, Config
from pyconsul_envconsul.environment import collect
from pyconsul_envconsul.held_variables import HeldVariables
from pyconsul_envconsul.watch import query_of, result_of
from pyconsul_template.data.held import HeldViews
from pyconsul_template.data.vault_lookups import VaultQuery
from pyconsul_toolkit import common, schema
from pyconsul_toolkit.rollout.groups import SOURCES_BYTES_MAX
from pyconsul_toolkit.vault.records import Request, Secret

PREFIX = "rollouts/web"
APP, EXTRA = "prefix:app/", "key:extra"
VERSIONED, COUNTED, ROTATED = "secret:kv2/web", "secret:kv1/web", "secret:db/roles/web"
PADDING = tuple(letter * (SOURCES_BYTES_MAX // 2) for letter in "xy")
"""Absent keys whose names are so long that a tool records all its keys as a group."""
_FIELDS = {VERSIONED: "versioned", COUNTED: "counted", ROTATED: "rotated"}


def make_secret(source, value, version):
    """Return what Vault responds for one of the fleet's secrets."""
    data = {_FIELDS[source]: value}
    if source == VERSIONED:
        data = {"data": data, "metadata": {"version": version}}
    elif source == ROTATED:
        data |= {"rotation_period": 3600, "ttl": 100}
    return Secret(data=msgspec.Raw(json.dumps(data).encode()))


def content_of(source, result):
    """Return the values in the result of a read, as a sorted tuple."""
    if isinstance(result, Secret):
        return (result.fields().get("data", result.fields())[_FIELDS[source]],)
    return tuple(sorted(pair.text for pair in result))


@functools.cache
def _config(secrets, absent):
    blocks = "".join(
        f'secret {{ path = "{name.removeprefix("secret:")}" no_prefix = true }}'
        for name in secrets
    )
    blocks += "".join(f'key {{ name = "{key[0]}" path = "{key}" }}' for key in absent)
    text = f"""prefix {{ path = "app" }} key {{ name = "extra" path = "extra" }}
        {blocks} rollout {{ lock = "{PREFIX}" }}"""
    given = schema.load_text(text, SCHEMA, "c.hcl")
    environ = {"VAULT_ADDR": "http://127.0.0.1:1", "VAULT_TOKEN": "t"}
    return Config(common.load([], environ, given, SCHEMA), environ, direct=False)


class Envconsul:
    """What envconsul's runner does with its ``HeldVariables``."""

    def __init__(self, secrets, absent, cache):
        self._config = _config(secrets, absent)
        self._secrets, self._cache = secrets, cache
        self.held = HeldVariables(self._config, cache[1] if cache else b"")
        self._given = None

    def read(self, results, index):
        config, found = self._config, {}
        for source, name in zip_longest(config.sources, (APP, EXTRA)):
            pairs = results[name] if name else []
            found[source.query] = result_of(query_of(source.query), pairs, index)
        options = {"sanitize": False, "upcase": False, "dropped": print}
        from_consul = collect(config.sources, found, **options)
        for source, name in zip(config.secrets, self._secrets, strict=True):
            found[source.query] = results[name]
        self.held.update(config, from_consul, found)
        return self.held.newest

    @property
    def needs_refresh(self):
        return self._given not in (None, self.held.variables)

    def fallback(self):
        return self._cache and self.held.fallback(self._cache[0], {})

    def cached_inputs(self):
        return self._cache and self.held.memory.accepted

    def show(self, candidate):
        self.held.shown = candidate.data.variables
        self._given = self.held.variables
        values = {name.decode(): value.decode() for name, value in self._given.items()}
        running = {name: (values[_FIELDS[name]],) for name in self._secrets}
        app = (value for name, value in values.items() if name.isupper())
        extra = (values["extra"],) if "extra" in values else ()
        return running | {APP: tuple(sorted(app)), EXTRA: extra}

    def dump(self):
        content = self.held.cache_content() or self._cache
        self._cache = content and (content[0], self.held.dumped_memory())
        return self._cache


class Template:
    """What the template tool's render loop does with its ``HeldViews``."""

    def __init__(self, secrets, absent, cache):
        self._queries = {
            APP: Query("/v1/kv/app/", (("recurse", ""),), Kind.KV_PAIRS),
            EXTRA: Query("/v1/kv/extra", (), Kind.KV_PAIR),
        }
        for name in secrets:
            request = Request(operation="read", path=name.removeprefix("secret:"))
            self._queries[name] = VaultQuery(f"vault:{request}", request=request)
        self._live = {q: SimpleNamespace(ready=False) for q in self._queries.values()}
        absent = [Query(f"/v1/kv/{key}", (), Kind.KV_PAIR) for key in absent]
        self._live |= {
            q: SimpleNamespace(ready=True, data=None, index=1) for q in absent
        }
        self.held = HeldViews(SimpleNamespace(get=self._live.get), PREFIX, "")
        self.held.on_credential = lambda _: setattr(self, "needs_refresh", True)
        self.needs_refresh = False
        if cache:
            self.held.load(cache)
        self._views = {name: self.held.get(q) for name, q in self._queries.items()}
        for query in absent:
            self.held.get(query)
        self.fallback, self.dump = self.held.fallback, self.held.dump
        self.cached_inputs = self.held.cached_inputs

    def read(self, results, index):
        for name, query in self._queries.items():
            data = next(iter(results[name]), None) if name == EXTRA else results[name]
            vars(self._live[query]).update(ready=True, data=data, index=index)
            self.held.changed(query)
        return self.held.snapshot()

    def show(self, candidate):
        self.held.show(candidate)
        self.needs_refresh = False
        results = {name: view.data or [] for name, view in self._views.items()}
        results[EXTRA] = [results[EXTRA]] if results[EXTRA] else []
        return {name: content_of(name, result) for name, result in results.items()}
