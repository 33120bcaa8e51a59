"""The KV history endpoints enforce the documented permissions, bounds and batches."""

import asyncio

import pytest
from endpoints_fakes import Cluster, run
from kv_histories import intercept, new_session, op, with_history, write
from msgspec.structs import astuple, replace

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.rules import parse
from pyconsul.endpoints.context import AclOptions
from pyconsul.endpoints.kv.history import HANDLERS
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
    InternalKeyError,
    PermissionDeniedError,
)
from pyconsul.types.kv.history import (
    DiffQuery,
    HistoryQuery,
    Point,
    PurgeRequest,
    Retention,
    RetentionRequest,
    RollbackRequest,
)
from pyconsul.types.messages import DCSpecificRequest, TxnResponse
from pyconsul.types.records import ClockReading, Stamp

READ_KEY, WRITE_KEY = 'key "a/" { policy = "read" }', 'key "a/" { policy = "write" }'
WRITE_TREE, OPERATOR = 'key_prefix "a/" { policy = "write" }', 'operator = "write"'


def token(*rules):
    return Authorizer(parse("\n".join(rules)), default_allow=False)


async def call(cluster, method, args, authz=ALLOW_ALL):
    reply = HANDLERS[f"KVS.{method}"](cluster.server, args, authz)
    return (await reply if isinstance(reply, asyncio.Future) else reply).value


def test_each_call_needs_all_of_its_permissions():
    @with_history
    async def test(cluster):
        await cluster.enable()
        now = Point(index=cluster.log.index)
        configure = RetentionRequest(retention=Retention(prefix="a/"))
        weaker = {
            READ_KEY: "",
            WRITE_KEY: READ_KEY,
            WRITE_TREE: WRITE_KEY,
            OPERATOR: 'operator = "read"',
        }
        for method, args, needed in (
            ("History", HistoryQuery(key="a/", limit=1), {READ_KEY}),
            ("Diff", DiffQuery(key="a/", limit=1, old=now), {READ_KEY}),
            ("Rollback", RollbackRequest(key="a/", at=now), {WRITE_KEY}),
            ("Rollback", RollbackRequest(key="a/", at=now, recurse=True), {WRITE_TREE}),
            ("HistoryPurge", PurgeRequest(key="a/"), {WRITE_KEY, OPERATOR}),
            (
                "HistoryPurge",
                PurgeRequest(key="a/", recurse=True),
                {WRITE_TREE, OPERATOR},
            ),
            ("HistoryConfigure", configure, {WRITE_TREE, OPERATOR}),
            ("HistoryPrefixes", DCSpecificRequest(), {'operator = "read"'}),
        ):
            await call(cluster, method, args, token(*needed))
            for rule in needed:
                authz = token(*needed - {rule}, weaker.get(rule, ""))
                with pytest.raises(PermissionDeniedError):
                    await call(cluster, method, args, authz)

    test()


@pytest.mark.parametrize("needs_list", [False, True])
def test_the_history_of_a_prefix_is_authorized_like_a_listing(needs_list):
    async def main():
        cluster = Cluster(acl=AclOptions(key_list_policy=needs_list))
        cluster.log.lead(True)
        enable = RetentionRequest(retention=Retention(prefix="a/"))
        await call(cluster, "HistoryConfigure", enable)
        await cluster.put("a/b")
        query = HistoryQuery(key="a/", recurse=True, limit=9)
        lister = token('key_prefix "a/" { policy = "list" }')
        assert len((await call(cluster, "History", query, lister)).changes) == 1
        if needs_list:
            with pytest.raises(PermissionDeniedError):
                await call(cluster, "History", query, token(READ_KEY))
        else:
            assert not (await call(cluster, "History", query, token())).changes
        cluster.server.stop()

    run(main)


def test_an_error_suggests_only_a_readable_prefix_below_the_requested_one():
    @with_history
    async def test(cluster):
        await cluster.enable()
        for key, recurse, authz, advice in (
            ("", True, ALLOW_ALL, 'such as "a/"'),
            ("a", False, ALLOW_ALL, "-enable PREFIX"),
            ("b", True, ALLOW_ALL, "-enable PREFIX"),
            ("a", True, token(), "-enable PREFIX"),
        ):
            query = HistoryQuery(key=key, recurse=recurse, limit=1)
            with pytest.raises(BadRequestError, match=advice):
                await call(cluster, "History", query, authz)

    test()


