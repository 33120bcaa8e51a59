"""Run envconsul and the template tool on a simulated event loop.

The adapter, the driver, the supervisor, envconsul's service and the render loop are
real. The fleet supplies what is outside a process: watch results, Vault, the disk, the
probes and the child. A tool reads the prefix ``app/``, the key ``extra`` and the
fleet's secrets. What it runs is a dict with the content of each of them.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import json
import logging
import zlib
from pathlib import Path
from random import Random
from types import SimpleNamespace

import msgspec
from sim_loop import SimMachine
from template_settings import settings_from_dict

from pyconsul_client.client import Client
from pyconsul_client.errors import TransportError
from pyconsul_client.queries import Kind
from pyconsul_client.records import ServiceEntry
from pyconsul_envconsul import cache, coordinator, partial_prefix, startup, watch
from pyconsul_envconsul.config import SCHEMA, Config
from pyconsul_envconsul.service import Service
from pyconsul_envconsul.state import State
from pyconsul_support.runtime.daemon import background
from pyconsul_support.runtime.exits import FAILED, ToolError
from pyconsul_support.settings import schema
from pyconsul_template import coordination
from pyconsul_template.data import held
from pyconsul_template.data.vault_lookups import VaultQuery
from pyconsul_template.engine import runner
from pyconsul_template.errors import RunError, TemplateError
from pyconsul_toolkit import agent_link, common, registration
from pyconsul_toolkit.rollout import adapter, driver, health, restart_cache
from pyconsul_toolkit.rollout.fleet_probe import NoResultError
from pyconsul_toolkit.rollout.shared.groups import SOURCES_BYTES_MAX
from pyconsul_toolkit.supervisor import Supervisor
from pyconsul_toolkit.supervisor_rules import ChildRules
from pyconsul_toolkit.vault.records import Secret
from pyconsul_toolkit.vault.revocation import Urgency
from rollouts.store import PREFIX, Transport

APP, EXTRA = "prefix:app/", "key:extra"
VERSIONED, COUNTED, ROTATED = "secret:kv2/web", "secret:kv1/web", "secret:db/roles/web"
PADDING = tuple(letter * (SOURCES_BYTES_MAX // 2) for letter in "xy")
"""Absent keys whose names are so long that a tool records all its keys as a group."""
SEALED = "sealed"
"""The ``has_cache`` of a host with a state directory, but no ``cache`` setting."""
_FIELDS = {VERSIONED: "versioned", COUNTED: "counted", ROTATED: "rotated"}
_ENVIRON = {"VAULT_ADDR": "http://127.0.0.1:1", "VAULT_TOKEN": "t"}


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
        fields = msgspec.json.decode(result.data)
        return (fields.get("data", fields)[_FIELDS[source]],)
    return tuple(sorted(pair.text for pair in result))


class Child:
    """A scripted ``ChildProcess``, which stops immediately."""

    pid = 1

    def __init__(self, process, values):
        self._process, host = process, process.host
        loop = asyncio.get_running_loop()
        self._exit = loop.create_future()
        running = {name: (values[_FIELDS[name]],) for name in host.fleet.secrets}
        running[APP] = tuple(sorted(v for name, v in values.items() if name.isupper()))
        running[EXTRA] = (values["extra"],) if values.get("extra") else ()
        if process is host.process:
            host.child_started(running, values)
            if host.cannot_run:
                loop.call_later(0.005, self.crash)

    def crash(self):
        if self._process is self._process.host.process and not self._exit.done():
            self._process.host.child_crashed()
            self._exit.set_result(1)

    async def finish_stop(self):
        pass

    def has_leftovers(self):
        return False

    def stop(self, number=9, *, is_quit=False):
        if not self._exit.done():
            self._exit.set_result(-number)

    kill = stop

    def close(self):
        process = self._process
        if process.child is self and process is process.host.process:
            process.host.running = None

    async def wait(self, grace_s):
        return await self._exit

    def meaning(self, status):
        return status


class Process:
    """One run of a tool on a ``Host``."""

    adapter = child = None
    urgency, is_reloading = Urgency.NONE, False

    def __init__(self, host):
        self.host, self.fleet = host, host.fleet
        self.is_dead = False
        self.writes = 0
        """The transactions whose responses the process awaits."""
        self.random = Random(self.fleet.random.random())
        self._machine = SimMachine(
            self.fleet.clock, self.random, 1.0, self.fleet.errors.append, host.ran
        )
        loop = self._machine.boot()
        loop.process = self
        self._task = loop.create_task(self._main())

    def call(self, function):
        if driver.fleet_problem is _fleet_problem:
            self._machine.run(function)
            return
        with simulated(self.fleet):
            self._machine.run(function)

    def stop(self, *, is_graceful):
        """A killed process also unwinds, but without the cluster and the disk."""
        self.is_dead |= not is_graceful
        self.call(self._task.cancel)

    def close(self):
        self.is_dead = True
        for _ in range(10):
            for task in asyncio.all_tasks(self._machine.loop):
                self.call(task.cancel)
            if self._task.done():
                break
        self._machine.cut_power()

    async def _main(self):
        try:
            await self.run()
        except (ToolError, RunError, TemplateError) as error:
            self.log("error", str(error))
        except Exception as error:
            self.fleet.errors.append(error)
        finally:
            self.host.exited(self)

    def log(self, level, text):
        if "internal error" in text or "registration have stopped" in text:
            self.fleet.errors.append(text)
        self.host.log.append((round(self.fleet.now, 3), text))

    def settings(self):
        host, fleet = self.host, self.fleet
        block = {"lock": PREFIX, "host": host.name}
        block["healthy"] = {"service": "web"} if fleet.check_s else {}
        block["probe"] = {"interval": f"{fleet.probe_s}s"}
        settings = {"rollout": block, "vault": {"renew_token": False}}
        if fleet.registers:
            settings["register"] = {"name": "web", "drain": f"{fleet.drain_s}s"}
        if not fleet.has_rollout:
            return {name: each for name, each in settings.items() if name != "rollout"}
        return settings | ({"cache": "cache"} if host.has_cache is True else {})

    def spawn(self, values):
        self.child = Child(self, values)
        return self.child

    async def reread(self, request):
        """Read a secret from Vault, which also updates its subscription."""
        await asyncio.sleep(0.004)
        if self.host.is_cut_off:
            raise TransportError("Vault is unreachable")
        path, _, version = request.target.partition("?version=")
        if version:
            return self.fleet.versions[f"secret:{path}", int(version)]
        secret = self.fleet.secrets[name := f"secret:{path}"]
        if content_of(name, secret) != self.host.read.get(name):
            self.fleet.after(0.002, self.host.read_data)
        return secret

    def probed(self, *, is_healthy):
        pass

    async def aclose(self):
        pass


class EnvconsulProcess(Process):
    """envconsul's service. This object is also its Vault client and its watch."""

    fatal_error = ""
    on_results = _fetched = None

    async def run(self):
        fleet = self.fleet
        keys = [{"name": k[:5], "path": k} for k in ("extra", *fleet.absent)]
        values = self.settings() | {
            "prefix": {"path": "app"},
            "key": keys,
            "service": [{"query": "db"}] * (fleet.backends is not None),
            "secret": [{"path": name[7:], "no_prefix": True} for name in fleet.secrets],
            "required": ["MODE"] * fleet.requires_mode,
            "wait": f"{fleet.wait_s}s:1h" if fleet.wait_s else "0s",
            "pristine": True,
            "on_reload": fleet.on_reload,
        }
        given = common.load([], _ENVIRON, schema.check(values, SCHEMA, "c"), SCHEMA)
        config = self._config = Config(given, _ENVIRON, direct=False)
        config.logger._write = self.log
        names = "replace", "is_brief", "prints", "diff", "format"
        flags = dict.fromkeys(names, False)
        state = State(SimpleNamespace(config=lambda _: config, **flags), config)
        state.secrets = self.manager = self
        state.spawn = lambda: self.spawn(
            {k.decode(): v.decode() for k, v in state.environment().items()}
        )
        async with Service(state) as self._service:
            self._service._handle_signals = lambda **_: None
            await self._service.run(None, ())

    def _read(self):
        results, found = self.host.reading(), {}
        for source in self._config.sources:
            query = watch.query_of(source.query)
            data = results.get({"app/": APP, "extra": EXTRA}.get(query.path[7:]), [])
            if query.kind is Kind.JSON:
                data = [{"ServiceID": name} for name in self.fleet.backends[-1:]]
            found[source.query] = watch.result_of(query, data, self.fleet.keys_index)
        self._secrets = {
            each.query: results[f"secret:{each.request.path}"]
            for each in self._config.secrets
        }
        return found

    async def fetch_all(self):
        # A waiting host polls each second. Most polls without news can be skipped.
        for _ in range(10):
            if self._fetched != (self.fleet.results(), self.fleet.backends):
                break
            await asyncio.sleep(1)
        while self.host.is_cut_off:
            if "cache" in self.host.disk and not self.fleet.secrets:
                self._secrets = {}
                raise ToolError(FAILED, "Consul is unreachable")
            await asyncio.sleep(1)
        self._fetched = self.fleet.results(), self.fleet.backends
        return self._read()

    async def watch(self, on_results):
        self.on_results = on_results
        self.fleet.after(0.002, self.host.read_data)

    def read_data(self):
        if self.on_results is not None:
            self.on_results(self._read())

    def hang_up(self):
        self._service._daemon.reload_requested.set()

    def values_of(self, candidate):
        variables = candidate.data.variables.items()
        return tuple(sorted(v.decode() for name, v in variables if name.isupper()))

    async def wait(self, on_delay):
        return self._secrets

    def results(self):
        return self._secrets

    def cacheable(self):
        return {}

    def reload(self, config):
        pass


