"""Clients of a simulated cluster that write down what they did and saw.

Each asks a random server, one request at a time; what has no answer counts as
unknown. A refusal for want of a leader says that nothing was done: then the
operation is left out, and had it happened all the same, a later read would not
fit the history. Keys change as time goes on, which keeps histories short.
"""

from __future__ import annotations

import itertools
import random
from asyncio import Future
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from linearizability import Op
from sim_network import EPOCH_NS

from pyconsul.types.errors import (
    BadRequestError,
    CommandError,
    ConsulError,
    NoLeaderError,
    PermissionDeniedError,
    missing_acl_record,
)
from pyconsul.types.kv.history import DiffQuery, Point, Retention, RetentionRequest
from pyconsul.types.messages import (
    KeyRequest,
    KVSRequest,
    RegisterRequest,
    Reply,
    SessionRequest,
    SessionSpecificRequest,
)
from pyconsul.types.records import DirEntry, Session

if TYPE_CHECKING:
    from cluster_sim import SimCluster, SimServer

TIMEOUT_S = 3.0
POLL_S = 0.2
KEY_S = 1.5
WAIT_NS = 400_000_000
MODES = ("", "", "", "consistent", "consistent", "blocking", "stale")
"""How keys are read; a blocking read, too, ends with what is there then."""
TTL_S = 0.6
NODE = "app"

REFUSED = "refused"
"""Nothing was done."""
UNSURE = "unsure"
"""Nobody knows."""
DENIED = "denied"
"""The token does not allow it, or does not exist."""
MISSING = "missing"
"""The ACL record to delete does not exist."""
INVALID = "invalid"
"""The request was rejected, for example because a server is too old for it."""
KEY_TTL_S = 1.0
NARROW_TOKEN = "bbbbbbbb-0000-0000-0000-00000000000a"
NARROW_ACCESSOR = "bbbbbbbb-0000-0000-0000-00000000000b"
NARROW_RULES = (
    'key_prefix "" { policy = "deny" } key_prefix "own/" { policy = "write" }'
)

Outcome = Reply | str
Then = Callable[[Outcome], None]


class Asking:
    """One request of a client to one server."""

    def __init__(
        self, cluster: SimCluster, server: SimServer, method: str, args: Any, then: Then
    ) -> None:
        self.cluster = cluster
        self.server = server
        self.method = method
        self.args = args
        self.then = then
        self.boots = server.machine.boots
        self.served = False
        self.over = False
        self.ends = cluster.clock.now + TIMEOUT_S
        self._later(lambda: server.machine.run(self._serve))
        cluster.clock.at(cluster.clock.now + POLL_S, self._watch)

    def _later(self, call: Callable[[], None]) -> None:
        clock = self.cluster.clock
        clock.at(clock.now + self.cluster.rng.expovariate(1 / 0.0005), call)

    def _serve(self) -> None:
        if self.server.machine.boots != self.boots or self.over:
            return
        self.served = True
        try:
            answer = self.server.serve(self.method, self.args)
        except ConsulError as error:
            self._answer(_outcome(error))
            return
        if isinstance(answer, Reply):
            self._answer(answer)
        else:
            answer.add_done_callback(self._done)

    def _done(self, done: Future[Reply]) -> None:
        if done.cancelled():
            return
        error = done.exception()
        if error is None:
            self._answer(done.result())
            return
        if not isinstance(error, ConsulError):
            self.cluster.checks.fail(f"{self.method} failed: {error!r}")
        self._answer(_outcome(error))

    def _answer(self, outcome: Outcome) -> None:
        self._later(lambda: self._end(outcome))

    def _end(self, outcome: Outcome) -> None:
        if not self.over:
            self.over = True
            self.then(outcome)

    def _watch(self) -> None:
        """Notice that the server is gone, or that it takes too long."""
        if self.over:
            return
        machine, clock = self.server.machine, self.cluster.clock
        gone = machine.boots != self.boots or not machine.up
        if gone:
            self._end(UNSURE if self.served else REFUSED)
        elif clock.now >= self.ends:
            self._end(UNSURE)
        else:
            clock.at(clock.now + POLL_S, self._watch)


def _outcome(error: BaseException) -> Outcome:
    if isinstance(error, CommandError):
        return Reply(False)
    if isinstance(error, NoLeaderError):
        return REFUSED
    if missing_acl_record(error):
        return MISSING
    if isinstance(error, PermissionDeniedError):
        return DENIED
    return INVALID if isinstance(error, BadRequestError) else UNSURE


