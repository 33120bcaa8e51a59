"""A rollout as operators see it, and the transitions that they make."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from operator import attrgetter

from msgspec import Struct

from pyconsul_client.errors import LockConflictError
from pyconsul_client.records import KVPair

from .crashes import Crash, recent_crash
from .ledger import Failure, Shared, Trial, is_part, text_of
from .records import HostRecord, State, decode_host
from .releases import tag_of
from .stamps import TEMPLATES, Mark, Marks, key_source, secrets_among

_ORDER = ("failed", "canary", "applying", "waiting", "held", "current")
_NAMES_SHOWN = 5
_BY_HOST = attrgetter("host")
_HEALTH = {
    "failing": "unhealthy",
    "unknown": "health unknown",
    "pending": "not healthy yet",
}


class UnchangedError(ValueError):
    """The rollout is already in the state that a command asks for."""


class ListedHost(Struct, frozen=True):
    """One line of the status: the least advanced record of a name."""

    record: HostRecord
    detail: str


class Overview(Struct, frozen=True):
    """A rollout's state and hosts, as the command and the web UI show them."""

    prefix: str
    shared: Shared
    hosts: list[HostRecord]
    """The record of each live session, with the least advanced first."""
    is_busy: bool = False
    """Whether a live host holds a slot."""
    crashes: list[Crash] = []
    """The hosts whose tool has recently exited with its child, until they recover."""

    @classmethod
    def of(cls, prefix: str, pairs: Iterable[KVPair]) -> Overview:
        """Build the overview from the keys under ``prefix``.

        Raises LockConflictError if they belong to something other than a rollout.
        """
        pairs = list(pairs)
        shared = Shared.of(prefix, pairs)
        hosts = [host for pair in pairs if (host := decode_host(prefix, pair))]
        hosts.sort(key=lambda record: (_ORDER.index(record.status), record.host))
        is_busy = any(pair.session in shared.state.holders for pair in pairs)
        serving = {host.host for host in hosts if host.is_serving}
        found = filter(None, (recent_crash(prefix, pair) for pair in pairs))
        crashes = sorted((c for c in found if c.host not in serving), key=_BY_HOST)
        return cls(prefix, shared, hosts, is_busy, crashes)

    @classmethod
    def find(cls, prefix: str, pairs: Iterable[KVPair]) -> Overview | None:
        """Like ``of``, but return ``None`` if another program uses the same names."""
        try:
            return cls.of(prefix, pairs)
        except LockConflictError:
            return None

    @property
    def state(self) -> State:
        """The content of ``.lock``."""
        return self.shared.state

    @property
    def trial(self) -> Trial | None:
        """The trial that hosts are running, if any."""
        trial = self.shared.ledger.trial
        return trial if trial is not None and trial.is_active else None

    @property
    def failure(self) -> Failure | None:
        """The failure that has halted the rollout, or that still holds hosts back."""
        shared = self.shared
        if shared.state.halt:
            return next(reversed(shared.ledger.failures), None)
        if self.trial and secrets_among(self.trial.changed) != self.trial.changed:
            return None
        # Keys stay failed while the hosts roll out a secret without them.
        for host in self.hosts if shared.ledger.failures else ():
            is_held = host.waits_for == "failure" and not self.trial
            if (is_held or host.has_backlog) and (found := self.failure_holding(host)):
                return found
        return None

    def failure_among(self, marks: Marks) -> Failure | None:
        """Return a failed change that is part of ``marks``, even during its retry."""
        for each in reversed(self.shared.ledger.failures):
            if each.changed and is_part(each.changed, marks):
                return each
        return None

    def failure_holding(self, host: HostRecord) -> Failure | None:
        """Return the failure for which a host waits, unless a command has ended it."""
        shared, marks = self.shared, host.sources | host.next_sources
        unproven = shared.ledger.unreleased(host.next_sources)
        # Only the host can tell whether a later version still has an aborted value.
        aborts = (
            failure
            for failure in reversed(shared.ledger.failures)
            if failure.is_aborted and host.waits_for == "failure"
            if not failure.changed.keys().isdisjoint(unproven)
        )
        version, text = host.next_version or 0, text_of(host.sources)
        return shared.failure_of(unproven, marks, version, text) or next(aborts, None)

    @property
    def halt(self) -> str:
        """``failed``, ``aborted`` or ``""``."""
        if self.state.halt or (failure := self.failure) is None:
            return self.state.halt
        return "aborted" if failure.is_aborted else "failed"

    @property
    def exists(self) -> bool:
        """Whether any host has used the prefix for a rollout."""
        return bool(self.shared.index or self.hosts)

    @property
    def version(self) -> int:
        """The newest version that the hosts have seen."""
        versions = (host.next_version or host.version or 0 for host in self.hosts)
        return max(self.state.version, max(versions, default=0))

    @property
    def label(self) -> str:
        """The newest version, as ``-version`` names it."""
        return self.label_of(self.version)

    def label_of(self, version: int) -> str:
        """Return the name of a version of the keys with the hosts' other changes."""
        changed = (self.shared.ledger.unreleased(h.next_sources) for h in self.hosts)
        return _label(version, {each for marks in changed for each in marks.items()})

    @property
    def trial_label(self) -> str:
        """The version on trial, or else the newest one."""
        trial = self.trial
        return _label(trial.version, trial.changed.items()) if trial else self.label

    def includes(self, later: Shared) -> bool:
        """Return whether a later record has no trial that this overview lacks."""
        trial, seen = later.ledger.trial, self.trial
        if trial is None or not trial.is_active:
            return True
        if seen is not None:
            return trial.changed == seen.changed
        return any(trial.changed.items() <= h.next_sources.items() for h in self.hosts)

    @property
    def current(self) -> int:
        """The number of hosts that have started, and have no change to apply."""
        behind = (h for h in self.hosts if h.is_unconfirmed or not self.is_current(h))
        return self.total - len({host.host for host in behind})

    @property
    def total(self) -> int:
        """The number of hosts. A killed host has two sessions after its restart."""
        return len({host.host for host in self.hosts})

    @property
    def listed(self) -> list[ListedHost]:
        """Each host once, with what it waits for."""
        sessions = Counter(host.host for host in self.hosts)
        listed: dict[str, ListedHost] = {}
        for host in self.hosts:
            is_unaware = host.status == "current" and not self.is_current(host)
            details = (
                host.reason or host.waiting,
                "canary" if host.status == "canary" else "",
                _HEALTH.get(host.health, ""),
                "has just started" if host.is_unconfirmed else "",
                "runs a change early" if host.is_early else "",
                _unversioned(host),
                "has not read the released version" if is_unaware else "",
                "older release" if host.is_older else "",
                f"{sessions[host.host]} sessions" if sessions[host.host] > 1 else "",
            )
            detail = "; ".join(filter(None, details))
            listed.setdefault(host.host, ListedHost(host, detail))
        return [*listed.values()]

    @property
    def is_down(self) -> bool:
        """Whether there is no host, or all have just started, as in a crash loop."""
        return all(host.is_unconfirmed for host in self.hosts)

    @property
    def unavailable(self) -> list[str]:
        """The hosts that are unhealthy, or that have nothing to run.

        A host whose child is still starting with a change counts only in an outage.
        """
        names = {host.host for host in self.hosts if host.is_unavailable}
        if self.is_outage:
            names.update(host.host for host in self.hosts if host.health == "pending")
        return sorted(names)

    @property
    def is_outage(self) -> bool:
        """Whether no host is healthy, and not only because they are restarting."""
        has_failing = any(host.is_unavailable for host in self.hosts)
        return has_failing and not any(host.is_healthy for host in self.hosts)

    @property
    def alarm(self) -> str:
        """The sentences that name the unavailable and the crashed hosts, or ``""``."""
        if not (names := self.unavailable):
            return self.crash_alarm
        count = f"{len(names)} of {self.total} hosts {'are' if names[1:] else 'is'}"
        text = f"{count} unhealthy or cannot start: {name_list(names)}."
        return f"{text} {self.crash_alarm}".rstrip()

    @property
    def crash_alarm(self) -> str:
        """A sentence that names the crashed hosts, or ``""``."""
        names = name_list(crash.host for crash in self.crashes)
        return names and f"The tool has exited because its child failed on {names}."

    @property
    def crash_loops(self) -> list[str]:
        """The hosts that have crashed again after a restart."""
        return [crash.host for crash in self.crashes if crash.is_repeated]

    @property
    def blocked_starts(self) -> list[str]:
        """The hosts that run nothing, because they wait to start."""
        return sorted({h.host for h in self.hosts if h.is_starting and h.waits_for})

    @property
    def warning(self) -> str:
        """A sentence about the hosts that do not keep the guarantee, or ``""``."""
        names = name_list({host.host for host in self.hosts if host.is_older})
        text = "Hosts with an older release of the tool can run a change before it is"
        return f"{text} proven: {names}." if names else ""

    @property
    def last_serving(self) -> HostRecord | None:
        """A host that holds a change back, because only it serves."""
        return next((host for host in self.hosts if host.is_last_serving), None)

    @property
    def obstacle(self) -> str:
        """A clause that says what keeps the rollout from advancing, or ``""``."""
        if self.state.paused:
            return "the rollout is paused"
        names = {host.host for host in self.hosts}
        for member in self.trial.members.values() if self.trial else ():
            if member.host not in names:
                return f"the trial waits for {member.host}, which has stopped"
        if not self.hosts:
            return "no host is running"
        if self.is_down:
            return "no host has stayed healthy since its start"
        if self.is_only_failed:
            return "some hosts cannot run the released version"
        if self.unavailable and self.phase == "complete":
            return "some hosts are unhealthy"
        if self.crash_loops and self.phase == "complete":
            return f"the child keeps crashing on {name_list(self.crash_loops)}"
        if (held := self.last_serving) and self.trial is None:
            waits = f"waits for a drained peer{held.peers}"
            return f"the last serving host, {held.host}, {waits}"
        if (trial := self.trial) is None:
            waiting = [host for host in self.hosts if host.next_sources]
            is_stuck = waiting and all(
                host.waits_for == "trial" and host.is_unavailable for host in waiting
            )
            return "no healthy host can try the change" if is_stuck else ""
        if trial.awaits == "probe" and trial.probe_was_failing:
            return "the fleet-wide probe has been failing since before the change"
        return {
            "promotion": "the canary waits for promotion",
            "probe": "the fleet-wide probe has no passing result",
            "": "",
        }[trial.awaits]

    @property
    def is_only_failed(self) -> bool:
        """Whether all hosts that lack the released version have failed to run it."""
        behind = [host for host in self.hosts if host.status != "current"]
        return bool(behind) and all(host.has_failed_alone for host in behind)

    @property
    def stage(self) -> str:
        """A sentence about the trial or the obstacle, or ``""``."""
        if (trial := self.trial) is None:
            obstacle = "" if self.word == "paused" else self.obstacle
            return f"{obstacle[0].upper()}{obstacle[1:]}." if obstacle else ""
        step = f", in step {trial.step + 1} of {trial.steps}" if trial.steps > 1 else ""
        obstacle = f"; {self.obstacle}" if self.obstacle else ""
        hosts = f"{len(trial.members)} hosts" if len(trial.members) > 1 else "1 host"
        return f"The change is on trial on {hosts}{step}{obstacle}."

    @property
    def unreleased(self) -> dict[str, Mark | None]:
        """The sources that have an unreleased change, and their released marks."""
        ledger = self.shared.ledger
        names = {
            name for each in (self.trial, self.failure) if each for name in each.changed
        }
        for host in self.hosts:
            names.update(ledger.unreleased(host.next_sources))
        return {name: ledger.newest(name) for name in sorted(names)}

    def reported(self, source: str) -> set[Mark]:
        """Return the released, tried and newest states that hosts have read."""
        ledger = self.shared.ledger
        sets = [each.changed for each in (ledger.trial, *ledger.failures) if each]
        sets += [host.sources | host.next_sources for host in self.hosts]
        found = {marks[source] for marks in sets if source in marks}
        return found.union(ledger.released.get(source, ()))

    @property
    def last_command(self) -> str:
        """The operator's command that made the last change, or ``""``."""
        shared = self.shared
        is_last = shared.has_release and not self.unreleased
        return shared.release.command if is_last else ""

    @property
    def has_previous(self) -> bool:
        """Whether the last release can be undone, even if it has since failed."""
        ledger = self.shared.ledger
        return bool(ledger.before_release or self.unreleased.keys() & ledger.latest)

    @property
    def change(self) -> Mapping[str, Mark | None]:
        """The sources of the newest change, and their marks before it."""
        ledger = self.shared.ledger
        rotated = {name: ledger.previous.get(name) for name in ledger.rotated}
        return self.unreleased or rotated or ledger.before_release

    @property
    def releases(self) -> list[int]:
        """The versions of the earlier releases, newest first."""
        return [*dict(reversed(self.shared.ledger.releases))]

    def is_current(self, host: HostRecord) -> bool:
        """Return whether a host has no change to apply, and has missed none."""
        newest = self.shared.ledger.newest
        return host.status == "current" and not any(
            (released := newest(name)) and _is_behind(mark, released)
            for name, mark in host.sources.items()
            if name != TEMPLATES
        )

    @property
    def phase(self) -> str:
        """The status for programs: failed, aborted, paused, running or complete."""
        if self.halt or self.state.paused:
            return self.halt or "paused"
        is_idle = bool(self.hosts) and not (self.is_busy or self.trial)
        return "complete" if is_idle and self.current == self.total else "running"

    @property
    def word(self) -> str:
        """The status for people: failed, paused, waiting, running or complete."""
        if (phase := self.phase) in ("running", "complete") and self.obstacle:
            return "waiting"
        return "failed" if phase == "aborted" else phase

    @property
    def progress(self) -> str:
        """One line with the phase and the number of updated hosts."""
        hosts = f"{self.current} of {self.total} hosts updated"
        return f"{self.prefix}: version {self.version}, {self.word}, {hosts}"

    @property
    def explanation(self) -> str:
        """A sentence that says why the rollout has stopped, or ``""``."""
        cause = self.cause
        return explanation_of(cause) if cause else ""

    @property
    def cause(self) -> Failure | None:
        """The version, host and reason of the halt."""
        shared, state = self.shared, self.state
        return shared.halt_as_failure(state.version) if state.halt else self.failure

    @property
    def can_retry(self) -> bool:
        """Whether a failed version is keeping hosts from a change."""
        is_held = any(host.status in ("held", "failed") for host in self.hosts)
        return is_held or bool(self.halt)

    @property
    def can_abort(self) -> bool:
        """Whether hosts are still to apply the version."""
        is_unfinished = any(host.status != "current" for host in self.hosts)
        has_change = self.state.number > 0 or bool(self._pending())
        is_open = is_unfinished and has_change and self.halt != "aborted"
        return is_open or bool(self.trial)

    @property
    def can_promote(self) -> bool:
        """Whether a canary waits for an operator."""
        return self.trial is not None and self.trial.awaits == "promotion"

    def paused(self) -> Shared:
        """Return the record after an operator's pause."""
        return self.shared.paused()

    def resumed(self) -> Shared:
        """Return the record after an operator's resume; raises UnchangedError."""
        shared, number = self.shared, self.state.number
        if self.state.paused and self.can_retry:
            return shared.paused(False).with_ledger(unpaused=number)
        if self.can_retry and shared.ledger.unpaused == number:
            raise UnchangedError("is already resumed")
        return self.retried()

    def retried(self) -> Shared:
        """Return the record after ``resume -retry``; raises UnchangedError."""
        if not (self.state.paused or self.can_retry):
            raise UnchangedError("is not paused, and has not failed")
        shared = self.shared.paused(False)
        return shared.retried() if self.can_retry else shared

    @property
    def retry_command(self) -> str:
        """The words after ``pyconsul rollout`` that retry a failed version."""
        had_pause = self.shared.ledger.unpaused == self.state.number
        return "resume -retry" if self.state.paused or had_pause else "resume"

    def promoted(self) -> Shared:
        """Return the record after an operator's promotion; raises ValueError."""
        if self.trial is not None and self.trial.is_promoted:
            raise UnchangedError("is already promoted")
        if not self.can_promote:
            raise ValueError("has no canary that waits for promotion")
        return self.shared.with_trial(is_promoted=True, awaits="")

    def promoted_without_probe(self) -> Shared:
        """Return the record after ``promote -force``; raises ValueError."""
        if self.trial is None:
            raise ValueError("has no change on trial")
        return self.shared.with_trial(is_promoted=True, skips_probe=True, awaits="")

    def aborted(self) -> Shared:
        """Return the record after an operator's abort; raises ValueError."""
        if not self.can_abort and self.halt == "aborted":
            raise UnchangedError("is already aborted")
        if not self.can_abort:
            raise ValueError("has no change in progress")
        shared = self.shared.trial_failed("", "", aborted=True)
        pending = self._pending()
        if self.trial is not None and pending in ({}, self.trial.changed):
            return shared
        changing = (host.sources for host in self.hosts if host.next_sources)
        context = next(changing, dict[str, Mark]())
        failure = Failure(
            version=self.version,
            changed=pending,
            context={name: m for name, m in context.items() if name not in pending},
            is_aborted=True,
            text=text_of(context),
        )
        return shared.failed(failure)

    def _pending(self) -> dict[str, Mark]:
        """Return the newest state of each source that a running host is changing to."""
        pending: dict[str, Mark] = {}
        ledger = self.shared.ledger
        for host in self.hosts:
            changed = host.next_sources
            marks = ledger.unreleased(changed) if host.is_starting else changed
            for name, mark in marks.items():
                if name not in pending or _is_behind(pending[name], mark):
                    pending[name] = mark
        return pending


