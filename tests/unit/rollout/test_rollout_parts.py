"""The settings and records of rollouts, and the supervisor's drains and trials."""

from signal import SIGINT, SIGKILL, SIGTERM

import msgspec
import pytest

from pyconsul_client.errors import LockConflictError, SettingsError
from pyconsul_client.records import SEMAPHORE_FLAGS, KVPair
from pyconsul_envconsul.config import SCHEMA, Config
from pyconsul_support.settings import schema
from pyconsul_toolkit import common
from pyconsul_toolkit.rollout.driver import make_rules
from pyconsul_toolkit.rollout.shared.ledger import Failure, Shared
from pyconsul_toolkit.rollout.shared.records import decode_state
from pyconsul_toolkit.rollout.shared.stamps import KeySource, Mark, Memory
from pyconsul_toolkit.supervisor_rules import (
    DRAIN,
    EXIT,
    KILL_GROUP,
    SEND,
    SPAWN,
    ChildRules,
    Supervision,
)
from pyconsul_toolkit.vault.records import Request, Secret, is_credential
from pyconsul_toolkit.workload_settings import RolloutBlock


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("rollout { limit = 2 }", "rollout: lock is missing"),
        ('rollout { lock = "r" limit = "0%" }', "rollout.limit: expected at least 1"),
        ('rollout { lock = "r" limit = "101%" }', "rollout.limit: expected"),
        ('rollout { lock = "r" healthy { tcp = "80" } }', "tcp: expected HOST:PORT"),
        ('rollout { lock = "r" steps = [2, 1] }', "rollout.steps: expected growing"),
        ('rollout { lock = "r" steps = ["0%"] }', "rollout.steps: expected at least"),
        ('rollout { lock = "r" probe { query = "up" } }', "query and max together"),
        ('rollout { lock = "r" probe { max = "nan" } }', "max: expected a number"),
        ('rollout { lock = "r" templates = true }', "only pyconsul-template"),
        ('rollout { lock = "app/r" }', "outside the watched prefixes"),
        ('rollout { lock = "r" } restart_lock = "s"', "set only one"),
        ('rollout { lock = "r" } on_change = "exit"', "on_change must be"),
        ("register { port = 80 }", "register: name is missing"),
        ('register { name = "a" port = 65536 }', "register.port: expected a port"),
        ('register { name = "a" meta = "b" }', "register.meta: expected a block"),
        ('register { name = "a" check { http = "a" } }', "http: expected a URL"),
    ],
)
def test_an_invalid_block_is_named(text, message):
    def load():
        given = schema.load_text(f'prefix {{ path = "app" }} {text}', SCHEMA, "c.hcl")
        Config(common.load([], {}, given, SCHEMA), {}, direct=False)

    with pytest.raises((SettingsError, ValueError), match=message):
        load()


@pytest.mark.parametrize(
    ("keys", "steps"),
    [
        ({}, []),
        ({"canary": 9}, [(1, 9)]),
        ({"bake": 5}, [(1, 5)]),
        ({"promote": "manual"}, [(1, 0)]),
        ({"probe": {"command": "true"}}, [(1, 0)]),
        ({"probe": {"query": "errors"}}, [(1, 120)]),
        (
            {"probe": {"query": "errors"}, "steps": ["2"], "canary": 9},
            [(1, 9), (2, 120)],
        ),
        ({"steps": ["2", "10%"], "bake": 5}, [(2, 5), (20, 5)]),
        ({"steps": ["10%"], "bake": 5, "canary": 9}, [(1, 9), (20, 5)]),
        ({"steps": ["1", "10%"], "bake": 5, "canary": 9}, [(1, 9), (20, 5)]),
    ],
)
def test_the_settings_become_steps(keys, steps):
    rules = make_rules(RolloutBlock(keys), 0)
    assert [(step.hosts(200), step.bake_s) for step in rules.steps] == steps


