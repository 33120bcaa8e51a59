"""KV history agrees with a model that keeps every state, or reports a gap."""

import asyncio
from random import Random

import pytest
from kv_histories import new_session, op, with_history
from scale import scaled

from pyconsul.state import commands
from pyconsul.state.store import StateStore
from pyconsul.state.tables import kv_versions
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.kv.history import (
    HistoryQuery,
    Point,
    PurgeRequest,
)
from pyconsul.types.messages import SessionRequest, TxnRequest
from pyconsul.types.records import Session

KEYS = [f"a/{folder}/{name}" for folder in "xyé" for name in "123"]


def random_op(random):
    key, value = random.choice(KEYS), b"%d" % random.randrange(4)
    return random.choices(
        [
            op("set", key, value),
            op("delete", key),
            op("delete-tree", key[: random.choice([0, 2, 4])]),
            op("check-index", key, modify_index=1),
        ],
        [20, 4, 2, 1],
    )[0]


@pytest.mark.parametrize("seed", range(scaled(2, 4, quick=1)))
@pytest.mark.parametrize("bounds", [{}, {"max_versions": 2}, {"max_bytes": 6000}])
def test_every_earlier_state_is_exact_or_unknown(seed, bounds, monkeypatch):
    monkeypatch.setattr("pyconsul.state.tables.kv_history.LARGE_DELETION", 2)
    monkeypatch.setattr("pyconsul.endpoints.kv.changes.FEW_KEYS", seed % 2 * 200)
    monkeypatch.setattr("pyconsul.state.tables.kv_history._SPARE_HINTS", 0)

    @with_history
    async def test(cluster):
        random, states, replica, log = Random(seed), {}, StateStore(), []
        apply = cluster.state.apply
        cluster.state.apply = lambda *entry: (log.append(entry), apply(*entry))[1]
        await cluster.put(KEYS[0], b"older")
        await cluster.enable(**{"max_versions": 100} | bounds)
        for step in range(80):
            await cluster.txn(*(random_op(random) for _ in range(random.randint(1, 3))))
            if bounds and step % 30 == 29:
                key = random.choice(["a/x/", KEYS[4]])
                purge = PurgeRequest(key=key, recurse=key.endswith("/"))
                await cluster.ask("KVS.HistoryPurge", purge)
            states[cluster.log.index] = cluster.values()
            if step % 20 == 5:  # Later writes extend the list that this read builds.
                await cluster.changes()
            if step == 35:
                snapshot = cluster.state.snapshot()
                log.clear()
        # A snapshot is written while later commands are applied.
        replica.restore(list(snapshot.chunks()))
        for entry in log:
            replica.apply(*entry)
        saved = b"".join(cluster.state.snapshot().chunks())
        assert b"".join(replica.snapshot().chunks()) == saved
        listed = await cluster.changes()
        cluster.state.restore([saved])

        history = cluster.state.kv_history.prefixes["a/"]
        assert history.size <= history.retention.max_bytes
        changes = await cluster.changes()
        assert changes == listed == await cluster.changes(limit=3)
        if not bounds:
            replayed = {}
            for change in sorted(changes, key=lambda c: (c.stamp.index, -c.count)):
                if change.operation == "set":
                    replayed[change.key] = change.value
                elif change.operation == "delete":
                    replayed.pop(change.key, None)
                else:
                    for key in [k for k in replayed if k.startswith(change.key)]:
                        del replayed[key]
            assert replayed == cluster.values()
        times = {change.stamp.index: change.stamp.time for change in changes}
        known = unknown = 0
        for index, values in states.items():
            for key in KEYS:
                result = await cluster.at(Point(index=index), key, False)
                if result and result[0].unknown:
                    unknown += 1
                    continue
                known += 1
                assert (result[0].old.value if result else None) == values.get(key)
            if index >= history.since.index:
                result = await cluster.at(Point(index=index))
                if not any(item.unknown for item in result):
                    assert {item.key: item.old.value for item in result} == values
                if times.get(index):
                    assert await cluster.at(Point(time=times[index])) == result
        assert known > 20
        assert bool(unknown) == bool(bounds)
        if not bounds:
            index = random.choice([*states])
            await cluster.roll_back(index)
            assert cluster.values() == states[index]

    test()


def test_a_point_that_a_restore_has_undone_has_the_values_of_the_snapshot():
    @with_history
    async def test(cluster):
        await cluster.enable()
        await cluster.put("a/b", b"saved")
        saved = b"".join(cluster.state.snapshot().chunks())
        await cluster.put("a/b", b"undone")
        index = cluster.log.index
        cluster.state.restore([saved])
        await cluster.put("a/b", b"later")
        await cluster.roll_back(index)
        assert cluster.values() == {"a/b": b"saved"}

    test()