class TemplateProcess(Process):
    """The template tool's render loop. This object is also its data source."""

    def _settings(self):
        fleet = self.fleet
        lines = [
            '{{ range ls "app/" }}{{ .Key }}={{ .Value }};{{ end }}'
            'extra={{ keyOrDefault "extra" "" }}',
            *(f'_={{{{ keyOrDefault "{key}" "" }}}}' for key in fleet.absent),
            f"text={self.host.text}",
        ]
        for name in fleet.secrets:
            field = ".Data" + ".data" * (name == VERSIONED) + f".{_FIELDS[name]}"
            lines.append(f'{_FIELDS[name]}={{{{ (secret "{name[7:]}"){field} }}}}')
        if fleet.has_sites:
            lines.append(
                '_={{ range ls "app/" }}{{ if .Key | regexMatch "SITE" }}'
                ';port={{ key (print "port/" .Key) }}{{ end }}{{ end }}'
            )
        if fleet.backends is not None:
            lines.append('_={{ range service "db" }};db/id={{ .ID }}{{ end }}')
        values = self.settings() | {"exec": {"command": "app"}}
        values["env_template"] = {"ALL": {"contents": ";".join(lines)}}
        values.get("rollout", {})["templates"] = fleet.has_templates
        return settings_from_dict(values, environ=_ENVIRON)

    async def run(self):
        self._views, self._results, self._values = {}, None, None
        self.started = {"vault": SimpleNamespace(manager=self)}
        self._must_reload = asyncio.Event()
        say = functools.partial(self.log, "info")
        child = Supervisor(lambda: self.spawn(self._values), ChildRules(), say, say)
        settings, self._supervisor = self._settings(), child
        tool = self._tool = coordination.Coordination(settings, self, bool, child.start)
        tool.wait_to_start = self._wait_to_start
        tool.adapter.quiet = self.fleet.wait_s, 3600
        tool.supervise([child])
        self.fleet.after(0.002, self.host.read_data)
        try:
            work = [tool.run()] if settings.rollout else []
            async with background(self._render(settings), *work) as tasks:
                done, _ = await asyncio.wait(
                    [*tasks, child.done, tool.adapter.failure],
                    return_when=asyncio.FIRST_COMPLETED,
                )
                await child.aclose()
                done.pop().result()
        finally:
            await child.aclose()

    async def _render(self, settings):
        last = None
        while True:
            loop = self._runner = runner.Runner(settings, print, on_pass=self._rendered)
            if last is not None:
                loop.take_over(last)
            await self._tool.prepare(loop)
            loop.prepare(self._tool.held)
            await self._tool.attach(loop)
            async with background(loop.run(), self._must_reload.wait()) as tasks:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                done.pop().result()
            self._must_reload.clear()
            last, settings = loop, self._settings()

    def _rendered(self, action):
        text = self._runner.delivery.variables.for_child("")["ALL"]
        values = dict(each.split("=") for each in text.split(";"))
        if self._values != values:
            self._values = values
            self._supervisor.changed()
        self._supervisor.start()

    def _wait_to_start(self, *, may_use_output):
        self.host.offered_files(may_use_output)
        return False

    def get(self, query):
        if query not in self._views:
            error = TransportError("unreachable") if self.host.is_cut_off else None
            view = SimpleNamespace(ready=False, data=None, index=0, error=error)
            self._views[query] = view
            self._fill(query, view)
        return self._views[query]

    def keep(self, queries):
        pass

    def _fill(self, query, view):
        if (results := self._results) is None:
            return
        if isinstance(query, VaultQuery):
            data = results[f"secret:{query.request.path}"]
        elif query.kind is Kind.KV_PAIRS:
            data = results[APP]
        elif query.kind is Kind.KV_PAIR:
            data = self._keys.get(query.path.removeprefix("/v1/kv/"))
        else:
            rows = [
                {"Node": {}, "Service": {"ID": name}, "Checks": []}
                for name in self.fleet.backends[-1:]
            ]
            data = msgspec.convert(rows, list[ServiceEntry])
        vars(view).update(ready=True, data=data, index=self._index, error=None)

    def read_data(self):
        self._reading = asyncio.create_task(self._read())  # AnyIO needs a task.
        self._reading.add_done_callback(asyncio.Task.result)

    async def _read(self):
        self._results, self._index = self.host.reading(), self.fleet.keys_index
        self._keys = self.fleet.keys
        for query, view in [*self._views.items()]:
            self._fill(query, view)
            self._tool.held.changed(query)

    def hang_up(self):
        self._must_reload.set()

    def values_of(self, candidate):
        pairs = (d for q, d in candidate.data.items() if q.kind is Kind.KV_PAIRS)
        return content_of(APP, next(pairs, None) or [])


