"""A fleet of hosts that run the real tools, its KV store and Vault, in virtual time.

Values that start with "bad" are unhealthy. Each host's ``log`` helps with a failure.
"""

from __future__ import annotations

import atexit
from random import Random

import msgspec
from msgspec.structs import replace
from sim_network import Clock

from pyconsul_client.client import Client
from pyconsul_client.records import SEMAPHORE_FLAGS, KVPair
from pyconsul_toolkit.rollout.shared.ledger import Shared, ledger_key
from pyconsul_toolkit.rollout.shared.overview import Overview
from pyconsul_toolkit.rollout.shared.records import HostRecord, Slot, state_key
from rollouts.judge import MAX_DELAY, Judge, Violation, is_bad
from rollouts.machine import Host
from rollouts.store import PREFIX, SESSION_TTL, Api, DirectTransport
from rollouts.tools import (
    APP,
    EXTRA,
    PADDING,
    EnvconsulProcess,
    TemplateProcess,
    content_of,
    make_secret,
    simulated,
)

__all__ = ["MAX_DELAY", "SESSION_TTL", "Fleet", "OlderHost", "Violation", "is_bad"]
_processes = []
"""The processes of the latest fleet, which the garbage collector must not unwind."""


@atexit.register
def _close_processes():
    for process in [*_processes]:
        process.close()
    _processes.clear()


class Fleet:
    """The store, the clock and the hosts. A new fleet ends the previous one."""

    def __init__(
        self,
        size,
        rules,
        seed=0,
        *,
        secrets=(),
        has_history=False,
        has_caches=False,
        has_group=False,
        check_s=0,
        wait_s=0,
        probe_s=1,
        restart_s=(1, 10),
        tools=(EnvconsulProcess, TemplateProcess),
        backends=None,
        has_templates=False,
        requires_mode=False,
        registers=False,
        drain_s=0,
        has_rollout=True,
        on_reload="changed",
        keys=None,
        judge=Judge,
    ):
        _close_processes()
        self.processes, self.errors = _processes, []
        self.tools, self.backends, self.registers = tools, backends, registers
        self.has_templates, self.requires_mode = has_templates, requires_mode
        self.broken, self.crashing = set(), set()
        """The values with which a child is now unhealthy, or exits as it starts."""
        self.logins = {}
        """The password of each user in ``extra``, until a rotation revokes it."""
        self.has_rollout, self.drain_s = has_rollout, drain_s
        self.on_reload = on_reload
        self.has_sites = bool(keys)
        self.has_leader = True
        self.other_sessions = []
        self.random = Random(seed)
        self.rules = replace(rules, check_s=check_s and check_s + 1)
        self.has_history, self.has_caches = has_history, has_caches
        self.check_s, self.wait_s, self.probe_s = check_s, wait_s, probe_s
        self.restart_s = restart_s
        """The range of the init system's delay after a tool has exited."""
        self.absent = PADDING if has_group else ()
        self.fleet_probe = lambda: ""
        self.clock, self.api = Clock(), Api(self)
        self.raft_index = self.keys_index = 1
        self.keys = {
            key: KVPair(key=key, value=value.encode(), modify_index=1)
            for key, value in {"app/MODE": "good 0", **(keys or {})}.items()
        }
        self.secrets = {name: make_secret(name, "0", 1) for name in secrets}
        self.versions = {(name, 1): each for name, each in self.secrets.items()}
        self.history = [(1, self.keys)]
        self.pairs, self.shared = {}, Shared()
        self.records = {}
        """The record of each live session."""
        self.writes = 0
        self.hosts, self.older = [], []
        self.applying = set()
        """The hosts between the start of a change and their first health."""
        self.peak = 0
        self.tried = []
        """Each change that a host has started, as (time, host, values in ``app/``)."""
        self.attempts = []
        """The same for hosts whose own version did not work, outside their turn."""
        self.judge = judge(self)
        for _ in range(size):
            self.add()
        assert self.run(600, lambda: len(self.running()) == size and self.is_complete)
        self.writes = 0

    def add(self, name=None, *, has_cache=None):
        has_cache = self.has_caches if has_cache is None else has_cache
        tool = self.tools[len(self.hosts) % len(self.tools)]
        self.hosts.append(
            Host(self, name or f"host-{len(self.hosts)}", tool, has_cache)
        )
        return self.hosts[-1]

    # Time

    @property
    def now(self):
        return self.clock.now

    def after(self, delay, function, *arguments):
        self.clock.at(self.now + delay, lambda: function(*arguments))

    def run(self, seconds, until=lambda: False):
        """Advance the clock; return whether ``until`` held, checked once a second."""
        end = self.now + seconds
        with simulated(self):
            while self.now < end:
                self.clock.run_until(min(self.now + 1, end), self._after_event)
                self.api.expire_sessions()
                self.judge.each_second()
                if until():
                    return True
        return False

    def _after_event(self):
        for error in self.errors:
            raise error if isinstance(error, Exception) else AssertionError(error)
        self.judge.after_event()

    # The data

    def results(self, keys=None):
        pairs = (self.keys if keys is None else keys).values()
        app = [pair for pair in pairs if pair.key.startswith("app/")]
        return {APP: app, EXTRA: [p for p in pairs if p.key == "extra"], **self.secrets}

    def put(self, value, key="app/MODE", lag=0.3):
        """Write a key, or delete it if ``value`` is ``None``."""
        self.raft_index += 1
        keys = {name: pair for name, pair in self.keys.items() if name != key}
        if value is not None:
            keys[key] = KVPair(
                key=key, value=value.encode(), modify_index=self.raft_index
            )
        self._set_keys(keys, lag)

    def _set_keys(self, keys, lag):
        self.keys, self.keys_index = keys, self.raft_index
        self.history.append((self.raft_index, keys))
        self.judge.allow_retry()
        self._notify(lag)

    def put_secret(self, source, value, lag=0.3):
        self.raft_index += 1
        self.secrets[source] = make_secret(source, value, self.raft_index)
        self.versions[source, self.raft_index] = self.secrets[source]
        self.judge.secret_written(source)
        self._notify(lag)

    def set_backends(self, *names):
        """Change the catalog. A child gets the last instance as ``db/id``."""
        self.backends = names
        self._notify(0.3)

    def _notify(self, lag):
        self.judge.data_changed()
        for host in (*self.hosts, *self.older):
            self.after(self.random.uniform(0, lag), host.read_data)

    def snapshot(self):
        return self.keys, dict(self.pairs), dict(self.records)

    def restore(self, snapshot, lag=0.3):
        keys, pairs, records = snapshot
        self.raft_index += 1
        self.api.sessions.clear()
        for session in records:
            self.api.renew(session)
        self.pairs, self.records = dict(pairs), dict(records)
        self.judge.restored()
        self._set_keys(keys, lag)
        self._stored()

    # The rollout's keys

    def write(self, records):
        """Apply a check-and-set transaction."""
        self.writes += 1
        for key, _, index in records:
            if index != (self.pairs[key].modify_index if key in self.pairs else 0):
                return False
        self.raft_index += 1
        for key, value, _ in records:
            self.pairs[key] = KVPair(
                key=key,
                value=value,
                flags=SEMAPHORE_FLAGS,
                modify_index=self.raft_index,
            )
        before = self.shared.ledger.trial
        self._stored()
        if any(key == ledger_key(PREFIX) for key, *_ in records):
            self.judge.ledger_written(before)
        return True

    def _stored(self):
        self.shared = Shared.of(PREFIX, self.pairs.values())
        self.api.changed()

    def expire(self, session):
        self.records.pop(session, None)
        self.api.sessions.pop(session, None)
        for host in self.hosts:
            if host.core is not None and host.core.session == session:
                host.is_exempt = True  # It cannot learn that its trial has ended.

    @property
    def overview(self):
        is_busy = not self.records.keys().isdisjoint(self.shared.state.holders)
        return Overview(PREFIX, self.shared, [*self.records.values()], is_busy)

    def ask(self, call):
        """Return the result of ``await call(client)``, which must not wait."""
        try:
            call(Client(environ={}, transport=DirectTransport(self))).send(None)
        except StopIteration as done:
            return done.value
        raise AssertionError("the call needs an event loop")

    def operate(self, action):
        """Make an operator's transition, such as "paused", if it applies."""
        try:
            shared = getattr(self.overview, action)()
        except ValueError:
            return False
        if action == "retried" or (
            action == "resumed" and not self.shared.state.paused
        ):
            self.judge.allow_retry()
        return self.write(shared.records(PREFIX))

    @property
    def is_complete(self):
        return self.overview.phase == "complete" or not self.has_rollout

    def running(self):
        return [host.running[APP] for host in self.hosts if host.running]

    def all_run(self, *values):
        return not self.applying and self.running() == [values] * len(self.hosts)