def explanation_of(failure: Failure) -> str:
    """Return a sentence that describes a failure."""
    if failure.is_aborted:
        return f"Version {failure.version} was aborted."
    return f"Version {failure.version} failed on {failure.host}: {failure.reason}."


def may_be_halted(shared: Shared) -> bool:
    """Return whether a monitor must also read the hosts' records, which are many."""
    return bool(shared.state.halt or shared.ledger.failures)


def name_list(unsorted: Iterable[str]) -> str:
    """Return the first few names, and the number of the others."""
    names = sorted(unsorted)
    more = f" and {len(names) - _NAMES_SHOWN} more" if names[_NAMES_SHOWN:] else ""
    return ", ".join(names[:_NAMES_SHOWN]) + more


def _has_version(name: str) -> bool:
    """Return whether a change of a source increases the hosts' version."""
    source = key_source(name)
    return source is not None and not source.datacenter


def _label(version: int, changed: Iterable[tuple[str, Mark]]) -> str:
    """Return the version, with a suffix for the changes that do not increase it."""
    tags = {tag_of(name, mark) for name, mark in changed if not _has_version(name)}
    suffix = blake2b("".join(sorted(tags)).encode(), digest_size=3).hexdigest()
    return f"{version}-{suffix}" if tags else str(version)


def _unversioned(host: HostRecord) -> str:
    """Name the changes that a host's version numbers do not show."""
    names = sorted(name for name in host.next_sources if not _has_version(name))
    is_shown = names and not host.is_starting
    return f"new {', '.join(names[:_NAMES_SHOWN])}" if is_shown else ""


def _is_behind(mark: Mark, other: Mark) -> bool:
    return mark.stamp != other.stamp and mark.index < other.index