def test_a_purge_removes_the_value_from_snapshots_and_blocks_a_rollback():
    @with_history
    async def test(cluster):
        await cluster.enable()
        await cluster.txn(op("set", "a/secret", b"hunter2"), op("set", "a/b", b"1"))
        index = cluster.log.index
        await cluster.txn(op("set", "a/secret", b"new"), op("set", "a/b", b"2"))
        assert b"hunter2" in b"".join(cluster.state.snapshot().chunks())
        reply = await cluster.ask("KVS.HistoryPurge", PurgeRequest(key="a/secret"))
        assert reply.value.purged == 1
        assert b"hunter2" not in b"".join(cluster.state.snapshot().chunks())
        with pytest.raises(BadRequestError, match=r'"a/secret".*nothing was rolled'):
            await cluster.roll_back(index)
        assert cluster.values()["a/b"] == b"2"
        result = await cluster.roll_back(index, skip_unknown=True)
        assert (result.written, result.skipped) == (1, 1)
        assert cluster.values() == {"a/b": b"1", "a/secret": b"new"}

    test()


def test_old_versions_expire():
    @with_history
    async def test(cluster):
        await cluster.enable(max_age=60 * SECOND)
        await cluster.put("a/b", b"1")
        await asyncio.sleep(100)
        await cluster.put("a/b", b"2")
        await asyncio.sleep(59)
        assert [change.value for change in await cluster.changes()] == [b"2", b"1"]
        await asyncio.sleep(3)
        assert [change.value for change in await cluster.changes()] == [b"2"]
        assert cluster.state.kv_history.prefixes["a/"].size == 0

    test()


def test_locks_are_not_versions_and_the_deletion_by_a_session_gets_a_time():
    @with_history
    async def test(cluster):
        await cluster.enable()
        await cluster.node()
        request = SessionRequest(
            op="create", session=Session(node="n1", behavior="delete")
        )
        session = (await cluster.ask("Session.Apply", request)).value
        await cluster.put("a/b")
        assert await cluster.put("a/b", op="lock", session=session)
        destroy = SessionRequest(op="destroy", session=Session(id=session))
        await cluster.ask("Session.Apply", destroy)
        await asyncio.sleep(0.01)
        deletion, write = await cluster.changes()
        assert (deletion.operation, write.operation) == ("delete", "set")
        assert deletion.stamp.time > write.stamp.time > 0

    test()


def test_an_interrupted_rollback_says_so_and_can_be_repeated():
    @with_history
    async def test(cluster):
        await cluster.enable()
        count = kv_versions.LARGE_DELETION + 100
        ops = [op("set", f"a/{number}", b"v") for number in range(count)]
        await cluster.log.propose(commands.encode_txn(TxnRequest(ops=ops)))
        index = cluster.log.index
        await cluster.put("", op="delete-tree")
        assert (await cluster.changes(limit=1000))[0].count == count
        propose, calls = cluster.log.propose, []

        def fail_second(command):
            calls.append(command)
            if len(calls) == 2:
                raise ConsulError("leadership lost")
            return propose(command)

        cluster.log.propose = fail_second
        with pytest.raises(ConsulError, match="incomplete: at least 250 of 600 keys"):
            await cluster.roll_back(index)
        assert (await cluster.roll_back(index)).written == 350
        assert len(cluster.values()) == count

    test()


def test_invalid_requests_name_the_problem():
    @with_history
    async def test(cluster):
        await cluster.put("b")
        await cluster.enable()
        for call, text in (
            (lambda: cluster.enable("a/b/"), 'overlaps "a/"'),
            (lambda: cluster.enable(max_versions=1001), "Invalid max-versions"),
            (lambda: cluster.changes("b", False), "not enabled .* -enable PREFIX"),
            (lambda: cluster.changes("a"), 'such as "a/"'),
            (lambda: cluster.changes(limit=1001), "Invalid limit"),
            (lambda: cluster.roll_back(1), "starts at index"),
            (lambda: cluster.roll_back(10**6), "the last Raft index is"),
        ):
            with pytest.raises(BadRequestError, match=text):
                await call()

    test()


@pytest.mark.parametrize("others", [0, kv_versions.LARGE_DELETION])
def test_a_write_and_a_deletion_in_one_transaction_end_with_the_deletion(others):
    @with_history
    async def test(cluster):
        await cluster.enable()
        ops = [op("set", f"a/{number}", b"1") for number in range(others + 1)]
        await cluster.log.propose(commands.encode_txn(TxnRequest(ops=ops)))
        await cluster.txn(op("set", "a/0", b"2"), op("delete-tree", "a/"))
        changes = await cluster.changes("a/0", False)
        assert [(c.operation, c.value) for c in changes] == [
            ("delete", b""),
            ("set", b"1"),
        ]
        assert changes[0].stamp.index == cluster.log.index
        assert changes[0].stamp.time

    test()


