"""The KV records of a rollout that all releases of the tools share.

The records extend the layout of Consul's semaphores. ``PREFIX/.lock`` holds the
``State``, which changes only by check-and-set. Each host locks ``PREFIX/SESSION``,
which holds its ``HostRecord`` and is deleted when the session ends.

A version is the Raft index of the last change to the keys that a host reads. No record
holds a value or a hash of one, because a hash lets its reader test guesses of a secret.

Older hosts drop the fields of ``State`` that they do not know, and older commands
ignore a host with an unknown status. New facts therefore belong in ``ledger.py``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from pyconsul_client.errors import LockConflictError
from pyconsul_client.records import LOCK_KEY, SEMAPHORE_FLAGS, KVPair

from .stamps import Mark

SESSION_NAME = "rollout "
"""The start of the name of a host's session; the rollout's KV prefix follows."""
USUAL_PREFIX = "rollouts/"
"""Where the web UI looks for rollouts without hosts. Listing all keys is too slow."""
LEDGER_SUFFIX = "/.ledger"
FAILED_VERSIONS = 8
"""How many failed versions are remembered, for hosts whose data is out of date."""

HostStatus = Literal["current", "waiting", "held", "applying", "canary", "failed"]
WaitsFor = Literal[
    "", "quiet", "slot", "trial", "step", "pause", "failure", "inputs", "promotion"
]
_REASONS: dict[WaitsFor, str] = {
    "quiet": "further changes",
    "slot": "a slot",
    "trial": "the trial on another host",
    "step": "the next step",
    "pause": "the end of the pause",
    "failure": "a fix or a resume",
    "inputs": "up-to-date keys and secrets",
    "promotion": "promotion",
}
RECHECK = "recheck"
"""The ``attempt`` of a host that returns from a failed change that it ran early."""
PROTOCOL = 2
"""The ``protocol`` of hosts that use the ledger."""


class Slot(Struct, frozen=True, rename="pascal"):
    """One host's permission to apply a change."""

    claim: int = 0
    """The index of the state that the host replaced; it identifies this claim."""
    number: int = 0
    """The number of the rollout if the host is on trial, and otherwise 0."""
    reserved_s: float = 0.0
    """Seconds after the claim for which the slot stays taken if its session ends."""
    attempt: str = ""
    """The tag of the change that an unhealthy host tries, or ``RECHECK``. The holder
    writes it again if an older host has dropped it."""


class State(Struct, frozen=True, rename="pascal"):
    """The state that all hosts of a rollout share."""

    limit: int
    holders: dict[str, bool] = {}
    """The sessions that hold a slot, as in Consul's semaphore."""
    slots: dict[str, Slot] = {}
    number: int = 0
    """Increases with each rollout."""
    version: int = 0
    hosts: int = 0
    done: int = 0
    """How many hosts have applied this version; it only paces the claims."""
    proven: bool = False
    """Whether a host has become healthy with this version."""
    paused: bool = False
    halt: Literal["", "failed", "aborted"] = ""
    failed_host: str = ""
    reason: str = ""
    failed_versions: tuple[int, ...] = ()

    def blocks(self, version: int) -> bool:
        """Return whether hosts must not apply ``version``, because it has failed."""
        # The index of a prefix decreases when Consul discards its tombstones.
        is_halted = bool(self.halt) and version <= self.version
        return is_halted or version in self.failed_versions

    @property
    def is_testing(self) -> bool:
        """Whether the first hosts are applying a version that no host has proven."""
        numbers = (slot.number for slot in self.slots.values())
        return not self.proven and self.number > 0 and self.number in numbers

    def started(self, version: int) -> State:
        """Return the state at the start of a new rollout."""
        return replace(
            self,
            number=self.number + 1,
            version=max(version, self.version),
            done=0,
            proven=False,
            halt="",
            failed_host="",
            reason="",
            failed_versions=tuple(v for v in self.failed_versions if v != version),
        )

    def with_failed(self, version: int) -> State:
        """Return the state with ``version`` marked as failed."""
        if version in self.failed_versions:
            return self
        versions = (*self.failed_versions, version)[-FAILED_VERSIONS:]
        return replace(self, failed_versions=versions)

    def with_slot(self, session: str, slot: Slot) -> State:
        """Return the state in which ``session`` holds a slot."""
        holders, slots = self.holders | {session: True}, self.slots | {session: slot}
        return replace(self, holders=holders, slots=slots)

    def without(self, sessions: Iterable[str]) -> State:
        """Return the state in which ``sessions`` hold no slot."""
        freed = self.holders.keys() & sessions
        if not freed:
            return self
        holders = {session: True for session in self.holders if session not in freed}
        slots = {key: slot for key, slot in self.slots.items() if key in holders}
        return replace(self, holders=holders, slots=slots)


