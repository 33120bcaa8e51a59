"""The ledger, which says which stamps are released, on trial or failed.

``PREFIX/.ledger`` holds the ``Ledger``. The pause, the halt and the slots stay in
``PREFIX/.lock``, which older hosts also write. Every write is a transaction that
replaces ``.lock`` by check-and-set, so the keys change as one record, ``Shared``.

Older hosts drop the ledger's fields that they do not know, and reject unknown values of
a ``Literal``. Losing a new field must therefore never release a change.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from pyconsul_client.api.txn import kv_op
from pyconsul_client.errors import LockConflictError
from pyconsul_client.records import SEMAPHORE_FLAGS, KVPair
from pyconsul_support.limits import Limit

from .groups import SOURCES_BYTES_MAX
from .records import (
    FAILED_VERSIONS,
    LEDGER_SUFFIX,
    HostRecord,
    State,
    decode_state,
    state_key,
)
from .releases import Release, decode_release, release_key, tag_of
from .stamps import SECRETS, TEMPLATES, Mark, Marks, key_source, secrets_among

LEDGER_BYTES_MAX = Limit(192 * 1024, "rollout_ledger_bytes")
"""Bytes in the ledger of a rollout; the sources that starting hosts have not read for
longest are dropped, and count as new.

The ledger must fit into a transaction, in base64. The limit is enough for about 2,500
sources of all hosts together.
"""
VARIANTS = 4
"""Released stamps of a source at one index. Hosts can differ in ACLs and templates."""
RELEASES = 100
"""How many earlier releases a revert can choose from."""


class Member(Struct, frozen=True, rename="pascal", omit_defaults=True):
    """A host that runs a trial."""

    host: str
    session: str
    has_passed: bool = False
    """Whether the host has become healthy."""
    is_unmeasured: bool = False
    """Whether the host was stopped while its child might still have been starting."""
    # Only hosts of 0.3 and 0.4 use these fields.
    is_interrupted: bool = False
    is_retry: bool = False
    was_unhealthy: bool = False


class Trial(Struct, frozen=True, rename="pascal", kw_only=True):
    """The change that hosts are proving. It exists until its last member has left."""

    id: int
    version: int
    changed: dict[str, Mark]
    context: dict[str, Mark] = {}
    """The first host's other sources."""
    text: str = ""
    """The stamp of the templates that the first host has accepted."""
    members: dict[str, Member] = {}
    """By a random ID of the process. The first member advances the steps."""
    hosts: int = 0
    """The number of running hosts at the start."""
    step: int = 0
    steps: int = 0
    """The number of steps; with 0, the first healthy member releases the change."""
    limit: int = 1
    """The number of members that this step allows."""
    awaits: Literal["", "promotion", "probe"] = ""
    is_promoted: bool = False
    is_over: bool = False
    """Whether it has failed or was superseded, so that the members roll back."""
    unaffected: int = 0
    """The number of hosts on which the change had no effect."""
    inconclusive: tuple[str, ...] = ()
    """Only hosts of 0.4 use it, to list those that stayed unhealthy."""
    probe_was_failing: bool = False
    """Whether the fleet-wide probe was already failing, so that it can only hold."""
    skips_probe: bool = False
    replaces_unused: bool = False
    """Whether no host ran the last release when the trial began."""

    @property
    def is_active(self) -> bool:
        """Whether hosts are proving the change."""
        return bool(self.members) and not self.is_over


