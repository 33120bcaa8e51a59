"""The registry of failing operations, from a failure to a token's finding."""

import asyncio
import random

import msgspec
import pytest
from doctor_findings import findings

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import parse
from pyconsul.http.routes.agent.diagnostics import visible_reports
from pyconsul.lib.operations import FAILING_MAX, Operation, OperationGroup, Registry
from pyconsul.serf.diagnostics import (
    REPORT_BYTES,
    AgentReport,
    FailingOperation,
    decode_report,
    encode_report,
)
from pyconsul.types.errors import ConsulError

BASE = {"acl": "deny", "gossip": "encrypted", "tls_missing": [], "cert_expiry": None}


class Clock:
    now = 1000.0

    def __call__(self):
        return self.now


def report(*operations):
    return AgentReport(
        **BASE, limits={}, suspected=[], entries=None, operations=operations
    )


@pytest.mark.parametrize("seed", range(20))
def test_only_lasting_failures_are_listed_and_a_success_clears_them(seed):
    rng, clock = random.Random(seed), Clock()
    registry = Registry(clock)
    streaks = {
        Operation(f"op{n % 3}", lifetime="owner", registry=registry): []
        for n in range(6)
    }
    listed = 0
    for _ in range(300):
        clock.now += rng.choice([0, 0, 0.1, 1, 6])
        operation = rng.choice(list(streaks))
        if rng.random() < 0.7:
            operation.failed("broken")
            streaks[operation].append(clock.now)
        else:
            operation.succeeded()
            streaks[operation].clear()
            assert operation.last_success == clock.now
        assert set(registry.failing()) == {
            each
            for each, times in streaks.items()
            if (len(times) > 2 and clock.now - times[0] >= 3)
            or (len(times) > 1 and times[-1] - times[0] >= 10)
        }
        listed += len(registry.failing())
    assert listed


def test_an_operation_on_demand_is_forgotten_when_nothing_uses_it():
    registry = Registry(clock := Clock())
    operation = Operation("lookup", lifetime="idle", registry=registry)
    operation.failed("broken", is_final=True)
    assert registry.failing() == [operation]
    clock.now += 601
    assert registry.failing() == []


def test_the_retry_loop_reports_until_it_succeeds_or_its_task_ends():
    async def scenario(recovers):
        registry = Registry(clock := Clock())
        registry.install()
        is_broken = True

        async def work():
            clock.now += 1
            if is_broken:
                raise ConsulError("broken")
            return 7

        task = asyncio.create_task(Operation("new").retry(work, lambda _: 0))
        for _ in range(10):
            await asyncio.sleep(0)
        assert [(op.name, op.error) for op in registry.failing()] == [("new", "broken")]
        if recovers:
            is_broken = False
            assert await task == 7
        else:
            task.cancel()
            await asyncio.wait([task])
        assert registry.failing() == []

    asyncio.run(scenario(recovers=True))
    asyncio.run(scenario(recovers=False))


def test_many_subjects_are_bounded_and_do_not_hide_another_operation():
    async def scenario():
        registry = Registry()
        registry.install()
        group = OperationGroup("a", "", "proxy")
        for number in range(600):
            group.failed(str(number), "x" * 400, is_final=True)
        Operation("z").failed("broken", is_final=True)
        failing = registry.failing()
        assert ([op.name for op in failing[:2]], len(failing)) == (["a", "z"], 17)
        assert len(failing[0].error) == 300
        for number in range(600):
            Operation(f"op{number}").failed("broken", is_final=True)
        assert len(registry.failing()) == FAILING_MAX

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "error",
    [
        "GET https://user:s3cr3t@vault.test/v1 failed",
        "GET /v1/kv?token=s3cr3t&dc=a failed",
        'line 3: token = "s3cr3t" }',
        '{"SecretID": "s3cr3t"}',
        "Authorization: Bearer s3cr3t",
        "bad token hvs.s3cr3tAAAAAAAAAAAAAAAAAAAA",
    ],
)
def test_credentials_reach_neither_the_record_nor_the_log(error, caplog):
    operation = Operation("op", "it failed", lifetime="owner")
    operation.failed(error)
    assert "it failed" in caplog.text
    assert "s3cr3t" not in operation.error + caplog.text


def test_a_repeated_error_is_logged_once_a_minute_and_so_is_flapping(caplog):
    clock = Clock()
    operation = Operation("op", "it failed", lifetime="owner", registry=Registry(clock))
    for second in range(150):
        clock.now += 1
        operation.failed("token 5a1f0c3e-0000-4000-8000-0123456789ab")
        assert operation.error == "token <hidden>"
        if second % 2:
            operation.succeeded()
    assert caplog.text.count("it failed") == 3


@pytest.mark.parametrize("seed", range(20))
def test_a_shortened_report_accounts_for_every_operation(seed):
    rng = random.Random(seed)
    rows = [
        FailingOperation(
            name=f"op{n % 4}",
            subject="é" * rng.randrange(30),
            error="語" * rng.randrange(300),
            failures=3,
            age=5,
        )
        for n in range(rng.randrange(4, 40))
    ]
    data = encode_report(report(*rows))
    short = decode_report(data)
    assert len(data) <= REPORT_BYTES
    assert len(short.operations) + short.more_operations == len(rows)
    assert {row.name for row in short.operations} == {row.name for row in rows}


@pytest.mark.parametrize(
    ("rules", "reveals", "is_shown"),
    [
        ("", "", True),
        ("", "service", False),
        ('service_prefix "" { policy = "read" }', "service", True),
        ('service_prefix "" { policy = "read" }', "service key", False),
        (
            'service_prefix "" { policy = "read" } service "db" { policy = "deny" }',
            "service",
            False,
        ),
        ('acl = "read"', "acl", True),
        ('acl = "read"', "unknown-resource", False),
    ],
)
def test_a_token_sees_details_only_if_it_reads_all_that_they_can_name(
    rules, reveals, is_shown
):
    rows = [
        FailingOperation(
            name="new", subject=f"db{n}", error="db", failures=3, age=9, reveals=reveals
        )
        for n in range(2)
    ]
    rules += ' agent "a" { policy = "read" }'
    authz = Authorizer(parse(rules), default_allow=False)
    reports = visible_reports({"a": report(*rows), "db": report(*rows)}, authz)
    assert (b"db" in msgspec.json.encode(reports)) == is_shown
    responses = {"status/leader": "", "operator/diagnostics": reports}
    shown = findings("operations", responses)
    assert [finding.nodes for finding in shown] == [("a",)] * (1 + is_shown)
    assert "The operation new" in shown[0].message
    assert ("To see the error" in shown[0].fix) != is_shown


@pytest.mark.parametrize("is_peer", [False, True])
def test_a_live_server_outside_raft_is_named(is_peer):
    names = ["s1", "s2", "s3"]
    voters = [{"Name": name, "Healthy": True, "Voter": True} for name in names[:2]]
    responses = {
        "status/leader": "127.0.0.1:8300",
        "operator/autopilot/health": {"FailureTolerance": 1, "Servers": voters},
        "operator/raft/configuration": {
            "Servers": [{"Node": name} for name in names[: 2 + is_peer]]
        },
        "agent/members": [
            {"Name": name, "Status": 1, "Tags": {"role": "consul"}} for name in names
        ],
    }
    shown = [finding.nodes for finding in findings("quorum", responses)]
    assert shown == ([] if is_peer else [("s3",)])