class Client:
    """Works until ``stopped``; its operations are in ``history``."""

    def __init__(self, cluster: SimCluster, name: str, pause_s: float) -> None:
        self.cluster = cluster
        self.name = name
        self.history: list[Op] = []
        self.done = 0
        self.rejected = 0
        self.stopped = False
        self.idle = True
        self._pause_s = pause_s
        self._rng = random.Random(cluster.rng.random())
        self._values = itertools.count(1)

    def start(self) -> None:
        """Begin with the first operation."""
        self._pause()

    def work(self) -> None:
        """Do one operation, then ``self.next()``."""
        raise NotImplementedError

    def next(self) -> None:
        """Go on after a while."""
        self.idle = True
        self._pause()

    def _pause(self) -> None:
        clock = self.cluster.clock
        clock.at(clock.now + self._rng.expovariate(1 / self._pause_s), self._begin)

    def _begin(self) -> None:
        if not self.stopped:
            self.idle = False
            self.work()

    @property
    def now(self) -> float:
        return self.cluster.clock.now

    def ask(self, method: str, args: Any, then: Then) -> None:
        """Ask a random server."""
        server = self._rng.choice(self.cluster.servers)
        Asking(self.cluster, server, method, args, then)

    def record(self, op: Op, outcome: Outcome, result: Callable[[Reply], Any]) -> None:
        """Write an operation down, unless it was not made."""
        if outcome is REFUSED:
            return
        if isinstance(outcome, Reply):
            op.back = self.now
            op.result = result(outcome)
            self.done += 1
        elif op.kind == "get":
            return
        self.history.append(op)


class KvClient(Client):
    """Sets, cas and gets; all reads but stale ones must be linearizable.

    Stale reads may be old, but show only what somebody wrote.
    """

    def __init__(
        self, cluster: SimCluster, name: str, pause_s: float, written: set[str]
    ) -> None:
        super().__init__(cluster, name, pause_s)
        self._written = written
        self._seen = 0

    def work(self) -> None:
        key = f"k{int(self.now / KEY_S)}-{self._rng.randrange(2)}"
        chance = self._rng.random()
        if chance < 0.45:
            self._get(key, self._rng.choice(MODES))
        elif chance < 0.8:
            self._write(Op(key, "set", self._value(), self.now, client=self.name), 0)
        else:
            self._cas(key)

    def _value(self) -> str:
        value = f"{self.name}-{next(self._values)}"
        self._written.add(value)
        return value

    def _get(self, key: str, mode: str) -> None:
        args = KeyRequest(
            key=key,
            require_consistent=mode == "consistent",
            allow_stale=mode == "stale",
            min_query_index=self._seen if mode == "blocking" else 0,
            max_query_time=WAIT_NS if mode == "blocking" else 0,
        )
        op = Op(key, "get", None, self.now, client=self.name + mode)

        def then(outcome: Outcome) -> None:
            if mode != "stale":
                self.record(op, outcome, _value)
                if isinstance(outcome, Reply):
                    self._seen = outcome.index
            elif isinstance(outcome, Reply):
                seen = _value(outcome)
                if seen is not None and seen not in self._written:
                    self.cluster.checks.fail(f"nobody wrote {seen}")
            self.next()

        self.ask("KVS.Get", args, then)

    def _cas(self, key: str) -> None:
        op = Op(key, "get", None, self.now, client=self.name)

        def then(outcome: Outcome) -> None:
            self.record(op, outcome, _value)
            if not isinstance(outcome, Reply):
                self.next()
                return
            row = outcome.value
            index = row.record.modify_index if row is not None else 0
            arg = (_value(outcome), self._value())
            self._write(Op(key, "cas", arg, self.now, client=self.name), index)

        self.ask("KVS.Get", KeyRequest(key=key), then)

    def _write(self, op: Op, index: int) -> None:
        value = op.arg[1] if op.kind == "cas" else op.arg
        entry = DirEntry(key=op.key, value=value.encode(), modify_index=index)

        def then(outcome: Outcome) -> None:
            self.record(op, outcome, lambda reply: reply.value)
            self.next()

        self.ask("KVS.Apply", KVSRequest(op=op.kind, dir_ent=entry), then)


def _value(reply: Reply) -> str | None:
    row = reply.value
    return None if row is None else row.record.value.decode()