class Failure(Struct, frozen=True, rename="pascal", kw_only=True):
    """Stamps that have failed as a set. An older host reports only the ``version``."""

    version: int
    changed: dict[str, Mark] = {}
    context: dict[str, Mark] = {}
    """The host's other sources, because the fix can be in other keys or templates."""
    host: str = ""
    reason: str = ""
    is_aborted: bool = False
    text: str = ""
    """The stamp of the host's accepted templates, until a failed edit is repaired."""
    is_edit_undone: bool = False
    """Only hosts of 0.4 use it."""

    def covers(
        self, unproven: Marks, marks: Marks, version: int, text: str = ""
    ) -> bool:
        """Return whether a host with ``marks`` would only repeat this failure.

        ``text`` is the stamp of the templates that the host has accepted, if any.
        """
        own = self.text or text_of(self.context)
        is_same_text = bool(text) and text == own
        if text and own and not is_same_text:
            # Each host can have its own text, so a different one is not a fix.
            marks = {name: mark for name, mark in marks.items() if name != TEMPLATES}
        if version == self.version:
            # A group's stamp also differs if it includes a key of only this host.
            groups = "keys:", "prefixes:"
            marks = {n: mark for n, mark in marks.items() if not n.startswith(groups)}
        later = {
            name: mark
            for name, mark in marks.items()
            if self._might_fix(name, mark, is_proven=name not in unproven)
            or (name == TEMPLATES and is_same_text)
        }
        return not (
            self.changed.keys().isdisjoint(unproven)
            or differ(self.changed, marks)
            or differ(self.context, later)
        )

    def _might_fix(self, name: str, mark: Mark, *, is_proven: bool) -> bool:
        is_newer = mark.index > self.context.get(name, mark).index
        if name.startswith(SECRETS):  # A secret first has its own trial.
            return is_proven and is_newer and not self.is_aborted
        # A state that was released before the failure is not a fix.
        return not is_proven or (is_newer and mark.index > self.version)


class Ledger(Struct, frozen=True, rename="pascal", kw_only=True):
    """The state of each recent stamp; any other stamp is unknown."""

    released: dict[str, tuple[Mark, ...]] = {}
    """The released states of each source; the last is the newest."""
    previous: dict[str, Mark] = {}
    """The state that was released before, and is again if the newest one fails."""
    latest: tuple[str, ...] = ()
    """The sources of the last release that has changed more than secrets."""
    rotated: tuple[str, ...] = ()
    """The secrets of the last release, if it has changed nothing else."""
    releases: tuple[tuple[int, dict[str, Mark]], ...] = ()
    """The version of each earlier release, and its keys that the next has replaced."""
    repair: tuple[str, int] = ("", 0)
    """The tag of the last change that made an unhealthy host healthy, and the index.
    A failed change counts only after a recheck, and its tag starts with that word."""
    trial: Trial | None = None
    passed: int = 0
    """The ID of the last trial that has passed."""
    failures: tuple[Failure, ...] = ()
    numbers: dict[str, int] = {}
    """The number of the newest value of each secret without a version."""
    stops: int = 0
    """The hosts that the trial has lost, by weight, or else the released change."""
    unrestored: tuple[str, ...] = ()
    """Only hosts of 0.3 and 0.4 use it, to list those with unproven files."""
    is_truncated: bool = False
    """Whether sources were dropped, so that an unknown source might not be new."""
    cache_key: bytes = b""
    """The key of the hosts' files; see ``restart_cache.py``."""
    seen: tuple[int, str, tuple[int, ...]] = (0, "", ())
    """The number, halt and failed versions in ``.lock`` at the ledger's last write."""
    unpaused: int | None = None
    """The number of a failed rollout whose pause has ended. A repetition of that
    ``resume`` must not retry it."""

    @property
    def before_release(self) -> dict[str, Mark]:
        """The sources of the last released change, and their marks before it."""
        return {n: self.previous[n] for n in self.latest if n in self.previous}

    def marks_at(self, version: int) -> dict[str, Mark]:
        """Return the KV sources that have changed since a release, as it had them."""
        marks: dict[str, Mark] = {}
        for number, replaced in reversed(self.releases):
            marks |= replaced
            if number == version:
                return marks
        return {}

    def unreleased(self, marks: Marks) -> dict[str, Mark]:
        """Return those of ``marks`` that are not released."""
        released = self.released
        return {
            name: mark
            for name, mark in marks.items()
            if not any(mark.stamp == each.stamp for each in released.get(name, ()))
        }

    def newest(self, source: str) -> Mark | None:
        """Return the newest released state of a source."""
        marks = self.released.get(source)
        return marks[-1] if marks else None

    def knows(self, source: str) -> bool:
        """Return whether any state of a source was released, tried or has failed."""
        sets = (*self.failures, *([self.trial] if self.trial else ()))
        return source in self.released or any(source in s.changed for s in sets)