@pytest.mark.parametrize(
    ("path", "data", "expected"),
    [
        ("database/static-creds/app", None, True),
        ("aws/static-creds/app", {"access_key": "a"}, True),
        ("db/roles/app", {"rotation_schedule": "0 * * * *", "ttl": 5}, True),
        ("ad/creds/app", {"username": "a", "current_password": "b"}, True),
        ("identity/oidc/token/app", {"token": "a", "ttl": 5}, True),
        ("kv/app", {"password": "a", "ttl": "1h"}, False),
        ("kv/static-creds/app", {"data": {}, "metadata": {"version": 1}}, False),
        ("kv/app", None, False),
    ],
)
def test_credentials_are_told_from_static_secrets(path, data, expected):
    secret = data and Secret(data=msgspec.Raw(msgspec.json.encode(data)))
    assert is_credential(Request(operation="read", path=path), secret) is expected
    assert is_credential(Request(operation="read", path=path), Secret(lease_id="l"))


def test_keys_of_single_hosts_do_not_give_each_host_an_attempt():
    bad = {"prefix:app/": Mark("bad")}
    failure = Failure(version=0, changed=bad | {"key:a": Mark("new")})
    marks = bad | {"key:b": Mark("new")}
    assert Shared().failed(failure).failure_of(marks, marks, 0) == failure


def test_a_version_changes_only_with_the_keys():
    known = None
    for indexes, read_index, version in [
        ({}, 7, 0),
        ({"a": 5, "b": 10}, 10, 10),
        ({"a": 5}, 20, 20),  # A deletion.
        ({"a": 5}, 5, 20),  # Its tombstone is discarded.
        ({}, 30, 30),
    ]:
        known = Memory().key_input(KeySource("", True), indexes, read_index, (), known)
        assert known.version == version


def test_the_state_of_another_cluster_blocks_nothing():
    value = b'{"Limit":1,"Number":3,"Version":900,"Halt":"failed"}'
    for index, blocks in [(901, True), (50, False)]:
        pair = KVPair(value=value, flags=SEMAPHORE_FLAGS, modify_index=index)
        assert decode_state(pair).blocks(40) is blocks


def test_a_key_with_other_data_is_not_overwritten():
    with pytest.raises(LockConflictError, match="does not hold the state"):
        decode_state(KVPair(key="a/.lock", value=b'{"Limit":1}'))


def running(**rules):
    core = Supervision(ChildRules(**rules))
    core.start()
    return core


def test_the_kill_timeout_starts_after_the_drain():
    core = running(drains=True, kill_timeout=30)
    assert core.changed(0, 0) == [(DRAIN, 0)]
    assert (core.tick(100), core.is_settled) == ([], False)
    assert core.drained(100) == [(SEND, SIGINT)]
    assert (core.tick(129), core.tick(130)) == ([], [(SEND, SIGKILL)])


def test_a_stop_during_the_drain_of_a_restart_shares_that_drain():
    core = running(drains=True)
    core.changed(0, 0)
    assert core.forward_signal(SIGTERM, 1) == []
    assert core.drained(5) == [(SEND, SIGTERM)]
    assert core.exited(0) == [(EXIT, 0)]


def test_a_reload_signal_needs_no_drain():
    assert running(drains=True, reload_signal=1).changed(0, 0) == [(SEND, 1)]


def test_a_child_that_exits_on_trial_waits_for_the_rollback():
    core = running()
    core.begin_trial()
    assert (core.exited(3), core.trial_exit) == ([(KILL_GROUP, 0)], 3)
    assert core.changed(1, 0) == [(SPAWN, 0)]
    assert core.end_trial(1) == []
    assert core.exited(3) == [(EXIT, 3)]


def test_an_exit_at_the_end_of_a_trial_is_not_lost():
    core = running()
    core.begin_trial()
    core.exited(3)
    assert core.end_trial(1) == [(EXIT, 3)]