class LockClient(Client):
    """Takes and releases locks with sessions of its own."""

    def __init__(self, cluster: SimCluster, name: str, pause_s: float) -> None:
        super().__init__(cluster, name, pause_s)
        self._session = ""
        self._held = ""
        self._uses = 0

    def work(self) -> None:
        if not self._session:
            self._create()
        elif self._held:
            self._lock("release", self._held)
            self._held = ""
        elif self._uses >= 4:
            self._destroy()
        else:
            self._uses += 1
            self._lock("acquire", f"lock{int(self.now / KEY_S)}")

    def _create(self) -> None:
        args = SessionRequest(op="create", session=Session(node=NODE))

        def then(outcome: Outcome) -> None:
            if isinstance(outcome, Reply) and outcome.value:
                self._session = outcome.value
                self._uses = 0
            self.next()

        self.ask("Session.Apply", args, then)

    def _lock(self, kind: str, key: str) -> None:
        op = Op(key, kind, self._session, self.now, client=self.name)
        entry = DirEntry(key=key, session=self._session)
        name = "lock" if kind == "acquire" else "unlock"

        def then(outcome: Outcome) -> None:
            self.record(op, outcome, lambda reply: bool(reply.value))
            if kind == "acquire" and isinstance(outcome, Reply) and outcome.value:
                self._held = key
            elif kind == "acquire" and outcome is UNSURE:
                self._uses = 99
            self.next()

        self.ask("KVS.Apply", KVSRequest(op=name, dir_ent=entry), then)

    def _destroy(self) -> None:
        session, self._session = self._session, ""
        # It releases every lock the session may hold.
        keys = {op.key for op in self.history if op.arg == session}
        ops = [
            Op(key, "destroy", session, self.now, client=self.name)
            for key in sorted(keys)
        ]

        def then(outcome: Outcome) -> None:
            for op in ops:
                self.record(op, outcome, lambda _: True)
            self.next()

        args = SessionRequest(op="destroy", session=Session(id=session))
        self.ask("Session.Apply", args, then)


class TtlClient(Client):
    """Keeps a session with a TTL alive for a while, then lets it die.

    A session that was renewed in time must be there, whoever leads.
    """

    def __init__(self, cluster: SimCluster, name: str, pause_s: float) -> None:
        super().__init__(cluster, name, pause_s)
        self._session = ""
        self._alive_at = self._created_at = 0.0
        self._renewals = 0

    def work(self) -> None:
        if not self._session:
            self._create()
        elif self._renewals >= 20:
            self._session = ""
            self.next()
        else:
            self._renew()

    def _create(self) -> None:
        args = SessionRequest(
            op="create", session=Session(node=NODE, ttl=f"{int(TTL_S * 1000)}ms")
        )
        called = self.now

        def then(outcome: Outcome) -> None:
            if isinstance(outcome, Reply) and outcome.value:
                self._session = outcome.value
                self._alive_at = self._created_at = called
                self._renewals = 0
            self.next()

        self.ask("Session.Apply", args, then)

    def _renew(self) -> None:
        called = self.now
        args = SessionSpecificRequest(session_id=self._session)
        self._renewals += 1

        def then(outcome: Outcome) -> None:
            if isinstance(outcome, Reply):
                self.done += 1
                in_time = self.now - self._alive_at < TTL_S * 0.98
                if outcome.value:
                    self._alive_at = called
                elif in_time and not self.cluster.restored_since(self._created_at):
                    self.cluster.checks.fail(f"{self._session} ended before its TTL")
                else:
                    self._session = ""
            self.next()

        self.ask("Session.Renew", args, then)


class ExpiryClient(Client):
    """Writes a key with a TTL and reads it until it is gone, which is never early."""

    def __init__(self, cluster: SimCluster, name: str, pause_s: float) -> None:
        super().__init__(cluster, name, pause_s)
        self._key = ""
        self._written_at = 0.0

    def work(self) -> None:
        if self._key:
            self.ask("KVS.Get", KeyRequest(key=self._key), self._on_read)
            return
        key, self._written_at = f"{self.name}/{next(self._values)}", self.now

        def then(outcome: Outcome) -> None:
            self.rejected += outcome is INVALID
            if isinstance(outcome, Reply):
                self._key = key
            self.next()

        entry = DirEntry(key=key, ttl=int(KEY_TTL_S * 1e9))
        self.ask("KVS.Apply", KVSRequest(op="set", dir_ent=entry), then)

    def _on_read(self, outcome: Outcome) -> None:
        if isinstance(outcome, Reply) and outcome.value is None:
            cluster, age = self.cluster, self.now - self._written_at
            is_early = age < KEY_TTL_S * (1 - cluster.options.skew)
            if is_early and not cluster.restored_since(self._written_at):
                cluster.checks.fail(f"{self._key} expired after {age:.3f} s")
            self._key = ""
            self.done += 1
        self.next()