def test_bounds_have_the_documented_defaults_and_ranges():
    @with_history
    async def test(cluster):
        async def retention():
            [usage] = await call(cluster, "HistoryPrefixes", DCSpecificRequest())
            return usage.retention

        await cluster.enable()
        expected = await retention()
        assert astuple(expected)[:5] == ("a/", 20, 720 * HOUR, 256 * 2**20)
        for name, lowest, highest in (
            ("versions", 1, 1000),
            ("age", SECOND, 87_600 * HOUR),
            ("bytes", 1, 256 * 2**20),
        ):
            for value in (highest, lowest):
                await cluster.enable(**{f"max_{name}": value})
                expected = replace(expected, **{f"max_{name}": value})
                assert await retention() == expected
            for value in (lowest - 1 or -1, highest + 1):
                with pytest.raises(BadRequestError, match=f"Invalid max-{name}"):
                    await cluster.enable(**{f"max_{name}": value})
        disable = RetentionRequest(retention=Retention(prefix="a/"), disable=True)
        await call(cluster, "HistoryConfigure", disable)
        with pytest.raises(BadRequestError, match="not enabled for the prefix"):
            await call(cluster, "HistoryConfigure", disable)

    test()


def test_arguments_are_accepted_up_to_their_bounds():
    @with_history
    async def test(cluster):
        await cluster.enable()
        last = await write(cluster, op("set", "a/b"))
        query = DiffQuery(key="a/b", limit=1)
        for fields in (
            {"limit": 1000},
            {"after": "9" * 20},
            {"after": f"{last + 1}:z"},
        ):
            page = await call(cluster, "History", replace(query, **fields))
            assert len(page.changes) == 1
        await call(cluster, "Diff", replace(query, old=Point(index=last)))
        for method, fields, problem in (
            ("History", {"key": ""}, "Missing key name"),
            *(("History", {"limit": n}, "Invalid limit") for n in (0, 1001)),
            *(("History", {"after": a}, "Invalid after") for a in ("x", "٣", "9" * 21)),
            ("Diff", {"old": Point(index=last + 1)}, "the last Raft index"),
            ("Diff", {"new": Point(index=last + 1)}, "the last Raft index"),
            ("Diff", {"old": Point(index=-1)}, "either a Raft index or a time"),
            ("Diff", {"old": Point(time=-1)}, "either a Raft index or a time"),
            ("Diff", {"old": Point(index=1, time=1)}, "either a Raft index or a time"),
        ):
            with pytest.raises(BadRequestError, match=problem):
                await call(cluster, method, replace(query, **fields))
        with pytest.raises(BadRequestError, match="Missing at"):
            await cluster.roll_back()
        with pytest.raises(InternalKeyError):
            await cluster.changes(".pyconsul/a")

    test()


def test_a_purge_covers_all_selected_prefixes_below_it_and_reports_a_failure():
    @with_history
    async def test(cluster):
        for prefix in ("a/", "b/"):
            await cluster.enable(prefix)
            for value in (b"1", b"2", b"3"):
                await cluster.put(f"{prefix}key", value)
        for key, recurse in (("a", False), ("c", True)):
            with pytest.raises(BadRequestError, match=r"not enabled.*-enable PREFIX"):
                await call(
                    cluster, "HistoryPurge", PurgeRequest(key=key, recurse=recurse)
                )
        everything = PurgeRequest(recurse=True)
        assert (await call(cluster, "HistoryPurge", everything)).purged == 4
        intercept(cluster, None)
        with pytest.raises(ConsulError, match=r"purge is incomplete.*cannot purge"):
            await call(cluster, "HistoryPurge", everything)

    test()


def test_the_leader_writes_only_to_trim_and_does_so_within_a_second():
    @with_history
    async def test(cluster):
        await cluster.enable(max_age=10 * SECOND)
        history = cluster.state.kv_history.prefixes["a/"]
        await cluster.put("a/b")
        for value in (b"1", b"2"):
            await asyncio.sleep(0.25)
            await cluster.put("a/b", value)
            index = cluster.log.index
            await asyncio.sleep(9.9)
            assert (cluster.log.index, history.size) == (index, 404)
            await asyncio.sleep(1.1)
            assert (cluster.log.index, history.size) == (index + 1, 0)

    test()