class HostRecord(Struct, frozen=True, rename="pascal"):
    """What one host reports about itself."""

    host: str
    status: HostStatus = "current"
    version: int | None = None
    """The version that the host has accepted, or ``None`` if it is unknown."""
    next_version: int | None = None
    """The version that the host is waiting for or is applying."""
    reason: str = ""
    is_rolling_back: bool = False
    protocol: int = 1
    sources: dict[str, Mark] = {}
    """What the host has accepted of each source; empty until it has started."""
    next_sources: dict[str, Mark] = {}
    """The sources of which the host has read a state that it has not accepted."""
    waits_for: WaitsFor = ""
    is_starting: bool = False
    """Whether the host has nothing to run yet, or only its trial."""
    health: str = ""
    """``failing``, ``unknown``, or ``pending`` from a restart or a reload by the
    rollout until the host has been stable. It is empty while the host is healthy."""
    has_failed_alone: bool = False
    """Whether the host has rolled back a version that stays released."""
    has_backlog: bool = False
    """Whether the host finishes an earlier version before ``next_sources``."""
    is_early: bool = False
    """Whether the host runs a change before its step, for lack of another."""
    is_last_serving: bool = False
    """Whether the host waits for a drained peer. Older releases would reject a record
    with another ``waits_for``."""
    drained_peers: tuple[str, ...] = ()
    """Some of the instances for which the last serving host waits."""
    is_reloading: bool = False
    """Whether a reload still waits for a secret from Vault, or for its restart."""

    @property
    def running_version(self) -> int | None:
        """The version that people see. A canary runs one that it has not accepted."""
        return self.next_version if self.status == "canary" else self.version

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the host has only just started, so that its child might yet crash."""
        return self.word != "applying" and self.health == "unknown"

    @property
    def is_unavailable(self) -> bool:
        """Whether the host is unhealthy, or has nothing to run."""
        return self.health == "failing" or (self.is_starting and bool(self.waits_for))

    @property
    def is_healthy(self) -> bool:
        """Whether the host has something to run, and its probes pass."""
        return not (self.health or self.is_unavailable)

    @property
    def is_serving(self) -> bool:
        """Whether the host has completed its start, and is healthy."""
        return self.is_healthy and not self.is_starting

    @property
    def is_older(self) -> bool:
        """Whether the host is of a release that runs changes before they are proven."""
        return self.protocol < PROTOCOL

    @property
    def word(self) -> str:
        """The status that people see. Programs get the more detailed ``status``."""
        return {"held": "waiting", "canary": "applying"}.get(self.status, self.status)

    @property
    def peers(self) -> str:
        """The names of the drained peers in parentheses, or ``""``."""
        names = ", ".join(self.drained_peers)
        return f" (drained: {names})" if names else ""

    @property
    def waiting(self) -> str:
        """A phrase such as ``waits for a slot``, or ``""``."""
        if self.is_last_serving:
            return f"waits for a drained peer, as the last serving host{self.peers}"
        verb = "waits to start, for" if self.is_starting else "waits for"
        return f"{verb} {_REASONS[self.waits_for]}" if self.waits_for else ""


def state_key(prefix: str) -> str:
    """Return the key of the state of the rollout at ``prefix``."""
    return f"{prefix}/{LOCK_KEY}"


def decode_state(pair: KVPair | None) -> State:
    """Decode a rollout's state; raise LockConflictError if the key holds other data."""
    if pair is None:
        return State(limit=1)
    try:
        state = msgspec.json.decode(pair.raw, type=State)
    except msgspec.MsgspecError:
        state = None
    if state is None or pair.flags != SEMAPHORE_FLAGS:
        raise LockConflictError(f"{pair.key} does not hold the state of a rollout")
    if state.version > pair.modify_index:
        # The key was imported from another cluster, whose indexes mean nothing here.
        return State(limit=state.limit, paused=state.paused)
    return state


def decode_host(prefix: str, pair: KVPair) -> HostRecord | None:
    """Return the record in ``pair``, or ``None`` unless it is a live host's."""
    if not pair.session or pair.key != f"{prefix}/{pair.session}":
        return None
    try:
        return msgspec.json.decode(pair.raw, type=HostRecord)
    except msgspec.MsgspecError:
        return None  # Another program contends for the semaphore.


def prefixes_of(session_names: Iterable[str], keys: Iterable[str] = ()) -> list[str]:
    """Return the KV prefixes of the rollouts that the named sessions take part in.

    A rollout without hosts is found by its ledger, if that is among ``keys``.
    """
    names = (name for name in session_names if name.startswith(SESSION_NAME))
    stored = {
        key.removesuffix(LEDGER_SUFFIX) for key in keys if key.endswith(LEDGER_SUFFIX)
    }
    named = {name.removeprefix(SESSION_NAME) for name in names}
    return sorted(filter(_is_readable, stored | named))


def _is_readable(prefix: str) -> bool:
    """Return whether the KV API accepts a prefix. Anyone can name a session."""
    parts = prefix.split("/")
    is_clean = parts[0] != ".pyconsul" and {"", ".", ".."}.isdisjoint(parts)
    return is_clean and prefix.isprintable()
