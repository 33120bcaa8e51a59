"""KV history, TTLs, sessions and transactions agree with a model under disturbances.

Hypothesis chooses operations, disturbances and the kind of agent for each request, on
three servers and a client agent with ACLs. The guarantees:

- A confirmed write is never lost, and an interrupted one is atomic.
- Every kind of agent returns the model's keys, sessions and history.
- A key or session never expires before its TTL, and does expire after it.
- One wrong clock changes none of this, and no read by time.

``--scale`` sets the number of clusters, and ``MODEL_SEED`` selects other steps.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import os
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime

import polling
import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)
from kv_model import Entry, Keys, Model, Op, contents
from scale import scaled

from pyconsul.testing import KINDS, Agent, run_cluster
from pyconsul_client import ApiError, TransportError

EXAMPLES = scaled(2, 200, quick=1)
CLUSTER_S = 300
"""The time limit for the steps on one cluster, which take 25 s on an idle machine."""
PATIENCE_S = 60.0
CLOCK_MARGIN_S = 1.0
"""A server knows the others' clocks to within half a round trip."""
LONG_TTL = "1h0m0s"
SETTINGS = {
    "session_ttl_min": "100ms",
    "autopilot": {"cleanup_dead_servers": False, "server_stabilization_time": "1ms"},
}
NO_SESSION = "00000000-0000-0000-0000-000000000001"
PREFIX, MARK = "m/", "mark"
VERBS = (
    *("set", "set", "set", "cas", "lock", "lock", "unlock"),
    *("delete", "delete-cas", "delete-tree"),
)

kinds = st.sampled_from(KINDS)
keys = st.sampled_from(["m/a", "m/a/1", "m/a/2", "m/b"])
prefixes = st.sampled_from(["m/", "m/a/"])
numbers = st.integers(0, 30)


def drafts(*verbs: str):
    """An operation as (verb, key, has a TTL, has the current index, a number)."""
    return st.tuples(
        st.sampled_from(verbs), keys, st.booleans(), st.booleans(), numbers
    )


transactions = st.lists(
    drafts(*VERBS, "check-not-exists", "check-session"), min_size=1, max_size=3
)


def is_transient(error: Exception) -> bool:
    return not isinstance(error, ApiError) or error.status >= 500


def eventually(attempt):
    """Return the first true result, and retry while the cluster is unavailable."""
    for _ in polling.attempts(PATIENCE_S, 0.03):
        try:
            if last := attempt():
                return last
        except (ApiError, TransportError) as error:
            if not is_transient(error):
                raise
            last = error
    raise AssertionError(f"still {last!r} after {PATIENCE_S} s")


def retried(agent: Agent, method: str, path: str, body=None, token=None):
    """Send an idempotent request until it gets a response."""
    return eventually(lambda: [agent.request(method, path, body, token=token)])[0]


def text(encoded: str | None) -> str:
    return base64.b64decode(encoded or "").decode()


def parse(rows) -> Keys:
    return {
        row["Key"]: Entry(
            text(row["Value"]), row["Flags"], row.get("TTL", ""), row.get("Session", "")
        )
        for row in rows
        if row["Key"] != MARK
    }


def pick(items, number: int):
    return list(items)[number % len(items)]