@pytest.mark.parametrize(("first", "second"), [(0, 9), (9, 0), (9, 5)])
def test_a_rollback_restores_the_ttl_of_an_unchanged_value(first, second):
    @with_history
    async def test(cluster):
        await cluster.enable()
        await cluster.put("a/b", ttl=first * SECOND)
        index = cluster.log.index
        for _ in range(2):  # The renewal is not a version.
            await cluster.put("a/b", ttl=second * SECOND)
            await asyncio.sleep(1)
        assert len(await cluster.changes()) == 2
        assert (await cluster.roll_back(index)).written == 1
        await asyncio.sleep(8)
        assert cluster.state.get_key("a/b").record.ttl == first * SECOND
        await asyncio.sleep(2)
        assert (cluster.state.get_key("a/b") is None) == bool(first)

    test()


def test_a_rollback_changes_held_keys_only_if_it_is_forced():
    @with_history
    async def test(cluster):
        await cluster.enable()
        session = await new_session(cluster)
        await cluster.put("a/old", b"1")
        index = cluster.log.index
        await cluster.put("a/free")
        for key in ("a/old", "a/new"):
            assert await cluster.put(key, b"2", op="lock", session=session)
        result = await cluster.roll_back(index)
        assert (result.written, result.deleted, result.locked) == (0, 1, 2)
        assert cluster.values() == {"a/old": b"2", "a/new": b"2"}
        result = await cluster.roll_back(index, force=True)
        assert (result.written, result.deleted, result.locked) == (1, 1, 0)
        assert cluster.values() == {"a/old": b"1"}
        assert cluster.state.get_key("a/old").record.session == session

    test()


def test_a_rollback_re_creates_an_ephemeral_key_only_if_it_is_forced():
    @with_history
    async def test(cluster):
        await cluster.enable()
        await cluster.node()
        create = SessionRequest(
            op="create", session=Session(node="n1", behavior="delete")
        )
        session = (await cluster.ask("Session.Apply", create)).value
        assert await cluster.put("a/b", b"1", op="lock", session=session)
        index = cluster.log.index
        destroy = SessionRequest(op="destroy", session=Session(id=session))
        await cluster.ask("Session.Apply", destroy)
        assert (await cluster.roll_back(index)).locked_keys == ["a/b"]
        assert cluster.values() == {}
        await cluster.roll_back(index, force=True)
        assert cluster.values() == {"a/b": b"1"}

    test()


@pytest.mark.parametrize("verb", ["set", "delete"])
def test_a_lock_that_overtakes_a_rollback_is_left_alone(verb):
    @with_history
    async def test(cluster):
        await cluster.enable()
        session = await new_session(cluster)
        await cluster.put("a/b", b"1")
        index = cluster.log.index
        await cluster.put("a/b", b"2", op=verb)
        propose = cluster.log.propose

        def lock_first(command):
            cluster.log.propose = propose
            lock = op("lock", "a/b", b"mine", session=session)
            propose(commands.encode_txn(TxnRequest(ops=[lock])))
            return propose(command)

        cluster.log.propose = lock_first
        assert (await cluster.roll_back(index)).locked == 1
        assert cluster.values() == {"a/b": b"mine"}

    test()


def test_a_page_looks_only_at_its_own_changes(monkeypatch):
    @with_history
    async def test(cluster):
        await cluster.enable()
        for first in range(0, 3000, 10):
            await cluster.txn(*(op("set", f"a/{first + n}") for n in range(10)))
        await cluster.ask("KVS.History", HistoryQuery(key="a/", recurse=True, limit=1))
        looked_at = []
        monkeypatch.setattr(
            "pyconsul.endpoints.kv.changes.written",
            lambda entry: looked_at.append(entry) or kv_versions.written(entry),
        )
        for after in ("", f"{cluster.log.index - 200}:a/"):
            await cluster.put("a/0", after.encode() + b".")
            query = HistoryQuery(key="a/", recurse=True, limit=50, after=after)
            assert len((await cluster.ask("KVS.History", query)).value.changes) == 50
        assert 100 <= len(looked_at) < 300

    test()


def test_the_list_of_changes_does_not_outgrow_the_history(monkeypatch):
    monkeypatch.setattr("pyconsul.endpoints.kv.changes.FEW_KEYS", 0)

    @with_history
    async def test(cluster):
        await cluster.enable(max_versions=1)
        await cluster.put("a/b")
        await cluster.changes()
        history = cluster.state.kv_history.prefixes["a/"]
        assert history.changes is not None
        for number in range(1100):
            await cluster.put("a/b", b"%d" % number)
        assert history.changes is None
        assert [change.value for change in await cluster.changes()] == [
            b"1099",
            b"1098",
        ]

    test()