class LeaseClient(Client):
    """Writes keys whose TTL outlasts the run, and reads them, which must find them."""

    def __init__(self, cluster: SimCluster, name: str, pause_s: float) -> None:
        super().__init__(cluster, name, pause_s)
        self._keys: list[str] = []

    def work(self) -> None:
        is_new = not self._keys or self._rng.random() < 0.3
        key = (
            f"{self.name}/{next(self._values)}"
            if is_new
            else self._rng.choice(self._keys)
        )

        def then(outcome: Outcome) -> None:
            if isinstance(outcome, Reply):
                self.done += 1
                if is_new:
                    self._keys.append(key)
                elif outcome.value is None:
                    self.cluster.checks.fail(f"{key} expired early")
            self.next()

        if is_new:
            entry = DirEntry(key=key, ttl=3600 * 10**9)
            self.ask("KVS.Apply", KVSRequest(op="set", dir_ent=entry), then)
        else:
            self.ask("KVS.Get", KeyRequest(key=key), then)


class HistoryClient(Client):
    """Reads a key at true times when its value is known; only an error may differ.

    It reads only while some server has the right time.
    """

    MARGIN_S = 0.25
    """A server knows the others' clocks only to within half a round trip."""

    def __init__(self, cluster: SimCluster, name: str, pause_s: float) -> None:
        super().__init__(cluster, name, pause_s)
        self._is_enabled = False
        self._written: tuple[float, bytes] | None = None
        self._known: list[tuple[float, bytes]] = []

    def work(self) -> None:
        if not self._is_enabled:
            retention = Retention(prefix=f"{self.name}/", max_versions=1000)
            request = RetentionRequest(retention=retention)
            self.ask("KVS.HistoryConfigure", request, self._on_enabled)
        elif self._written is None or self.now > self._written[0] + 2 * self.MARGIN_S:
            self._write()
        elif self._known and any(
            not s.wall_clock.offset_ns for s in self.cluster.servers
        ):
            self._read(*self._rng.choice(self._known))
        else:
            self.next()

    def _on_enabled(self, outcome: Outcome) -> None:
        self._is_enabled = isinstance(outcome, Reply)
        self.next()

    def _write(self) -> None:
        if self._written is not None:
            self._known.append((self._written[0] + self.MARGIN_S, self._written[1]))
        self._written, value = None, b"%d" % next(self._values)

        def then(outcome: Outcome) -> None:
            self._written = (self.now, value) if isinstance(outcome, Reply) else None
            self.next()

        entry = DirEntry(key=f"{self.name}/key", value=value)
        self.ask("KVS.Apply", KVSRequest(op="set", dir_ent=entry), then)

    def _read(self, at: float, value: bytes) -> None:
        def then(outcome: Outcome) -> None:
            self.rejected += outcome is INVALID
            if isinstance(outcome, Reply):
                self.done += 1
                found = [d.old and d.old.value for d in outcome.value.differences]
                if found != [value]:
                    self.cluster.checks.fail(f"{found} at {at:.3f}, not {value!r}")
            self.next()

        point = Point(time=EPOCH_NS + round(at * 1e9))
        query = DiffQuery(key=f"{self.name}/key", old=point, old_only=True, limit=1)
        self.ask("KVS.Diff", query, then)


class NarrowClient(Client):
    """Writes with a token for one prefix, which works only there and until deleted."""

    def work(self) -> None:
        key, called = self._rng.choice(("own/key", "other/key")), self.now

        def then(outcome: Outcome) -> None:
            cluster, deletion = self.cluster, self.cluster.token_deletion
            is_deleted = called > deletion.end
            is_deleted &= not cluster.restored_since(deletion.begin)
            if isinstance(outcome, Reply) and (key != "own/key" or is_deleted):
                cluster.checks.fail(f"the narrow token wrote {key}")
            if outcome is DENIED and key == "own/key" and self.now < deletion.begin:
                cluster.checks.fail("the narrow token was denied its own key")
            self.rejected += outcome is DENIED and key == "own/key"
            self.done += outcome is DENIED or isinstance(outcome, Reply)
            self.next()

        args = KVSRequest(op="set", dir_ent=DirEntry(key=key), token=NARROW_TOKEN)
        self.ask("KVS.Apply", args, then)


def register_node(cluster: SimCluster, then: Then) -> None:
    """Register the node that sessions belong to."""
    server = cluster.leader() or cluster.servers[0]
    args = RegisterRequest(node=NODE, address="10.1.0.1")
    Asking(cluster, server, "Catalog.Register", args, then)
