"""A fleet of rollout hosts, their KV store and Vault, in virtual time.

The hosts run the real protocol and both tools' classes for held data. The fleet judges
them by what they run, not by their records. Values that start with "bad" are
unhealthy.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import defaultdict
from random import Random

import msgspec
from msgspec.structs import replace
from rollout_tools import (
    APP,
    EXTRA,
    PADDING,
    PREFIX,
    ROTATED,
    Envconsul,
    Template,
    content_of,
    make_secret,
)

from pyconsul_client.records import SEMAPHORE_FLAGS, AgentService, KVPair
from pyconsul_toolkit.rollout.core import Host
from pyconsul_toolkit.rollout.health import AgentCheck, AgentChecks
from pyconsul_toolkit.rollout.ledger import Shared, ledger_key
from pyconsul_toolkit.rollout.messages import (
    Accept,
    Apply,
    Fetch,
    Recall,
    Recalled,
    Start,
    Stop,
    Verify,
    Watch,
    Write,
)
from pyconsul_toolkit.rollout.overview import Overview
from pyconsul_toolkit.rollout.records import HostRecord, Slot, state_key
from pyconsul_toolkit.rollout.stamps import SECRET, stamp_of_pairs
from pyconsul_toolkit.workload_settings import RolloutHealthBlock

SESSION_TTL = 15.0
MAX_DELAY = 30.0
_HEALTHY = RolloutHealthBlock({"service": "web"})
_SERVICES = {"web": AgentService(id="web", service="web")}


class Violation(AssertionError):
    """What the hosts run breaks an invariant."""

    def __init__(self, number, *details):
        super().__init__(f"invariant {number}", *details)
        self.number = number


def is_bad(running):
    return any(value.startswith("bad") for each in running.values() for value in each)


class Fleet:
    """The store, the clock and the hosts."""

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
    ):
        self.random = Random(seed)
        self.rules = replace(rules, check_s=check_s and check_s + 1)
        self.has_history, self.has_caches = has_history, has_caches
        self.check_s, self.wait_s, self.probe_s = check_s, wait_s, probe_s
        self.absent = PADDING if has_group else ()
        self.fleet_probe = lambda: ""
        self.now = 0.0
        self.raft_index = self.keys_index = 1
        self.keys = {
            "app/MODE": KVPair(key="app/MODE", value=b"good 0", modify_index=1)
        }
        self.secrets = {name: make_secret(name, "0", 1) for name in secrets}
        self.versions = {(name, 1): each for name, each in self.secrets.items()}
        self.history = [(1, self.keys)]
        self.pairs, self.shared = {}, Shared()
        self.records = {}
        """The record of each live session."""
        self.watchers = {}
        self.writes = 0
        self.hosts, self.older = [], []
        self.applying = set()
        """The hosts between the start of a change and their first health."""
        self.peak = 0
        self.tried = []
        """Each change that a host has started, as (time, host, values in ``app/``)."""
        self.judge = Judge(self)
        self._events = []
        self._order = itertools.count()
        for _ in range(size):
            self.add()
        assert self.run(600, lambda: len(self.running()) == size and self.is_complete)
        self.writes = 0

    def add(self, name=None, *, has_cache=None):
        has_cache = self.has_caches if has_cache is None else has_cache
        tool = (Envconsul, Template)[len(self.hosts) % 2]
        self.hosts.append(
            Machine(self, name or f"host-{len(self.hosts)}", tool, has_cache)
        )
        return self.hosts[-1]

    # Time

    def after(self, delay, function, *arguments):
        event = (self.now + delay, next(self._order), function, arguments)
        heapq.heappush(self._events, event)

    def run(self, seconds, until=lambda: False):
        """Advance the clock; return whether ``until`` held, checked once a second."""
        end = self.now + seconds
        while self.now < end:
            step = min(self.now + 1, end)
            while self._events and self._events[0][0] <= step:
                self.now, _, function, arguments = heapq.heappop(self._events)
                function(*arguments)
                self.judge.after_event()
            self.now = step
            self.judge.each_second()
            if until():
                return True
        return False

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
        self._notify(lag)

    def put_secret(self, source, value, lag=0.3):
        self.raft_index += 1
        self.secrets[source] = make_secret(source, value, self.raft_index)
        self.versions[source, self.raft_index] = self.secrets[source]
        self._notify(lag)

    def _notify(self, lag):
        self.judge.data_changed()
        for host in (*self.hosts, *self.older):
            self.after(self.random.uniform(0, lag), host.read_data)

    def snapshot(self):
        return self.keys, dict(self.pairs), dict(self.records)

    def restore(self, snapshot, lag=0.3):
        keys, pairs, records = snapshot
        self.raft_index += 1
        for session in records.keys() - self.records.keys():
            self.after(2 * SESSION_TTL, self.expire, session)
        self.pairs, self.records = dict(pairs), dict(records)
        self.judge.restored()
        self._set_keys(keys, lag)
        self._stored()
        for host in self.hosts:
            self.after(self.random.uniform(0, SESSION_TTL / 2), host.renew)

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
        watchers, self.watchers = self.watchers, {}
        for host, serial in watchers.items():
            host.serve(Fetch(), serial)

    def expire(self, session):
        self.records.pop(session, None)
        for host in self.hosts:
            if host.core is not None and host.core.session == session:
                self.after(self.random.uniform(0, SESSION_TTL / 2), host.renew)

    @property
    def overview(self):
        is_busy = not self.records.keys().isdisjoint(self.shared.state.holders)
        return Overview(PREFIX, self.shared, [*self.records.values()], is_busy)

    def operate(self, action):
        """Make an operator's transition, such as "paused", if it applies."""
        try:
            shared = getattr(self.overview, action)()
        except ValueError:
            return False
        self.judge.epoch += 1
        return self.write(shared.records(PREFIX))

    @property
    def is_complete(self):
        return self.overview.phase == "complete"

    def running(self):
        return [host.running[APP] for host in self.hosts if host.running]

    def all_run(self, *values):
        return not self.applying and self.running() == [values] * len(self.hosts)


