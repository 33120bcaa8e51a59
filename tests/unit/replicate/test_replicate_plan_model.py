"""The planner's decision for each key, on generated states, against a plain model."""

from random import Random

import pytest
from msgspec.structs import replace

from pyconsul_replicate.continuity import Position, discontinuity, newest_key_age
from pyconsul_replicate.model import (
    CONFLICT_DIR,
    LEADER_DIR,
    LOCK_FLAG,
    DestinationKey,
    Entry,
    Rules,
    parse_pair,
)
from pyconsul_replicate.origin import Origin
from pyconsul_replicate.plan import (
    Delete,
    KeyFilter,
    Plan,
    Write,
    delete_block_reason,
    delete_limit,
    plan,
    plan_changes,
)
from pyconsul_replicate.store import Identity, Status

ORIGIN, OTHER = Origin("dc1", "dc2"), Origin("dc3", "dc2")
NAMES = ["a", "b", "c", "d", "private/e", "f.tmp", "status/g", "leader", "unselected"]


class Case:
    def __init__(self, seed):
        random = self.random = Random(seed)
        self.rules = Rules(
            excludes=random.choice([(), ("src/private/",)]),
            patterns=random.choice([(), ("*.tmp",)]),
            status_dir=random.choice(["", "src/status", "/dst/status/"]),
            election_key=random.choice(["", "src/leader", "dst/leader"]),
            locks=random.choice(["skip", "warn", "copy"]),
            select=random.choice(["", 'Key != "src/unselected" and Flags != 1']),
            delete=random.random() < 0.8,
        )
        self.filter = KeyFilter(parse_pair("src/:dst/"), self.rules)
        self.has_tags = random.random() < 0.5
        self.filter.origin = ORIGIN if self.has_tags else None
        self.source = self.entries("src", [0, 0, 0, 1, LOCK_FLAG, OTHER.tagged(0)])
        copies = (
            [ORIGIN.tagged(0)] * 3 + [ORIGIN.tagged(1)] if self.has_tags else [0, 1]
        )
        self.destination = self.entries("dst", [*copies, 0, LOCK_FLAG])

    def entries(self, tree, flags):
        random = self.random
        keys = [f"{tree}/{name}" for name in NAMES] + [f"{tree}2/a"]
        return {
            key: Entry(
                key=key,
                modify_index=random.randrange(1, 99),
                flags=random.choice(flags),
                value=random.choice([None, "eA=="]),
                session=random.choice(["", "", "", "s"]),
            )
            for key in random.sample(keys, 6)
        }

    def name_of(self, key):
        """Return the key's name below its tree, or ``None`` if it is not replicated."""
        tree, _, name = key.partition("/")
        rules = self.rules
        is_skipped = {
            "private/e": rules.excludes,
            "f.tmp": rules.patterns,
            "status/g": rules.status_dir,
            "leader": rules.election_key,
        }.get(name)
        return None if is_skipped or tree not in ("src", "dst") else name

    def selects(self, name, flags):
        return not self.rules.select or (name != "unselected" and flags != 1)

    def is_copy(self, there):
        return not self.has_tags or ORIGIN.is_copy(there.flags)

    def writes(self, *, compares):
        wanted = Plan()
        for key, entry in self.source.items():
            if (name := self.name_of(key)) is None:
                continue
            there = self.destination.get(f"dst/{name}")
            if not self.selects(name, entry.flags):
                wanted.filtered_out.append(key)
                continue
            is_lock = entry.session or entry.flags == LOCK_FLAG
            if is_lock and self.rules.locks != "copy":
                wanted.locks.append(key)
            if is_lock and self.rules.locks == "skip":
                continue
            flags = ORIGIN.tagged(entry.flags) if self.has_tags else entry.flags
            if flags is None:
                wanted.copies.append(key)
            elif (
                compares
                and there
                and (there.flags, there.value) == (flags, entry.value)
            ):
                wanted.unchanged += 1
            elif there and not self.is_copy(there):
                wanted.foreign.append(there.key)
            elif there and there.session:
                wanted.locked.append(there.key)
            else:
                index = there.modify_index if there else 0
                wanted.writes.append(
                    Write(f"dst/{name}", entry.value or "", flags, index)
                )
        return wanted

    def orphans(self):
        """Yield the copies whose source is gone, with their names."""
        for key, there in self.destination.items():
            name = self.name_of(key)
            if name and f"src/{name}" not in self.source and self.is_copy(there):
                yield name, there