class OlderHost:
    """A model of a host that knows only ``.lock``, and orders changes by index."""

    def __init__(self, fleet):
        self.fleet, self.session = fleet, f"older-{len(fleet.older):030}"
        self.accepted = self.wanted = self._read()
        self._number = None
        fleet.older.append(self)
        self._poll()

    def _read(self):
        results = self.fleet.results()
        running = {name: content_of(name, results[name]) for name in (APP, EXTRA)}
        return running, self.fleet.keys_index

    def read_data(self):
        self.wanted = self._read()

    def _write(self, state):
        fleet = self.fleet
        fleet.write(
            [(state_key(PREFIX), msgspec.json.encode(state), fleet.shared.index)]
        )

    def _poll(self):
        fleet, (data, version) = self.fleet, self.wanted
        state, rules = fleet.shared.state, fleet.rules
        is_current = data == self.accepted[0]
        status = "current" if is_current else "waiting"
        fleet.records[self.session] = HostRecord(self.session, status, version)
        if self.session in state.holders:  # A restore has brought the slot back.
            self._write(state := state.without([self.session]))
        if version > state.version and (state.halt or not is_current):
            self._write(state := state.started(version))
        is_stopped = state.blocks(version) or state.paused or state.is_testing
        if is_current or is_stopped or len(state.holders) >= rules.limit:
            fleet.after(fleet.random.uniform(0.5, 4), self._poll)
            return
        slot = Slot(fleet.shared.index, state.number, rules.reserved_s)
        self._write(state.with_slot(self.session, slot))
        fleet.after(5, self._finish, self.wanted, state.number)

    def _finish(self, tried, number):
        state = self.fleet.shared.state.without([self.session])
        if not is_bad(tried[0]):
            self.accepted = tried
            state = replace(state, proven=state.proven or state.number == number)
        elif state.number == number and not state.halt:
            state = replace(state.with_failed(tried[1]), halt="failed", reason="older")
        self._write(state)
        self._poll()


def runners(fleet, value):
    return [h for h in fleet.hosts if h.running and value in h.running[APP]]