class Judge:
    """Checks the invariants against what the hosts really run.

    1. Unproven content runs only on hosts that have recorded a trial.
    2. Only one change is on trial, on no more hosts than its step allows.
    3. A trial starts with keys that existed after the ledger's last write.
    4. No host accepts unhealthy content.
    5. A rotated credential arrives in time, and never goes back.
    6. A host that is shown as current runs everything that it has read.
    """

    def __init__(self, fleet):
        self.fleet = fleet
        self.epoch = 0
        self._current = self._contents()
        self._replaced_at = {}
        self._ledger_at = self._rotated_at = 0.0
        self._healthy_s = defaultdict(float, dict.fromkeys(self._current, math.inf))
        """For how long any host has been healthy with each source's content."""
        self._exposed = defaultdict(set)
        self._suspects = set()
        rules = fleet.rules
        self._proof_s = rules.stable_s + sum(step.bake_s for step in rules.steps)

    def _contents(self):
        results = self.fleet.results().items()
        return {(name, content_of(name, result)) for name, result in results}

    def data_changed(self):
        before, self._current = self._current, self._contents()
        self.epoch += 1
        self._replaced_at |= dict.fromkeys(before - self._current, self.fleet.now)
        if any(name == ROTATED for name, _ in before - self._current):
            self._rotated_at = self.fleet.now

    def restored(self):
        self._ledger_at = self.fleet.now
        for host in self.fleet.hosts:
            host.is_exempt = True

    def ledger_written(self, before):
        fleet, trial = self.fleet, self.fleet.shared.ledger.trial
        if trial and trial.members and not (before and before.id == trial.id):
            (name,) = (member.host for member in trial.members.values())
            host = next(h for h in reversed(fleet.hosts) if h.name == name)
            for each in host.claimed.items() - self._current:
                if (
                    each[0] in (APP, EXTRA)
                    and self._replaced_at[each] < self._ledger_at
                ):
                    raise Violation(3, name, each)
        self._ledger_at = fleet.now

    def began(self, host, before):
        self._suspects.add(host)
        if all(each.ignores_changes for each in self.fleet.hosts if each is not host):
            host.is_exempt |= len(self.fleet.hosts) > 1  # No host can prove anything.
        if before and ROTATED in before:
            (old,), (new,) = before[ROTATED], host.running[ROTATED]
            if float(new) < float(old):
                raise Violation(5, host.name, old, new)
        if is_bad(host.running):
            held = frozenset(i for i in host.running.items() if i[0] != ROTATED)
            is_new = not before or not held <= before.items()
            exposed = self._exposed[self.epoch, held]
            exposed |= {host} if is_new else set()
            if len(exposed) > self.fleet.rules.step(0).hosts(len(self.fleet.hosts)):
                raise Violation(2, "it has spread", [each.name for each in exposed])

    def accepted(self, host):
        if host.running and is_bad(host.running):
            raise Violation(4, host.name, host.running)

    def healthy(self, host):
        for each in host.running.items():
            since = self.fleet.now - host.since[each]
            self._healthy_s[each] = max(self._healthy_s[each], since)

    def after_event(self):
        if not self._suspects or len(self._suspects) > 20:
            return  # A large fleet is checked once a second.
        self._check_trials()

    def _check_trials(self):
        fleet, trials = self.fleet, {}
        for host in [*self._suspects]:
            unproven = frozenset(
                each
                for each in (host.running or {}).items()
                if each[0] != ROTATED and self._healthy_s[each] < self._proof_s - 1e-6
            )
            if not unproven:
                self._suspects.discard(host)
            elif not (host.is_exempt or host.ignores_changes):
                trials[host] = unproven
        if not trials:
            return
        trial = fleet.shared.ledger.trial
        members = {member.host for member in trial.members.values()} if trial else ()
        for host in trials:
            if host.name not in members and not host.is_between_turns:
                raise Violation(1, host.name, trials[host])
        trials = {
            h: unproven for h, unproven in trials.items() if not h.is_between_turns
        }
        if len(set(trials.values())) > 1:
            raise Violation(2, {host.name: each for host, each in trials.items()})
        for unproven in set(trials.values()):
            baked_s = (
                min(self._healthy_s[each] for each in unproven) - fleet.rules.stable_s
            )
            limit = 0
            for step in fleet.rules.steps or [fleet.rules.step(0)]:
                limit = max(limit, step.hosts(len(fleet.hosts + fleet.older)))
                if (baked_s := baked_s - step.bake_s) < -1e-6:
                    break
            if len(trials) > limit:
                raise Violation(2, [host.name for host in trials], unproven)

    def each_second(self):
        fleet = self.fleet
        for host in self._suspects:
            if host.running and not is_bad(host.running):
                self.healthy(host)
        self._check_trials()
        for host in fleet.hosts if len(fleet.hosts) < 50 else ():
            if not host.running or fleet.now < host.cut_until + 1:
                continue
            is_late = fleet.now > max(self._rotated_at, host.cut_until) + MAX_DELAY + 20
            credential = host.running.get(ROTATED)
            if is_late and credential and (ROTATED, credential) not in self._current:
                raise Violation(5, host.name, host.running)
            record = fleet.records.get(host.core.session)
            is_published = record == host.core.record()
            if is_published and record.status == "current":
                held = {item for item in host.read.items() if item[0] != ROTATED}
                if not held <= host.running.items():
                    raise Violation(6, host.name, host.running, host.read)


