"""Recorded logs of earlier releases replay to the state that those releases had.

A failure means that a change has altered the effect of an existing log entry. Do not
record the histories again: see ``docs/design/log-rules.md``.
"""

from __future__ import annotations

import lzma
from dataclasses import fields, replace
from functools import cache
from pathlib import Path

import msgpack
import pytest

from pyconsul.state import commands
from pyconsul.state.rules.versions import LATEST, RULES
from pyconsul.state.snapshot_inspect import plain, records
from pyconsul.state.store import StateStore

RECORDINGS = sorted((Path(__file__).parents[2] / "data" / "histories").glob("*.xz"))


@cache
def load(path):
    return msgpack.unpackb(lzma.decompress(path.read_bytes()))


def outcome(result):
    failed = isinstance(result, Exception) or getattr(result, "errors", None)
    return "!" if failed else "-" if result is False else "+"


def without_zeros(value):
    """Drop zero values, so that a field added in a later release is no difference."""
    if isinstance(value, dict):
        items = ((key, without_zeros(inner)) for key, inner in value.items())
        return {key: inner for key, inner in items if inner}
    return list(map(without_zeros, value)) if isinstance(value, list) else value


def contents(chunks):
    found = []
    for record in records(chunks):
        text = f"{record.name} {without_zeros(plain(record))}"
        # The names in the index table are case-insensitive.
        found.append(text.lower() if record.name == "Index" else text)
    return sorted(found)


def store_with(rules):
    store = StateStore()
    store.start_with(rules)
    return store


def replay(history, rules):
    store = store_with(rules)
    numbered = enumerate(history["commands"], 1)
    return store, "".join(outcome(store.apply(*entry)) for entry in numbered)


def test_every_version_of_the_rules_has_a_recording():
    assert {load(path)["rules"] for path in RECORDINGS} == RULES.keys()


@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.stem)
@pytest.mark.parametrize(
    "part", [slice(3), pytest.param(slice(3, None), marks=pytest.mark.long)]
)
def test_a_recorded_log_gives_the_recorded_state(path, part):
    recording = load(path)
    rules = RULES[recording["rules"]]
    for seed, history in list(enumerate(recording["histories"]))[part]:
        expected = contents([history["snapshot"]])
        store, outcomes = replay(history, rules)
        assert outcomes == history["outcomes"], f"seed {seed}"
        assert contents(store.snapshot().chunks()) == expected, f"seed {seed}"

        # Switching to the latest rules changes no record, even if it is rejected.
        conflicts = store.case_conflicts(LATEST)
        store.apply(len(outcomes) + 1, commands.encode_log_rules(LATEST.version))
        assert store.rules is (rules if conflicts else LATEST), f"seed {seed}"
        assert contents(store.snapshot().chunks()) == expected, f"seed {seed}"


def differs(history, rules):
    store, outcomes = replay(history, rules)
    if outcomes != history["outcomes"]:
        return True
    return contents(store.snapshot().chunks()) != contents([history["snapshot"]])


@pytest.mark.parametrize("version", sorted(RULES)[:-1])
def test_a_recording_exercises_every_rule_that_the_next_version_changed(version):
    recording = next(one for one in map(load, RECORDINGS) if one["rules"] == version)
    rules, following = RULES[version], RULES[version + 1]
    for name in {field.name for field in fields(rules)} - {"version"}:
        if getattr(rules, name) != getattr(following, name):
            changed = replace(rules, **{name: getattr(following, name)})
            assert any(differs(one, changed) for one in recording["histories"]), name
