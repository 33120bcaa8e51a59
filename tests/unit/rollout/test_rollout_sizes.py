"""Hosts that read more sources than the records of a rollout can list."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from pyconsul_client.records import SEMAPHORE_FLAGS, KVPair
from pyconsul_toolkit.rollout.decision import decide, vouched
from pyconsul_toolkit.rollout.host.admission import Admission
from pyconsul_toolkit.rollout.host.numbering import Numbering
from pyconsul_toolkit.rollout.messages import Start
from pyconsul_toolkit.rollout.rules import Rules
from pyconsul_toolkit.rollout.shared.groups import SOURCES_BYTES_MAX, overlaps
from pyconsul_toolkit.rollout.shared.ledger import LEDGER_BYTES_MAX, Failure, Shared
from pyconsul_toolkit.rollout.shared.overview import Overview
from pyconsul_toolkit.rollout.shared.records import PROTOCOL, HostRecord
from pyconsul_toolkit.rollout.shared.stamps import Candidate, Input, Mark, stamp_of_keys
from pyconsul_toolkit.rollout.shared.verdict import judge

MANY = dict.fromkeys((f"key:app/{number}" for number in range(2000)), 1)


def read(name, index):
    stamp = stamp_of_keys([(name.partition(":")[2], index)] if index else [])
    return Input(Mark(stamp, index), f"value {index}")


def reading(indexes):
    reads = {name: read(name, index) for name, index in indexes.items()}
    return Candidate(None, reads, max(indexes.values()))


def at_start(shared, candidate, accepted=None):
    return decide(shared, candidate, accepted, is_start=True)


@pytest.mark.parametrize("seed", range(6))
def test_groups_fit_the_limit_and_change_with_each_member(seed):
    random, names = Random(seed), {}
    kinds = ["key:", "key:", "key@dc2:", "prefix:", "secret:"]
    while len(names) < 4000:
        widths = random.choices([1, 3, 40, 5000], k=random.randint(1, 4))
        path = "/".join(str(random.randrange(width)) for width in widths)
        names[random.choice(kinds) + path + random.choice(["", "/", ".é"])] = 1
    candidate = reading(names)
    assert len(msgspec.json.encode(candidate.marks)) <= SOURCES_BYTES_MAX
    members = candidate.members(candidate.inputs)
    owners = {
        n: source for source in candidate.inputs for n in members.get(source, [source])
    }
    assert owners.keys() == names.keys()
    assert all(
        name == source or overlaps(name, source) for name, source in owners.items()
    )
    assert reading(dict(reversed(names.items()))).inputs == candidate.inputs
    for name in random.sample(sorted(names), 3):
        changed = reading(names | {name: random.choice([0, 2])})
        assert changed.differences(candidate.inputs) == {owners[name]}
        assert changed.marks[owners[name]].stamp != candidate.marks[owners[name]].stamp


def test_a_hosts_own_key_stays_apart_from_100_000_shared_ones():
    keys = [f"config/app/{number % 1000}/{number}" for number in range(100_000)]
    marks = reading({f"key:{key}": 5 for key in (*keys, "config/hosts/a")}).marks
    assert "key:config/hosts/a" in marks
    assert marks["keys:config/app/"].stamp == stamp_of_keys((key, 5) for key in keys)


def test_a_failure_holds_hosts_whose_groups_include_their_own_keys():
    good, bad = (reading(MANY | {"key:app/a": 1, "key:app/0": i}) for i in (1, 7))
    shared = Shared().released(good.marks).failed(Failure(version=7, changed=bad.marks))
    other = MANY | {"key:app/b": 1, "key:app/0": 7}
    assert at_start(shared, reading(other)).waits_for == "failure"
    assert at_start(shared, reading(other | {"key:app/0": 8})).action == "try"


def test_keys_are_not_new_because_they_are_grouped_differently():
    few, many = reading({"key:app/0": 1}), reading(MANY)
    for first, second in ((few, many), (many, few)):
        assert at_start(Shared().released(first.marks), second).action == "try"
    assert at_start(Shared().released(many.marks), reading({"key:b": 1})).may_run


def test_a_running_host_releases_a_group_to_which_its_template_adds_a_key():
    running = reading(MANY)
    shared = Shared().released(running.marks)
    running.add("key:app/new", read("key:app/new", 9))
    new = reading(MANY | {"key:app/new": 9})
    assert at_start(vouched(shared, running, running), new).may_run
    later = Shared().released(reading(MANY | {"key:app/0": 8}).marks)
    assert vouched(later, running, running) == later


def test_hosts_start_after_their_own_keys_have_filled_the_ledger():
    def host(number, shared_index=1, own_index=1):
        own = {f"key:hosts/{number}/{each}": own_index for each in range(400)}
        return reading({"key:shared": shared_index, **own})

    shared = Shared()
    for number in range(20):
        start = Admission(
            Rules(), Numbering({}), None, None, is_reload=False, problem_of=lambda _: ""
        )
        records = start.next(shared, host(number), None).shared.records("r")
        assert len(records[-1][1]) <= LEDGER_BYTES_MAX
        pairs = (KVPair(key=k, value=v, flags=SEMAPHORE_FLAGS) for k, v, _ in records)
        shared = Shared.of("r", pairs)
        assert isinstance(start.next(shared, host(number), None), Start)
        assert at_start(shared, host(number + 1, shared_index=2)).action == "try"
    assert not shared.ledger.knows("key:hosts/0/0")
    assert at_start(shared, host(0, own_index=2), host(0).inputs).action == "try"


@pytest.mark.parametrize(
    ("own", "version", "state"),
    [
        (Mark("all", 3), 3, "complete"),
        (Mark("some", 9), 9, "complete"),
        (Mark("some", 4), 9, "running"),
        (Mark("some", 9), 4, "running"),
    ],
)
def test_a_wait_needs_a_groups_stamp_or_a_later_write_to_it(own, version, state):
    host = HostRecord(
        "a", "current", version, protocol=PROTOCOL, sources={"keys:": own}
    )
    assert (
        judge(Overview("r", Shared(), [host]), {"keys:": Mark("all", 5)}, 0).state
        == state
    )
