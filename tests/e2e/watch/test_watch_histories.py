"""Handlers get the calls, input and environment that were recorded from Consul 1.20."""

import base64
import json
from itertools import zip_longest

import polling
import pytest
from differential.watches import RECORDINGS, WatchedCluster, generate
from running_agent import RunningAgent
from scale import scaled

FILES = sorted(RECORDINGS.glob("*.jsonl"))


def load(file):
    return [json.loads(line) for line in file.read_text().splitlines()]


def sort_events(recording):
    """Require the order of firing. Consul can reverse events of different lengths."""
    steps = [entry["step"] for entry in recording]
    fired = [text.encode() for step in steps if step[0] == "fire" for text in step[2:]]

    def position(call):
        return [fired.index(base64.b64decode(e["Payload"])) for e in call["input"]]

    for entry in recording:
        for watch, calls in entry["calls"].items():
            if watch.endswith(".event"):
                calls.sort(key=position)


def is_omitted(step, watch, call, earlier):
    """Return whether this is one of Consul's calls without news that we do not make."""
    if step == ["reload"]:
        return call in earlier
    # Consul also calls a handler again after any failed request.
    if step == ["restart"] and watch == "tool.event":
        return not call["input"]
    if step == ["elect"] or (step == ["restart"] and watch.startswith("tool.")):
        return call == earlier[-1]
    # Consul also reports a new order of a service's tags, which is random.
    return len(step) > 1 and watch.endswith(".services") and call == earlier[-1]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("file", FILES[: scaled(1, len(FILES))], ids=lambda f: f.stem)
def test_a_history_causes_the_same_calls_as_in_consul(file, tmp_path):
    recording = load(file)
    assert [entry["step"] for entry in recording] == generate(int(file.stem))
    sort_events(recording)
    expected, actual = {}, {}
    with WatchedCluster(RunningAgent, tmp_path) as cluster:
        for number, entry in enumerate(recording, 1):
            step = entry["step"]
            for watch, calls in entry["calls"].items():
                earlier = expected.setdefault(watch, [])
                earlier += [c for c in calls if not is_omitted(step, watch, c, earlier)]
            cluster.apply(step)
            # A surplus call that arrives late fails the comparison of a later step.
            for _ in polling.attempts(90, 0.05):
                for watch, calls in cluster.take_calls().items():
                    actual.setdefault(watch, []).extend(calls)
                if all(len(actual.get(w, ())) >= len(expected[w]) for w in expected):
                    break
            for watch in expected | actual:
                pairs = zip_longest(actual.get(watch, ()), expected.get(watch, ()))
                for ours, recorded in pairs:
                    assert ours == recorded, f"line {number}, {step}, {watch}"