class KvMachine(RuleBasedStateMachine):
    """Rules use no preconditions: a replay must draw the same steps on any timing."""

    def __init__(self) -> None:
        super().__init__()
        self.stack = contextlib.ExitStack()
        self.model = Model()
        self.serial = itertools.count(1)
        self.indexes: dict[str, int] = {}
        self.down: Agent | None = None

    @initialize()
    def start(self) -> None:
        self.cluster = self.stack.enter_context(
            run_cluster(
                3,
                1,
                settings=SETTINGS,
                token="root",
                process=True,
                election_timeout=0.4,
            )
        )
        self.settle()
        leader = self.cluster.leader
        node = {"Node": "app", "Address": "127.0.0.1"}
        retried(leader, "PUT", "/v1/catalog/register", node)
        retried(leader, "PUT", f"/v1/kv-history/prefix/{PREFIX}?max-versions=1000")
        self.create_session("leader", "release")
        self.create_session("leader", "delete")
        self.agrees()
        self.save_snapshot("leader")

    def teardown(self) -> None:
        self.stack.close()

    # -- observations

    def mark(self) -> int:
        """Commit a write after all earlier ones, and return its index."""
        body = [{"KV": {"Verb": "set", "Key": MARK, "Flags": next(self.serial)}}]
        reply = eventually(lambda: self.cluster.leader.request("PUT", "/v1/txn", body))
        return reply["Results"][0]["KV"]["ModifyIndex"]

    def observe(self, agent: Agent, mode: str = "consistent") -> tuple[Keys, set[str]]:
        rows = retried(agent, "GET", f"/v1/kv/?recurse&{mode}")
        self.indexes = {row["Key"]: row["ModifyIndex"] for row in rows}
        sessions = retried(agent, "GET", f"/v1/session/list?{mode}")
        return parse(rows), {session["ID"] for session in sessions}

    @invariant()
    def agrees(self) -> None:
        index = self.mark()
        assert self.observe(self.cluster.leader) == self.expected(self.model)
        self.model.points[index] = dict(self.model.keys)

    def expected(self, model: Model) -> tuple[Keys, set[str]]:
        return model.keys, set(model.sessions)

    def change(self, send, new: Model | None) -> None:
        """Send a write that must lead to ``new``, or fail if that is ``None``."""
        try:
            assert bool(send()) == (new is not None)
        except (ApiError, TransportError) as error:
            if not is_transient(error):
                raise
            # The outcome is unknown, so the invariant accepts either state.
            self.mark()
            if new and self.observe(self.cluster.leader) != self.expected(new):
                return
        self.model = new or self.model

    def settle(self) -> None:
        """Wait until the running servers vote and every running agent serves."""
        running = [agent for agent in self.cluster.agents if agent.running]
        ids = {
            retried(agent, "GET", "/v1/agent/self")["Config"]["NodeID"]
            for agent in running
            if agent.server
        }

        def all_vote() -> bool:
            raft = self.cluster.leader.request("GET", "/v1/operator/raft/configuration")
            return ids <= {peer["ID"] for peer in raft["Servers"] if peer["Voter"]}

        eventually(all_vote)
        index = self.mark()
        for agent in running:
            self.stale_rows(agent, index)
            retried(agent, "GET", f"/v1/kv/{MARK}?consistent")

    def stale_rows(self, agent: Agent, index: int):
        def caught_up():
            # A server that is still loading its state knows no token.
            with contextlib.suppress(ApiError):
                rows = agent.request("GET", "/v1/kv/?recurse&stale")
                return max(row["ModifyIndex"] for row in rows) >= index and rows

        return eventually(caught_up)

    # -- writes

    def op(self, draft, model: Model) -> tuple[Op, int]:
        """Return a drafted operation, and the index for its check-and-set."""
        verb, key, has_ttl, is_current, number = draft
        session = pick(self.model.sessions or [NO_SESSION], number)
        entry = Entry(
            f"v{next(self.serial)}",
            number % 2,
            LONG_TTL if has_ttl and verb in ("set", "cas", "lock", "unlock") else "",
            session if verb in ("lock", "unlock", "check-session") else "",
        )
        if "cas" not in verb:
            return Op(verb, key, entry), 0
        if key not in model.keys:
            return Op(verb, key, entry, is_current), 0 if is_current else 1
        # A client cannot know the index of a write in the same transaction.
        is_current = is_current and model.keys[key] == self.model.keys.get(key)
        return Op(verb, key, entry, is_current), self.indexes[key] if is_current else 1

    def send(self, agent: Agent, op: Op, index: int = 0, token=None) -> bool:
        entry = op.entry
        query = {
            "cas": f"cas={index}",
            "delete-cas": f"cas={index}",
            "lock": f"acquire={entry.session}",
            "unlock": f"release={entry.session}",
            "delete-tree": "recurse",
        }.get(op.verb, "")
        path = f"/v1/kv/{op.key}?{query}"
        if op.verb.startswith("delete"):
            return agent.request("DELETE", path, token=token)
        path += f"&flags={entry.flags}" + (f"&ttl={entry.ttl}" if entry.ttl else "")
        return agent.request("PUT", path, entry.value.encode(), token=token)

    @rule(kind=kinds, steps=st.lists(drafts(*VERBS), min_size=1, max_size=4))
    def write(self, kind: str, steps) -> None:
        for draft in steps:
            op, index = self.op(draft, self.model)
            agent = self.cluster.agent(kind)
            self.change(lambda: self.send(agent, op, index), self.model.after(op))  # noqa: B023
            self.agrees()

    def transaction(self, agent: Agent, steps):
        """Return a function that sends a transaction, and the state after it."""
        ops, body = [], []
        for draft in steps:
            op, index = self.op(draft, self.model.after(*ops) or self.model)
            entry = op.entry
            fields = {"Verb": op.verb, "Key": op.key, "Index": index}
            fields |= {"Value": base64.b64encode(entry.value.encode()).decode()}
            fields |= {"Flags": entry.flags, "Session": entry.session}
            body.append({"KV": fields | ({"TTL": entry.ttl} if entry.ttl else {})})
            ops.append(op)

        def send() -> bool:
            try:
                agent.request("PUT", "/v1/txn", body)
            except ApiError as error:
                if error.status == 409:
                    return False
                raise
            return True

        return send, self.model.after(*ops)

    @rule(kind=kinds, steps=transactions)
    def transact(self, kind: str, steps) -> None:
        self.change(*self.transaction(self.cluster.agent(kind), steps))

    @rule(kind=kinds, behavior=st.sampled_from(["release", "delete"]))
    def create_session(self, kind: str, behavior: str, ttl: str = "") -> None:
        name, agent = f"s{next(self.serial)}", self.cluster.agent(kind)
        body = {"Name": name, "Node": "app", "NodeChecks": [], "LockDelay": "0s"}
        body |= {"Behavior": behavior, "TTL": ttl}
        try:
            created = [agent.request("PUT", "/v1/session/create", body)]
        except (ApiError, TransportError) as error:
            if not is_transient(error):
                raise
            self.mark()
            listed = retried(agent, "GET", "/v1/session/list?consistent")
            created = [session for session in listed if session["Name"] == name]
        self.model.sessions |= {session["ID"]: behavior for session in created}

    @rule(kind=kinds, number=numbers)
    def destroy_session(self, kind: str, number: int) -> None:
        session = pick(self.model.sessions or [NO_SESSION], number)
        retried(self.cluster.agent(kind), "PUT", f"/v1/session/destroy/{session}")
        self.model = self.model.without_session(session)

    @rule(kind=kinds, number=numbers, prefix=prefixes, force=st.booleans())
    def roll_back(self, kind: str, number: int, prefix: str, force: bool) -> None:
        index = pick(self.model.points, -number)
        path = f"/v1/kv-history/rollback/{prefix}?recurse&at={index}"
        retried(self.cluster.agent(kind), "PUT", path + "&force" * force)
        self.model = self.model.rolled_back(index, prefix, force)

    # -- TTLs

    @rule(kind=kinds, key=keys, kill=st.booleans())
    def key_expires(self, kind: str, key: str, kill: bool) -> None:
        op = Op("set", key, Entry(f"v{next(self.serial)}", ttl="1s"))
        begun = time.monotonic()
        eventually(lambda: self.send(self.cluster.agent(kind), op))
        if kill:
            self.kill("leader")
        eventually(lambda: key not in self.observe(self.cluster.agent(kind))[0])
        assert time.monotonic() - begun >= 1.0, "the key expired early"
        self.model.keys.pop(key, None)

    @rule(kind=kinds, key=keys)
    def change_only_the_ttl(self, kind: str, key: str) -> None:
        old = self.model.keys.get(key, Entry("new"))
        op = Op("set", key, replace(old, ttl="" if old.ttl else LONG_TTL))
        eventually(lambda: self.send(self.cluster.agent(kind), op))
        self.model = self.model.after(op)

    @rule(kind=kinds, key=keys, has_ttl=st.booleans())
    def replace_ttl(self, kind: str, key: str, has_ttl: bool) -> None:
        """The replaced deadline passes during later steps, and must delete nothing."""
        agent = self.cluster.agent(kind)
        eventually(lambda: self.send(agent, Op("delete", key)))
        for ttl in ("1s", LONG_TTL if has_ttl else ""):
            op = Op("set", key, Entry(f"v{next(self.serial)}", ttl=ttl))
            eventually(lambda op=op: self.send(agent, op))
        self.model.keys[key] = op.entry

    @rule(kind=kinds, key=keys, behavior=st.sampled_from(["release", "delete"]))
    def session_expires(self, kind: str, key: str, behavior: str) -> None:
        begun, known = time.monotonic(), set(self.model.sessions)
        self.create_session(kind, behavior, ttl="500ms")
        for session in self.model.sessions.keys() - known:
            op = Op("lock", key, Entry(f"v{next(self.serial)}", session=session))
            agent, locked = self.cluster.agent(kind), self.model.after(op)

            def lock_and_expire(agent=agent, op=op, session=session) -> bool:
                try:
                    return self.send(agent, op)
                finally:
                    eventually(lambda: session not in self.observe(agent)[1])

            # The request fails if the session has already expired.
            self.model = self.model.without_session(session)
            self.change(lock_and_expire, locked and locked.without_session(session))
            assert time.monotonic() - begun >= 0.5, "the session expired early"

    # -- reads

    @rule(kind=kinds, mode=st.sampled_from(["", "consistent", "stale"]))
    def read(self, kind: str, mode: str) -> None:
        agent = self.cluster.agent(kind)
        if mode == "stale":
            assert parse(self.stale_rows(agent, self.mark())) == self.model.keys
        else:
            assert self.observe(agent, mode) == self.expected(self.model)

    @rule(kind=kinds, number=numbers, prefix=prefixes)
    def read_history(self, kind: str, number: int, prefix: str) -> None:
        agent, index = self.cluster.agent(kind), pick(self.model.points, -number)

        def get(route: str, query: str):
            path = f"/v1/kv-history/{route}/{prefix}?recurse&{query}"
            return retried(agent, "GET", path)

        def below(point: int):
            found = contents(self.model.points[point])
            return {key: one for key, one in found.items() if key.startswith(prefix)}

        assert contents(parse(get("entries", f"at={index}"))) == below(index)
        differing = {row["Key"] for row in get("diff", f"from={index}")}
        assert differing == self.model.changed_since(index, prefix)
        changes = get("changes", "")[::-1]
        for point in self.model.points:
            assert replayed(changes, point) == below(point)

    @rule(kind=kinds)
    def narrow_token(self, kind: str) -> None:
        leader, agent = self.cluster.leader, self.cluster.agent(kind)
        rules = 'key_prefix "m/a" { policy = "write" } key "mark" { policy = "read" }'
        token = eventually(lambda: leader.create_token(rules))
        visible = {k: e for k, e in self.model.keys.items() if k.startswith("m/a")}
        assert parse(retried(agent, "GET", "/v1/kv/?recurse", token=token)) == visible
        path = f"/v1/kv-history/changes/{PREFIX}?recurse"
        top = retried(agent, "GET", "/v1/kv/?keys&separator=/", token=token)
        assert top == [PREFIX] * bool(visible) + [MARK]
        assert "m/b" not in {c["Key"] for c in retried(agent, "GET", path, token=token)}
        with pytest.raises(ApiError, match="Permission denied"):
            retried(agent, "DELETE", f"/v1/kv/{PREFIX}?recurse", token=token)
        with contextlib.suppress(ApiError):  # A retry finds the token deleted.
            eventually(lambda: [leader.delete_token(token)])
        with pytest.raises(ApiError, match="ACL not found"):
            retried(agent, "PUT", "/v1/kv/m/a", b"late", token=token)

    # -- disturbances

    @rule(kind=st.sampled_from(["leader", "follower"]))
    def kill(self, kind: str) -> None:
        """One server stays down during the next steps."""
        self.recover()
        self.down = self.cluster.agent(kind)
        self.down.kill()
        self.settle()

    @rule()
    def recover(self) -> None:
        """Hypothesis repeats the first rule without arguments, so it must be cheap."""
        if self.down is not None:
            self.down.start()
            self.down = None
            self.settle()

    @rule(kind=kinds, steps=transactions, delay_ms=st.integers(0, 5))
    def kill_during_a_write(self, kind: str, steps, delay_ms: int) -> None:
        self.recover()
        send, new = self.transaction(self.cluster.agent(kind), steps)
        self.down = self.cluster.leader
        with ThreadPoolExecutor(1) as pool:
            outcome = pool.submit(send)
            time.sleep(delay_ms / 1000)
            self.down.kill()
        self.settle()
        self.change(outcome.result, new)

    @rule(kind=kinds, wipe=st.booleans())
    def restart(self, kind: str, wipe: bool) -> None:
        self.recover()
        self.cluster.agent(kind).restart(wipe=wipe)
        self.settle()

    @rule()
    def restart_all(self) -> None:
        self.cluster.power_cut()
        self.down = None
        self.settle()

    @rule(pause=st.booleans(), steps=transactions)
    def replace_a_running_leader(self, pause: bool, steps) -> None:
        """The old leader returns, and must not serve what it knew."""
        self.recover()
        old = self.cluster.leader
        if pause:
            old.pause()
        else:
            self.cluster.partition(old)
        self.mark()
        self.transact("leader", steps)
        old.resume()
        self.cluster.heal()
        assert self.observe(old, "") == self.expected(self.model)
        self.settle()

    @rule(
        kind=st.sampled_from(["leader", "follower"]),
        hours=st.sampled_from([-2, 2]),
        restart=st.booleans(),
    )
    def step_clock(self, kind: str, hours: int, restart: bool) -> None:
        """A server with a wrong clock leads. The invariant finds a key that expired."""
        self.recover()
        server = self.cluster.agent(kind)
        # Equal errors of two servers in quick succession would be a majority.
        seconds = hours * 3600 + 10 * next(self.serial)
        server.step_clock(seconds)
        if restart:
            server.restart()
            self.settle()
        own = retried(server, "GET", "/v1/agent/self")["Config"]["NodeID"]
        path = f"/v1/operator/raft/transfer-leader?id={own}"
        eventually(
            lambda: self.cluster.leader is server or not [server.request("POST", path)]
        )
        self.change_only_the_ttl("client", "m/b")
        time.sleep(CLOCK_MARGIN_S)
        moment, keys_then = datetime.now(UTC), contents(self.model.keys)
        time.sleep(CLOCK_MARGIN_S)
        self.write("client", [("set", "m/b", True, True, 0)])
        path = f"/v1/kv-history/entries/{PREFIX}?recurse&at={moment:%FT%T.%fZ}"
        for correction in (-seconds, 0):
            assert contents(parse(retried(server, "GET", path))) == keys_then
            server.step_clock(correction)

    @rule(kind=kinds)
    def save_snapshot(self, kind: str) -> None:
        data = eventually(self.cluster.agent(kind).save_snapshot)
        self.saved = data, self.model.copy()

    @rule(kind=kinds)
    def restore_snapshot(self, kind: str) -> None:
        data, model = self.saved
        eventually(lambda: [self.cluster.agent(kind).restore_snapshot(data)])
        self.model = model.copy()
        self.settle()