class Shared(Struct, frozen=True):
    """A rollout's shared keys. Each transition returns a new value to write."""

    state: State = State(limit=1)
    ledger: Ledger = Ledger()
    index: int = 0
    """The modify index of ``.lock``, or 0 if it does not exist."""
    ledger_index: int = 0
    stored: Ledger = Ledger()
    """The ledger as it was read."""
    release: Release = Release()
    release_index: int = 0
    is_release_new: bool = False

    @classmethod
    def of(cls, prefix: str, pairs: Iterable[KVPair]) -> Shared:
        """Decode the keys among ``pairs``; raise LockConflictError for other data."""
        keys = {pair.key: pair for pair in pairs}
        lock, pair = keys.get(state_key(prefix)), keys.get(ledger_key(prefix))
        try:
            ledger = _LEDGER.decode(pair.raw) if pair else Ledger()
        except msgspec.MsgspecError:
            key = ledger_key(prefix)
            raise LockConflictError(f"{key} does not hold a rollout's ledger") from None
        indexes = (each.modify_index if each else 0 for each in (lock, pair))
        shared = cls(decode_state(lock), ledger, *indexes, stored=ledger).imported()
        if (last := keys.get(release_key(prefix))) is None:
            return shared
        release = decode_release(last)
        return replace(shared, release=release, release_index=last.modify_index)

    def records(self, prefix: str) -> list[tuple[str, bytes, int]]:
        """Return the key, value and check-and-set index of each write to make.

        The writes must form one transaction, and have ``SEMAPHORE_FLAGS``.
        """
        writes = [(state_key(prefix), msgspec.json.encode(self.state), self.index)]
        if (ledger := replace(self.ledger, seen=self._summary)) != self.stored:
            writes.append((ledger_key(prefix), _bounded(ledger), self.ledger_index))
        if self.is_release_new:
            encoded = msgspec.json.encode(self.release, order="deterministic")
            writes.append((release_key(prefix), encoded, self.release_index))
        return writes

    def operations(self, prefix: str) -> list[Any]:
        """Return ``records`` as the body of ``PUT /v1/txn``."""
        return [
            kv_op("cas", key, value, Index=index, Flags=SEMAPHORE_FLAGS)
            for key, value, index in self.records(prefix)
        ]

    @property
    def trial(self) -> Trial | None:
        """The ledger's trial."""
        return self.ledger.trial

    @property
    def has_release(self) -> bool:
        """Whether an operator, and not a trial, has made the last release."""
        return bool(self.release.command) and self.release.passed == self.ledger.passed

    def is_forced(self, changed: Marks) -> bool:
        """Return whether an operator has released a change, so that it cannot fail."""
        return (
            self.has_release
            and not self.ledger.unreleased(changed)
            and any(tag_of(*each) in self.release.tags for each in changed.items())
        )

    def is_release_unused(self, hosts: Iterable[HostRecord]) -> bool:
        """Return whether all hosts run what preceded an operator's release."""
        before = self.ledger.before_release
        running = [host for host in hosts if not host.is_starting]
        return bool(self.has_release and before and running) and not any(
            host.is_older or host.status == "applying" or differ(before, host.sources)
            for host in running
        )

    def failure_of(
        self, unproven: Marks, marks: Marks, version: int, text: str = ""
    ) -> Failure | None:
        """Return the failure that keeps a host from changing to ``marks``."""
        failures = self.ledger.failures
        for failure in reversed(failures):
            if failure.changed:
                is_covered = failure.covers(unproven, marks, version, text)
            elif self.state.halt and failure is failures[-1]:
                is_covered = version <= failure.version
            else:
                is_covered = version == failure.version
            if is_covered:
                return failure
        return None

    # Transitions

    def with_state(self, state: State) -> Shared:
        """Return the record with another ``.lock``."""
        return self if state is self.state else replace(self, state=state)

    def without_slots(self, *sessions: str) -> Shared:
        """Return the record in which ``sessions`` hold no slot."""
        return self.with_state(self.state.without(sessions))

    def with_ledger(self, **changes: Any) -> Shared:
        """Return the record with changed fields of the ledger."""
        return replace(self, ledger=replace(self.ledger, **changes))

    def with_trial(self, **changes: Any) -> Shared:
        """Return the record with changed fields of the trial."""
        assert self.ledger.trial is not None
        trial = replace(self.ledger.trial, **changes)
        is_gone = trial.is_over and not trial.members
        return self.with_ledger(trial=None if is_gone else trial)

    def without_verdict(self) -> Shared:
        """Return the record in which the trial is over, so that members roll back."""
        return self.with_trial(is_over=True, awaits="")

    def with_member(self, key: str, member: Member | None) -> Shared:
        """Return the record in which a host has joined or left the trial."""
        assert self.ledger.trial is not None
        members = {**self.ledger.trial.members, key: member}
        return self.with_trial(members={k: each for k, each in members.items() if each})

    def begun(self, trial: Trial) -> Shared:
        """Return the record at the start of a trial, which ends any halt."""
        last = self.ledger.trial
        is_same = last and not last.is_over and not differ(last.changed, trial.changed)
        begun = self.with_ledger(trial=trial, stops=self.ledger.stops if is_same else 0)
        return begun.with_state(self.state.started(trial.version))

    def released(self, marks: Marks, *, is_change: bool = True) -> Shared:
        """Return the record in which ``marks`` are released.

        Earlier states no longer are, so a deletion that restores one needs a trial.
        """
        ledger = self.ledger
        released, previous = dict(ledger.released), dict(ledger.previous)
        for name, mark in marks.items():
            before = released.pop(name, ())
            kept = [m for m in before if m.index >= mark.index and m != mark]
            hosts = self.state.hosts if name == TEMPLATES else 0
            released[name] = (*kept, mark)[-max(VARIANTS, hosts) :]
            if before and is_change:
                previous[name] = before[-1]
        return self.with_ledger(released=released, previous=previous)

    def skipping(self, unused: Ledger) -> Shared:
        """Return the record in which a revert skips the last release of ``unused``."""
        return self.with_ledger(previous=self.ledger.previous | unused.before_release)

    def used(self, sources: Iterable[str]) -> Shared:
        """Return the record in which ``sources`` are the last to be dropped."""
        released = dict(self.ledger.released)
        released |= {name: released.pop(name) for name in sources if name in released}
        return self.with_ledger(released=released)

    def passed(self) -> Shared:
        """Return the record in which the trial has passed."""
        trial = self.ledger.trial
        assert trial is not None
        shared = self.with_ledger(trial=None, passed=trial.id, stops=0)
        shared = shared.released(trial.changed)
        shared = shared._listed(self.ledger, trial.changed)._repaired()
        if trial.replaces_unused:
            shared = shared.skipping(self.ledger)
        done = self.state.done + len(trial.members)
        return shared.with_state(replace(self.state, proven=True, done=done))

    def forced(
        self,
        marks: Mapping[str, Sequence[Mark]],
        release: Release,
        *,
        is_change: bool = True,
    ) -> Shared:
        """Return the record in which an operator has released each source's ``marks``.

        That ends the pause, the halt and the trial.
        """
        shared, trial = self, self.ledger.trial
        tags = frozenset(tag_of(name, mark) for name in marks for mark in marks[name])

        def are_forced(changed: Marks) -> bool:
            return all(tag_of(*each) in tags for each in changed.items())

        released, previous = dict(self.ledger.released), dict(self.ledger.previous)
        latest: dict[str, Mark] = {}
        for name, states in marks.items():
            before = released.pop(name, ())
            stamps, oldest = {m.stamp for m in states}, min(m.index for m in states)
            kept = [m for m in before if m.index == oldest and m.stamp not in stamps]
            released[name] = (*kept[-max(VARIANTS, self.state.hosts) :], *states)
            if is_change and before and not stamps <= {mark.stamp for mark in before}:
                previous[name] = before[-1]
                latest[name] = states[-1]
        failures = shared.ledger.failures
        shared = shared.with_ledger(
            released=released,
            previous=previous,
            failures=(*(each for each in failures if not are_forced(each.changed)),),
            stops=0,
        )
        shared = shared._listed(self.ledger, latest)._repaired()
        if trial is not None and not trial.is_over and are_forced(trial.changed):
            shared = shared.with_ledger(trial=None, passed=trial.id)
        elif trial is not None:
            shared = shared.without_verdict()
        state = self.state.started(release.version)
        return replace(
            shared,
            state=replace(state, proven=True, paused=False),
            release=replace(release, tags=tags, passed=shared.ledger.passed),
            is_release_new=True,
        )

    def _listed(self, before: Ledger, changed: Marks) -> Shared:
        """Return the record with the release of ``changed`` after the earlier ones."""
        keys = {n: m[-1] for n, m in before.released.items() if m and key_source(n)}
        releases = before.releases
        if replaced := self.ledger.unreleased(keys):
            version = max(mark.index for mark in keys.values())
            releases = (*releases, (version, replaced))[-RELEASES:]
        if secrets_among(changed) == changed and before.latest:
            return self.with_ledger(releases=releases, rotated=(*changed,))
        return self.with_ledger(releases=releases, latest=(*changed,), rotated=())

    def _repaired(self) -> Shared:
        """Return the record in which a failed edit holds only that very text."""
        failures = (replace(each, text="") for each in self.ledger.failures)
        return self.with_ledger(failures=tuple(failures)).pruned()

    def pruned(self) -> Shared:
        """Return the record without the failures whose keys have a later release."""
        ledger, kept = self.ledger, list[Failure]()
        for failure in ledger.failures:
            # A secret that has since passed its own trial was not the cause.
            changed = ledger.unreleased(failure.changed) or failure.changed
            are_replaced = [
                key_source(name)
                and (new := ledger.newest(name))
                and new.index > max(m.index, failure.version)
                for name, m in changed.items()
            ]
            if not (changed and (all if failure.is_aborted else any)(are_replaced)):
                passed = {n: m for n, m in failure.changed.items() if n not in changed}
                context = failure.context | passed
                kept.append(replace(failure, changed=changed, context=context))
        return self.with_ledger(failures=tuple(kept))

    def failed(self, failure: Failure) -> Shared:
        """Return the record in which ``failure`` has halted the rollout."""
        ledger, state = self.ledger, self.state
        released, previous = dict(ledger.released), dict(ledger.previous)
        for name, mark in failure.changed.items():
            before = released.get(name, ())
            kept = tuple(each for each in before if each.stamp != mark.stamp)
            if before and not kept and name in previous:
                kept = (previous.pop(name),)
            released[name] = kept
        others = [each for each in ledger.failures if each != failure]
        if (secrets := secrets_among(failure.changed)) and secrets == failure.changed:
            # The secrets and the keys that have failed without them get a joint trial.
            others = [f for f in others if f.is_aborted or secrets_among(f.changed)]
        shared = self.with_ledger(
            released=released,
            previous=previous,
            failures=(*others, failure)[-FAILED_VERSIONS:],
        )
        state = state.with_failed(failure.version)
        if (trial := ledger.trial) is not None and not trial.is_over:
            if failure.changed:
                # A late report of another set must not give the trial a second host.
                marks = trial.context | trial.changed
                is_hit = failure.changed == trial.changed or failure.covers(
                    trial.changed, marks, trial.version
                )
            else:
                is_hit = trial.version <= failure.version
            if is_hit:
                shared = shared.without_verdict()
            elif trial.is_active:
                return shared.with_state(state)  # A later change is on trial.
        return shared.with_state(
            replace(
                state,
                version=max(state.version, failure.version),
                halt="aborted" if failure.is_aborted else "failed",
                failed_host=failure.host,
                reason=failure.reason,
            )
        )

    def trial_failed(self, host: str, reason: str, *, aborted: bool = False) -> Shared:
        """Return the record in which the trial has failed, unless it is over."""
        trial = self.ledger.trial
        if trial is None or trial.is_over:
            return self
        failure = Failure(
            version=trial.version,
            changed=trial.changed,
            context=trial.context,
            host=host,
            reason=reason,
            is_aborted=aborted,
            text=trial.text,
        )
        return self.failed(failure)

    def recovered(self, version: int) -> Shared:
        """Return the record without its halt, because the failed change was undone."""
        state = replace(self.state.started(version), proven=True)
        return self._repaired().with_state(state)

    def paused(self, is_paused: bool = True) -> Shared:
        """Return the record with or without an operator's pause."""
        return self.with_state(replace(self.state, paused=is_paused))

    def retried(self) -> Shared:
        """Return the record without its halt and its failures."""
        state = replace(self.state.started(self.state.version), failed_versions=())
        return self.with_state(state).with_ledger(failures=(), stops=0)

    def imported(self) -> Shared:
        """Return the record with what older hosts and commands wrote to ``.lock``."""
        state, (_, halt, versions) = self.state, self.ledger.seen
        if self.ledger.seen == self._summary:
            return self
        retried = set(versions).difference(state.failed_versions)
        kept = (each for each in self.ledger.failures if each.version not in retried)
        shared = self.with_ledger(failures=tuple(kept))
        failed = [v for v in state.failed_versions if v not in versions]
        if state.halt and not halt:
            failed = [*(v for v in failed if v != state.version), state.version]
        for version in failed:
            shared = shared.failed(self.halt_as_failure(version))
        return shared.with_state(state)

    def halt_as_failure(self, version: int) -> Failure:
        """Return what ``.lock`` says about the halt, as a failure of ``version``."""
        host, reason = self.state.failed_host, self.state.reason
        is_aborted = self.state.halt == "aborted"
        return Failure(version=version, host=host, reason=reason, is_aborted=is_aborted)

    @property
    def _summary(self) -> tuple[int, str, tuple[int, ...]]:
        return self.state.number, self.state.halt, self.state.failed_versions