class Machine:
    """One host: what the driver, the supervised child and the agent do, without I/O."""

    def __init__(self, fleet, name, tool, has_cache):
        self.fleet, self.name = fleet, name
        self._tool_class, self.has_cache, self.cache = tool, has_cache, None
        self.running = self.core = self.files = self._measured = None
        self.is_broken = self.is_exempt = self.ignores_changes = False
        self.cut_until = -1.0
        self.restarts = -1
        self.since = {}
        self._serial = self._applies = self._life = 0
        self._phase = fleet.random.random()
        self._health = [(-math.inf, True)]
        fleet.after(fleet.random.random(), self.start)

    # The process

    def start(self):
        fleet = self.fleet
        if self.core is not None:
            return
        if self.cut_until > fleet.now:
            fleet.after(self.cut_until - fleet.now + 0.1, self.start)
            return
        self.tool = tool = self._tool_class((*fleet.secrets,), fleet.absent, self.cache)
        random = Random(fleet.random.random())
        self.core = Host(self.name, fleet.rules, self._read(), tool.held.memory, random)
        self.core.start(tool.fallback(), tool.cached_inputs())
        self._request, self._timer, self._record = None, math.inf, None
        self._quiet_at, self._probed_at = 0.0, -math.inf
        self.renew()

    def stop(self, *, is_graceful, back_in=None):
        """End the tool and its child, as a supervisor or a crash does."""
        fleet, core = self.fleet, self.core
        if core is None:
            return
        if is_graceful and self.cut_until < fleet.now:
            parting = core.parting(fleet.shared)
            if parting != fleet.shared:
                assert fleet.write(parting.records(PREFIX))
            fleet.expire(core.session)
        else:
            expiry = fleet.random.uniform(1, 2) * SESSION_TTL
            fleet.after(expiry, fleet.expire, core.session)
        self.core = self.running = None
        self._life, self._serial = self._life + 1, self._serial + 1
        fleet.applying.discard(self)
        fleet.watchers.pop(self, None)
        if back_in is not None:
            fleet.after(back_in, self.start)

    def cut_off(self, seconds):
        """Delay all messages of this host, and let its session expire."""
        fleet = self.fleet
        if self.cut_until > fleet.now or self.core is None:
            return
        self.cut_until = fleet.now + seconds
        expiry = fleet.random.uniform(0.5, 2) * SESSION_TTL
        if expiry < seconds:
            self.is_exempt = True  # It cannot learn that its trial has ended.
            fleet.after(expiry, fleet.expire, self.core.session)
        fleet.after(seconds + fleet.random.uniform(0, 3), self.renew)

    def renew(self):
        fleet, core = self.fleet, self.core
        if core is None or self.cut_until > fleet.now:
            return
        if core.session not in fleet.records:
            core.session = f"{self.name}@{fleet.now}"
            fleet.records[core.session] = None
        if fleet.records[core.session] != self._record or self._record is None:
            self._record = fleet.records[core.session] = core.record()
            core.reread()
        self.step()

    @property
    def is_between_turns(self):
        """Whether the host has claimed its next change, and awaits the response."""
        return isinstance(self._request, Write) and self.core.turn is not None

    @property
    def uses_files(self):
        """Whether the template tool would start its child with the old files."""
        is_waiting = self.files and not (self.running or self.core.is_deciding)
        return bool(is_waiting and not self.core.was_on_trial)

    def _send(self, function, *arguments):
        fleet = self.fleet
        delay = max(self.cut_until - fleet.now, 0) + fleet.random.uniform(0.001, 0.004)
        fleet.after(delay, function, *arguments)

    def _later(self, delay, function, *arguments):
        life = self._life
        self.fleet.after(delay, lambda: life == self._life and function(*arguments))

    # The data

    def _read(self):
        results = self.fleet.results()
        self.read = {name: content_of(name, each) for name, each in results.items()}
        return self.tool.read(results, self.fleet.keys_index)

    def read_data(self):
        fleet = self.fleet
        if self.cut_until > fleet.now:
            self._send(self.read_data)
        elif self.core is not None:
            self._newest = self._read()
            fallback = None if self.running else self.tool.fallback()
            self.core.propose(self._newest, fallback, is_quiet=False)
            self._quiet_at = fleet.now + fleet.wait_s
            self._later(fleet.wait_s, self._settled, self._quiet_at)
            self.step()

    def _settled(self, quiet_at):
        if quiet_at == self._quiet_at:
            self.core.propose(
                self._newest, None if self.running else self.tool.fallback()
            )
        if self.tool.needs_refresh:
            self.core.refresh(self.fleet.now + MAX_DELAY)
        self.step()

    def reload(self):
        if self.running and self.cut_until < self.fleet.now:
            self.read_data()
            self.core.reload()
            self.step()

    # The driver

    def step(self):
        fleet, core = self.fleet, self.core
        if core is None:
            return
        core.tick(fleet.now)
        if self._request is None or isinstance(self._request, Watch):
            request = core.request(fleet.now)
            if request != self._request:
                fleet.watchers.pop(self, None)
                self._request, self._serial = request, self._serial + 1
                if request is not None:
                    self._send(self.serve, request, self._serial)
                if isinstance(request, Write):
                    self.claimed = self.read
                    fleet.after(10, self._written, self._serial, False)
        while core.actions and self.core is core:
            self._perform(core.actions.pop(0))
        if self.core is None:
            return
        if core.needs_baseline and core._own.baseline.is_failing is None:
            core.measured(fleet.now, True)
            self._later(0.01, self.step)
        if core.needs_fleet_probe and not core.is_leading:
            core.fleet_probed(fleet.now, fleet.now, fleet.fleet_probe())
            self._later(0.01, self.step)
        if self.uses_files and is_bad(self.files) and not self.is_exempt:
            raise Violation(1, self.name, "starts with its files", self.files)
        if core.turn is None or core.turn.has_passed or core.turn.kind != "change":
            fleet.applying.discard(self)
        if (record := core.record()) != self._record:
            self._record = record
            self._send(self._publish, core.session, record)
        deadline = max(core.deadline(fleet.now), fleet.now)
        if deadline < self._timer:
            self._timer = deadline
            self._later(deadline - fleet.now + 1e-9, self._wake, deadline)

    def _publish(self, session, record):
        if record is self._record and session in self.fleet.records:
            self.fleet.records[session] = record
            self.fleet.writes += 1

    def _wake(self, deadline):
        if deadline == self._timer:
            self._timer = math.inf
            self.step()

    def _perform(self, action):
        fleet = self.fleet
        if isinstance(action, Stop):
            self.stop(is_graceful=True, back_in=fleet.random.uniform(1, 10))
        elif isinstance(action, Start):
            self._show(action.candidate)
        elif isinstance(action, Apply):
            self._apply(action)
        else:
            if isinstance(action, Accept):
                self.tool.held.accept(action.candidate)
                fleet.judge.accepted(self)
            self.cache = self.tool.dump() if self.has_cache else None

    def _show(self, candidate):
        fleet, before = self.fleet, self.running
        self.running = self.files = self.tool.show(candidate)
        if self.running == before:
            return False
        kept = self.since if before else {}
        self.since = {each: kept.get(each, fleet.now) for each in self.running.items()}
        self._health = [*self._health[-9:], (fleet.now, not is_bad(self.running))]
        self.restarts += 1
        fleet.judge.began(self, before)
        return True

    def _apply(self, action):
        fleet, turn = self.fleet, self.core.turn
        is_changed = self._show(action.candidate) and not self.ignores_changes
        if action.on_trial and not turn.has_passed and self not in fleet.applying:
            self.is_exempt &= self.cut_until > fleet.now
            fleet.applying.add(self)
            fleet.peak = max(fleet.peak, len(fleet.applying))
            fleet.tried.append((fleet.now, self.name, self.running[APP]))
        self._applies += 1
        self._later(
            fleet.random.uniform(0.1, 3), self._applied, self._applies, is_changed
        )

    def _applied(self, applies, is_changed):
        if applies == self._applies and self.core.turn is not None:
            if (turn := self.core.turn) is not self._measured or turn.has_passed:
                self._checks, self._measured = (
                    AgentChecks(_HEALTHY, self.fleet.now),
                    turn,
                )
            self.core.applied(changed=is_changed)
            self._probe(applies)

    def _probe(self, applies):
        fleet, core = self.fleet, self.core
        if applies == self._applies and core.turn is not None:
            if not is_bad(self.running):
                fleet.judge.healthy(self)
            core.probed(fleet.now, self._is_healthy())
            if core.is_leading and core.rules.has_probe:
                core.fleet_probed(fleet.now, fleet.now, fleet.fleet_probe())
            self._later(fleet.probe_s, self._probe, applies)
        self.step()

    def _is_healthy(self):
        fleet = self.fleet
        if self.is_broken and self.core.turn.kind == "change":
            return False
        if not fleet.check_s:
            return not is_bad(self.running)
        ran_at = fleet.now - (fleet.now - self._phase * fleet.check_s) % fleet.check_s
        results = [is_good for at, is_good in self._health if at <= ran_at]
        check = AgentCheck(
            service_id="web",
            status="passing" if results and results[-1] else "critical",
            interval=f"{fleet.check_s}s",
            timeout="1s",
        )
        return self._checks.verdict(fleet.now, _SERVICES, {"web": check})

    # The cluster's side of a request

    def serve(self, request, serial):
        fleet = self.fleet
        if isinstance(request, Write):  # It takes effect even if its sender gave up.
            is_stored = fleet.write(request.shared.records(PREFIX))
            self._send(self._written, serial, is_stored)
        elif serial != self._serial:
            return
        elif isinstance(request, Verify):
            self._send(self._respond, serial, self._verified, self._is_same(request))
        elif isinstance(request, Recall):
            self._send(self._respond, serial, self._recalled, self._recall(request))
        elif isinstance(request, Watch) and fleet.shared is self._observed_last:
            fleet.watchers[self] = serial
        else:
            live = records = None
            if request in (Fetch(with_records=True), Fetch(with_sessions=True)):
                live = frozenset(fleet.records)
                records = dict(fleet.records) if request.with_records else None
            self._send(
                self._respond, serial, self._observed, fleet.shared, live, records
            )

    def _is_same(self, request):
        results, is_same = self.fleet.results(), True
        for name, each in request.inputs.items():
            if name in request.members:
                is_same &= self._is_same(Verify(request.members[name]))
            elif not name.startswith(SECRET):
                is_same &= stamp_of_pairs(results.get(name, ())) == each.mark.stamp
            elif self.tool.held.digest(results[name]) != each.digest:
                is_same = False
                self._send(self.read_data)
        return is_same

    def _recall(self, request):
        fleet, found = self.fleet, Recalled({}, {})
        for name, mark in request.marks.items():
            if name.startswith(SECRET):
                found.secrets[name] = fleet.versions[name, mark.index]
                continue
            if not fleet.has_history:
                return None
            keys = [keys for index, keys in fleet.history if index <= mark.index]
            for each in request.members.get(name, [name]):
                found.keys[each] = fleet.results(keys[-1]).get(each, [])
        return found

    def _respond(self, serial, function, *arguments):
        if serial == self._serial:
            request, self._request, self._serial = self._request, None, serial + 1
            function(request, *arguments)
            self.step()

    def _observed(self, request, shared, live, records):
        self._observed_last = shared
        self.core.observed(self.fleet.now, shared, live, records)

    def _verified(self, request, is_same):
        self.core.verified(self.fleet.now, request, is_same=is_same)

    def _recalled(self, request, found):
        held, uses_cache = self.tool.held, request.uses_cache
        self.core.recalled(found and held.recalled(found, uses_cache=uses_cache))

    def _written(self, serial, is_stored):
        def report(request):
            self.core.written(self.fleet.now, request, is_stored=is_stored)

        self._respond(serial, report)


class OlderHost:
    """A model of a host that knows only ``.lock``, and orders changes by index."""

    def __init__(self, fleet):
        self.fleet, self.session = fleet, f"older-{len(fleet.older)}"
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