def replayed(changes, index: int) -> dict[str, tuple[str, int]]:
    """Return the keys that the listed changes up to an index leave."""
    found = {}
    for change in changes:
        if change["Index"] <= index and change["Operation"] == "set":
            found[change["Key"]] = text(change["Value"]), change["Flags"]
        elif change["Index"] <= index:
            found.pop(change["Key"], None)
    return found


@pytest.mark.timeout(CLUSTER_S * EXAMPLES)
def test_generated_steps_agree_with_the_model() -> None:
    run_state_machine_as_test(
        seed(int(os.environ.get("MODEL_SEED", "1")))(KvMachine),
        settings=settings(
            max_examples=EXAMPLES,
            stateful_step_count=scaled(8, 25),
            # Shrinking would start hundreds of clusters.
            phases=[Phase.generate],
            database=None,
            deadline=None,
            suppress_health_check=list(HealthCheck),
        ),
    )


@pytest.fixture
def machine():
    made = KvMachine()
    with made.stack:
        made.start()
        yield made


@pytest.mark.timeout(CLUSTER_S)
def test_every_rule_once(machine: KvMachine) -> None:
    """A short generated run can omit a rule, so this run has all of them."""
    put = [("set", "m/a/1", True, True, 0), ("set", "m/b", False, True, 1)]
    locks = [("lock", "m/a", False, True, 0), ("lock", "m/a/2", True, True, 1)]
    for step in (
        lambda: machine.write("client", put),
        lambda: machine.replace_ttl("follower", "m/b", False),
        lambda: machine.transact("follower", locks),
        lambda: machine.save_snapshot("client"),
        lambda: machine.narrow_token("client"),
        lambda: machine.destroy_session("client", 1),
        lambda: machine.key_expires("client", "m/a/1", True),
        lambda: machine.roll_back("follower", 4, "m/a/", False),
        lambda: machine.step_clock("follower", 2, True),
        lambda: machine.step_clock("leader", -2, False),
        lambda: machine.roll_back("client", -1, "m/", False),
        lambda: machine.roll_back("client", 0, "m/", True),
        lambda: machine.restore_snapshot("follower"),
        lambda: machine.kill_during_a_write("follower", put, 1),
        lambda: machine.restart("follower", True),
        lambda: machine.session_expires("leader", "m/b", "delete"),
        lambda: machine.replace_a_running_leader(True, put),
        lambda: machine.replace_a_running_leader(False, put),
        machine.restart_all,
    ):
        step()
        machine.agrees()
    for kind in KINDS:
        machine.read(kind, "stale")
        machine.read_history(kind, 9, PREFIX)


def test_a_difference_from_the_model_is_detected(machine: KvMachine) -> None:
    machine.write("leader", [("set", "m/a", True, True, 0)])
    written = machine.model.keys["m/a"]
    machine.model.keys["m/a"] = replace(written, ttl="")
    with pytest.raises(AssertionError):
        machine.agrees()
    # With the wrong TTL, the model would expect the key in the diff below.
    machine.model.keys["m/a"] = written
    machine.read_history("follower", 1, PREFIX)
    retried(machine.cluster.leader, "DELETE", "/v1/kv/m/a")
    with pytest.raises(AssertionError):
        machine.read_history("follower", 1, PREFIX)