_LEDGER = msgspec.json.Decoder(Ledger)


def ledger_key(prefix: str) -> str:
    """Return the key of the ledger of the rollout at ``prefix``."""
    return prefix + LEDGER_SUFFIX


def shared_keys(prefix: str) -> str:
    """Return the KV prefix that selects all keys of ``Shared`` in one read."""
    return f"{prefix}/.l"


def text_of(marks: Marks) -> str:
    """Return the stamp of the templates among ``marks``, or ``""``."""
    return marks[TEMPLATES].stamp if TEMPLATES in marks else ""


def differ(some: Marks, others: Marks) -> bool:
    """Return whether a source that is in both has different stamps."""
    return any(
        name in others and others[name].stamp != mark.stamp
        for name, mark in some.items()
    )


def is_part(some: Marks, marks: Marks) -> bool:
    """Return whether ``marks`` has all stamps of ``some``."""
    return some.keys() <= marks.keys() and not differ(some, marks)


def _bounded(ledger: Ledger) -> bytes:
    """Encode the ledger, without its least important entries if it is too large."""
    while LEDGER_BYTES_MAX.is_below(len(encoded := msgspec.json.encode(ledger))):
        failures, trial = ledger.failures, ledger.trial
        if releases := ledger.releases:
            ledger = replace(ledger, releases=releases[len(releases) // 2 + 1 :])
        elif any(failure.context for failure in failures) or (trial and trial.context):
            failures = tuple(replace(failure, context={}) for failure in failures)
            trial = trial and replace(trial, context={})
            ledger = replace(ledger, failures=failures, trial=trial)
        elif ledger.previous:
            ledger = replace(ledger, previous={}, latest=())
        elif len(failures) > 1:
            ledger = replace(ledger, failures=failures[1:])
        elif len(msgspec.json.encode(ledger.released)) > 2 * SOURCES_BYTES_MAX:
            # A host's own sources must remain, or it could never start.
            newer = [*ledger.released.items()][len(ledger.released) // 8 + 1 :]
            ledger = replace(ledger, released=dict(newer), is_truncated=True)
        else:
            break
    return encoded