def test_a_full_pass():
    for seed in range(300):
        case = Case(seed)
        wanted = case.writes(compares=True)
        for name, there in case.orphans():
            flags = ORIGIN.untagged(there.flags) if case.has_tags else there.flags
            if not case.selects(name, flags):
                continue
            if there.session or (
                there.flags == LOCK_FLAG and case.rules.locks == "skip"
            ):
                wanted.locked.append(there.key)
            elif case.rules.delete:
                wanted.deletes.append(Delete(there.key, there.modify_index))
        wanted.absent = [
            key
            for key, there in case.destination.items()
            if case.is_copy(there) and f"src/{case.name_of(key)}" not in case.source
        ]
        planned = plan(case.filter, case.source.values(), case.destination)
        assert planned == wanted, seed
        assert planned.changes == len([*wanted.writes, *wanted.deletes])


def test_a_pass_over_changes():
    for seed in range(300):
        case = Case(seed)
        wanted = case.writes(compares=False)
        removed = [f"src/{name}" for name in NAMES if f"src/{name}" not in case.source]
        for _, there in sorted(case.orphans(), key=lambda pair: NAMES.index(pair[0])):
            if there.session:
                wanted.locked.append(there.key)
            elif case.rules.delete:
                wanted.deletes.append(Delete(there.key, there.modify_index))
        known = {
            key: DestinationKey(e.modify_index, bool(e.session), case.is_copy(e))
            for key, e in case.destination.items()
        }
        assert plan_changes(case.filter, case.source.values(), removed, known) == wanted


@pytest.mark.parametrize(
    ("pair", "key", "is_replicated"),
    [
        ("key:app", "app", True),
        ("key:app", "app/a", False),
        ("app", "app2", False),
        ("/", f"{LEADER_DIR}/a", False),
        ("/", f"{CONFLICT_DIR}/a", False),
        ("/", f"{CONFLICT_DIR}2", True),
    ],
)
def test_the_keys_that_a_mapping_covers(pair, key, is_replicated):
    assert KeyFilter(parse_pair(pair), Rules()).includes(key) == is_replicated


def test_the_default_limit_is_100_deletes_or_a_tenth():
    assert [delete_limit(Rules(), keys) for keys in (0, 1009, 1010)] == [100, 100, 101]
    assert delete_limit(Rules(max_deletes=0), 5000) == 0


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({}, ""),
        ({"deletes": 0, "source_keys": 0}, ""),
        ({"source_keys": 0}, 'the source "src/" is empty (no keys)'),
        ({"deletes": 101}, "the limit is 100 in one pass;"),
        ({"recent": 1}, "the limit is 100 in one pass, and there were 1 just before"),
        ({"recent": 10, "destination_keys": 1090}, ""),
    ],
)
def test_deletes_are_blocked_just_past_each_limit(change, reason):
    facts = {"deletes": 100, "source_keys": 1, "destination_keys": 500}
    facts |= change
    pair, rules = parse_pair("src/"), Rules()
    found = delete_block_reason(pair, rules, **facts)
    assert reason in found
    assert bool(found) == bool(reason)
    assert not delete_block_reason(
        pair, replace(rules, allow_mass_delete=True), **facts
    )


@pytest.mark.parametrize(
    ("stored", "now", "reason"),
    [
        (None, Position(7, "a", None), ""),
        (None, Position(6, "a", None), "went back from index 7 to 6"),
        (None, Position(7, "b", None), "is a different cluster"),
        (None, Position(7, "a", Identity("d", "r")), ""),
        (Identity("d"), Position(7, "a", None), ""),
        (Identity("d"), Position(7, "b", Identity("d")), ""),
        (Identity("", "r"), Position(7, "a", Identity("d", "r")), ""),
        (Identity("d"), Position(7, "a", Identity("e")), "is a different cluster"),
        (Identity("d"), Position(7, "a", Identity("d", "r")), "was restored"),
    ],
)
def test_each_sign_of_a_restore(stored, now, reason):
    found = discontinuity(Status(source_index=7, cluster="a", identity=stored), now)
    assert found.startswith(reason) if reason else not found


@pytest.mark.parametrize(
    ("seen_at", "passed_at", "watched_until", "age_s"),
    [
        (100, 0, 0, 900),
        (700, 200, 300, 300),
        (100, 800, 300, 200),
        (100, 200, 900, 100),
        (0, 0, 0, 1000),
        (None, 200, 300, 0),
        (100, 1050, 0, -50),  # The clock has stepped back.
    ],
)
def test_the_latest_time_gives_the_age(seen_at, passed_at, watched_until, age_s):
    assert newest_key_age(1000, seen_at, passed_at, watched_until) == age_s