class ObservedAdapter(adapter.Adapter):
    """Reports to the host what the real adapter does."""

    def __init__(self, plan, tool, link):
        self._process = process = _process()
        path = Path("state") if process.host.has_cache == SEALED else None
        super().__init__(plan._replace(state_file=path), tool, link, process.random)
        process.adapter, link.log = self, process.log

    async def apply(self, candidate, *, on_trial):
        host = self._process.host
        if on_trial:
            host.trying(self._process.values_of(candidate))
        result = await super().apply(candidate, on_trial=on_trial)
        return result._replace(has_effect=False) if host.ignores_changes else result

    def accept(self, candidate):
        super().accept(candidate)
        self._process.host.accepted(candidate)


def _process():
    return asyncio.get_running_loop().process


def _read_file(path, limit):
    return _process().host.disk.get(str(path))


def _write_file(path, content):
    if not _process().is_dead:
        _process().host.disk[str(path)] = content


async def _fleet_problem(block):
    if (problem := _process().fleet.fleet_probe()) is None:
        raise NoResultError("no data")
    return problem


def _watch(state, on_results, on_outage):
    return SimpleNamespace(run=lambda: _process().watch(on_results), problem=str)


_OUTSIDE = [
    (agent_link, "Client", lambda **given: Client(**given, transport=_transport())),
    (startup, "fetch_all", lambda *_, **__: _process().fetch_all()),
    (partial_prefix, "partial_prefix_error", lambda *_: asyncio.sleep(0, "")),
    (watch, "Watch", _watch),
    (health, "probe", lambda _: _process().host.probe()),
    (registration, "probe", lambda _: _process().host.probe()),
    (driver, "fleet_problem", _fleet_problem),
    (adapter, "make_rules", lambda *_, **__: _process().fleet.rules),
    (cache, "write_private", _write_file),
    *((m, "read_trusted", _read_file) for m in (cache, coordination, restart_cache)),
    *((m, "replace_file", _write_file) for m in (coordination, restart_cache)),
    *((m, "Adapter", ObservedAdapter) for m in (coordination, coordinator)),
    # These only save CPU time.
    (held, "stamp_of_templates", lambda texts, _: str(zlib.crc32(b"".join(texts)))),
    (runner, "OUTAGE_CHECK_S", 3600),
    (logging.getLogger("pyconsul_template"), "disabled", True),
]


def _transport():
    return Transport(_process())


@contextlib.contextmanager
def simulated(fleet):
    """Replace what is outside a process while the fleet runs."""
    if driver.fleet_problem is _fleet_problem:
        yield
        return
    rates = [(driver, name, fleet.probe_s) for name in ("PROBE_S", "CANARY_PROBE_S")]
    before = [
        (owner, name, getattr(owner, name)) for owner, name, _ in _OUTSIDE + rates
    ]
    thresholds = gc.get_threshold()
    gc.set_threshold(100_000)  # Timers and futures would cause constant collections.
    try:
        for each in _OUTSIDE + rates:
            setattr(*each)
        yield
    finally:
        gc.set_threshold(*thresholds)
        for each in before:
            setattr(*each)