def test_a_leader_whose_clock_has_not_settled_proposes_no_trim():
    @with_history
    async def test(cluster):
        await cluster.enable(max_age=HOUR)
        await cluster.put("a/b")
        time = cluster.server.clock.now_ns() - 2 * HOUR
        earlier_leader = Stamp(time=time, clock=ClockReading(id=1))
        index = await write(cluster, op("delete", "a/b", stamp=earlier_leader))
        await asyncio.sleep(3)
        assert cluster.log.index == index

    test()


@pytest.mark.parametrize(
    ("count", "text"), [(1, '"a/0" at'), (2, '"a/0" and 1 more keys at')]
)
def test_a_rollback_names_the_first_unknown_key_and_counts_the_others(count, text):
    @with_history
    async def test(cluster):
        await cluster.enable(max_versions=1)
        for value in (b"1", b"2", b"3"):
            await cluster.txn(*(op("set", f"a/{n}", value) for n in range(count)))
        index = cluster.log.index - 2
        with pytest.raises(BadRequestError, match=text):
            await cluster.roll_back(index)
        result = await cluster.roll_back(index, skip_unknown=True)
        assert astuple(result)[:5] == (0, 0, count, 0, 0)

    test()


@pytest.mark.parametrize(
    ("count", "size", "transactions"),
    [(250, 5, 1), (251, 5, 2), (3, 128 << 10, 1), (2, 256 << 10, 1), (2, 262_145, 2)],
)
def test_a_transaction_of_a_rollback_ends_at_250_keys_or_after_256_kib(
    count, size, transactions
):
    @with_history
    async def test(cluster):
        await cluster.enable()
        value = bytes(size - len("a/000"))
        index = await write(
            cluster, *(op("set", f"a/{n:03}", value) for n in range(count))
        )
        await cluster.put("a/", op="delete-tree")
        assert (await cluster.roll_back(index)).written == count
        assert cluster.log.index == index + 1 + transactions

    test()


def test_a_slow_rollback_returns_after_20_seconds_and_counts_its_changes(monkeypatch):
    monkeypatch.setattr("pyconsul.endpoints.kv.rollback._BATCH_KEYS", 1)

    @with_history
    async def test(cluster):
        await cluster.enable()
        index = cluster.log.index
        await write(cluster, *(op("set", f"a/{n}") for n in range(25)))
        propose = cluster.log.propose

        async def slowly(command):
            await asyncio.sleep(1)
            cluster.log.failures = int(len(cluster.values()) == 2)
            return await propose(command)

        cluster.log.propose = slowly
        assert astuple(await cluster.roll_back(index))[:5] == (0, 20, 0, 0, 5)
        with pytest.raises(ConsulError, match="at least 3 of 5 keys"):
            await cluster.roll_back(index)

    test()


def test_a_rollback_fails_if_its_transaction_keeps_failing():
    @with_history
    async def test(cluster):
        await cluster.enable()
        index = cluster.log.index
        await cluster.put("a/b")
        failed = await cluster.txn(op("get", "missing"))
        assert isinstance(failed, TxnResponse)
        for result, attempts, text in (
            (failed, 50, "other clients keep locking"),
            (None, 1, "unexpected transaction result"),
        ):
            proposals = intercept(cluster, result)
            with pytest.raises(ConsulError, match=f"at least 0 of 1 keys.*{text}"):
                await cluster.roll_back(index)
            assert len(proposals) == attempts

    test()


def test_a_rollback_restores_flags_and_keeps_the_lock_index():
    @with_history
    async def test(cluster):
        await cluster.enable()
        session = await new_session(cluster)
        for key in ("a/b", "a/c"):
            await cluster.put(key, flags=7)
        index = cluster.log.index
        for verb in ("lock", "unlock"):
            assert await cluster.put("a/b", op=verb, session=session)
        await cluster.put("a/c", op="delete")
        await cluster.roll_back(index)
        entries = [row.record for row in cluster.state.kv_list("a/").value]
        assert [(e.flags, e.lock_index) for e in entries] == [(7, 1), (7, 0)]

    test()
