"""Judge a simulated fleet by what its hosts run, not by their records."""

from __future__ import annotations

import math
from collections import defaultdict

from rollouts.tools import APP, COUNTED, EXTRA, ROTATED, content_of

MAX_DELAY = 30.0


class Violation(AssertionError):
    """What the hosts run breaks an invariant."""

    def __init__(self, number, *details):
        super().__init__(f"invariant {number}", *details)
        self.number = number


def is_bad(running):
    return any(value.startswith("bad") for each in running.values() for value in each)


class Attempt:
    """Bad content, and the hosts that have run it with no possible fix in between.

    Only these events could be a fix, and allow another trial:

    - A key is written, or an operator resumes the failed rollout.
    - The trial has lost a host before any verdict, a bounded number of times.
    - A secret that was part of the failed change is written, or another is released.
    - A host has an untried edit of the template that the failed host had accepted.
    - A host lacks the template edit that was part of the change.
    """

    def __init__(self, host, accepted_text):
        trial = host.fleet.shared.ledger.trial
        self.content = {
            name: values
            for name, values in host.running.items()
            if name in (APP, EXTRA)
            or is_bad({name: values})
            or (trial and name in trial.changed)
        }
        self.text, self.accepted_text = host.values.get("text"), accepted_text
        self.hosts = set()

    def is_repeated_by(self, host, accepted_text):
        if not self.content.items() <= host.running.items():
            return False
        text = host.values.get("text")
        if None in (text, self.text) or text == self.text:
            return True
        is_edited = text != accepted_text == self.accepted_text
        return not (is_edited or text == self.accepted_text)


class Judge:
    """Checks the invariants against what the hosts really run.

    1. Unproven content runs only on hosts that have recorded a trial.
    2. Only one change is on trial, on no more hosts than its step allows. Bad
       content reaches further hosts only with a possible fix; see ``Attempt``.
    3. A trial starts with keys that existed after the ledger's last write.
    4. No host accepts unhealthy content.
    5. A rotated credential arrives in time, and never goes back.
    6. A host that is shown as current runs everything that it has read.

    1 and 2 do not count a host that runs a change early because its accepted content
    was crashing or unhealthy. Nor do they count the content with which a
    host starts early; ``started_early`` checks that. Their health proves nothing.
    """

    def __init__(self, fleet):
        self.fleet = fleet
        self.checks_trials = True
        self._current = self._contents()
        self._replaced_at = {}
        self._ledger_at = self._rotated_at = 0.0
        self._healthy_s = defaultdict(float, dict.fromkeys(self._current, math.inf))
        """For how long any host has been healthy with each source's content."""
        self._attempts = []
        self._stops = 0
        self._accepted_texts = {}
        self._suspects = set()
        rules = fleet.rules
        self._proof_s = rules.stable_s + sum(step.bake_s for step in rules.steps)

    def _contents(self):
        results = self.fleet.results().items()
        return {(name, content_of(name, result)) for name, result in results}

    def data_changed(self):
        before, self._current = self._current, self._contents()
        self._replaced_at |= dict.fromkeys(before - self._current, self.fleet.now)
        if any(name == ROTATED for name, _ in before - self._current):
            self._rotated_at = self.fleet.now

    def allow_retry(self):
        self._attempts.clear()

    def secret_written(self, name):
        self._attempts = [each for each in self._attempts if name not in each.content]

    def released(self):
        """Note that an operator vouches for the present content."""
        self._healthy_s.update(dict.fromkeys(self._current, math.inf))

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
                    and not all(name.startswith("secret") for name in trial.changed)
                    and self._replaced_at[each] < self._ledger_at
                ):
                    raise Violation(3, name, each)
        is_passed = before and before.id == fleet.shared.ledger.passed
        if is_passed and any(name.startswith("secret") for name in before.changed):
            self.allow_retry()
        if self._stops < (stops := fleet.shared.ledger.stops):
            self.allow_retry()
        self._ledger_at, self._stops = fleet.now, stops

    def began(self, host, before):
        self._suspects.add(host)
        if all(each.ignores_changes for each in self.fleet.hosts if each is not host):
            host.is_exempt |= len(self.fleet.hosts) > 1  # No host can prove anything.
        if before and ROTATED in before:
            (old,), (new,) = before[ROTATED], host.running[ROTATED]
            if float(new) < float(old):
                raise Violation(5, host.name, old, new)
        turn = host.core and host.core.turn
        if not (turn and turn.kind == "change"):
            self._accepted_texts[host] = host.values.get("text")
        held = {each for each in host.running.items() if each[0] != ROTATED}
        if is_bad(host.running) and not (before and held <= before.items()):
            self._check_spread(host)

    def started_early(self, host):
        """Check that the host had no released version."""
        fleet = self.fleet
        # Templates and secrets without a version have no history.
        is_recallable = COUNTED not in fleet.secrets and not fleet.has_templates
        if is_recallable and (fleet.has_history or any(host.disk.values())):
            raise Violation(1, host.name, "had a released version")

    def _check_spread(self, host):
        if host.runs_early:
            return
        fleet, text = self.fleet, self._accepted_texts.get(host)
        repeated = [each for each in self._attempts if each.is_repeated_by(host, text)]
        if not repeated:
            repeated = [Attempt(host, text)]
            self._attempts += repeated
        step = fleet.rules.step(0).hosts(len(fleet.hosts))
        for attempt in repeated:
            attempt.hosts.add(host)
            if len(attempt.hosts) > step:
                raise Violation(2, "it has spread", [h.name for h in attempt.hosts])

    def accepted(self, host):
        if host.running:
            self._accepted_texts[host] = host.values.get("text")
        if host.running and is_bad(host.running):
            raise Violation(4, host.name, host.running)

    def healthy(self, host):
        if host.runs_early:
            # A secret can have its trial on keys that the host runs early.
            turn = host.core.turn
            tried = turn.changed if turn and turn.trial and turn.is_applied else ()
            host.since |= {e: self.fleet.now for e in host.since if e[0] not in tried}
        for each in host.running.items():
            since = self.fleet.now - host.since[each]
            self._healthy_s[each] = max(self._healthy_s[each], since)

    def after_event(self):
        if not self._suspects or len(self._suspects) > 20:
            return  # A large fleet is checked once a second.
        self._check_trials()

    def _check_trials(self):
        fleet, trials = self.fleet, {}
        for host in self._suspects:  # A release can fall between two probes.
            if host.running and not is_bad(host.running):
                self.healthy(host)
        for host in [*self._suspects]:
            unproven = frozenset(
                each
                for each in (host.running or {}).items()
                if each[0] != ROTATED and self._healthy_s[each] < self._proof_s - 1e-6
            )
            if not unproven:
                self._suspects.discard(host)
            elif not (host.is_exempt or host.ignores_changes or host.runs_early):
                trials[host] = unproven
        if not (trials and self.checks_trials):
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
        self._check_trials()
        for host in fleet.hosts if len(fleet.hosts) < 50 else ():
            if not host.running or fleet.now < host.cut_until + 1:
                continue
            is_late = fleet.now > max(self._rotated_at, host.cut_until) + MAX_DELAY + 20
            credential = host.running.get(ROTATED)
            if is_late and credential and (ROTATED, credential) not in self._current:
                raise Violation(5, host.name, host.running)
            record = fleet.records.get(host.core.session)
            is_published = (
                fleet.now > host.read_at + 0.2 and record == host.core.record()
            )
            if is_published and record.status == "current":
                held = {item for item in host.read.items() if item[0] != ROTATED}
                if not held <= host.running.items():
                    raise Violation(6, host.name, host.running, host.read)
