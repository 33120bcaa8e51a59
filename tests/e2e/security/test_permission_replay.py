"""Replays Consul's ACL decisions against a server and a client agent."""

import pytest
from polling import attempts
from recorded_decisions import (
    CONSUL,
    DIFFERENCES,
    expected,
    is_right,
    load,
    name_of,
    recordings,
    result_in,
    sample,
)
from replay_cluster import ReplayCluster
from scale import is_thorough

pytestmark = pytest.mark.timeout(1800 if is_thorough() else 600)


@pytest.fixture(params=recordings(), ids=lambda path: path.name.partition(".")[0])
def recording(request):
    return load(request.param)


@pytest.fixture
def cluster(recording, tmp_path):
    with ReplayCluster(recording, tmp_path) as started:
        started.start()
        yield started


def chosen(cases, tokens):
    return [(c, tokens) for c in cases] if is_thorough() else sample(cases, tokens)


def wrong_results(send, requests):
    results = ((case, token, send(case, token)) for case, token in requests)
    return [result for result in results if not is_right(*result)]


def described(wrong):
    return "\n".join(
        f"{name_of(case)}: {token} got {result!r}, not {expected(case, token)!r}"
        for case, token, result in wrong
    )


def test_writes_are_allowed_and_denied_as_recorded(recording, cluster):
    areas = {}
    for case in recording["writes"]:
        areas.setdefault(case["case"].split()[0], []).append(case)
    requests = [
        (case, token)
        for cases in areas.values()
        for case, tokens in chosen(cases, list(recording["tokens"]))
        # Denied writes come first, because they can share one set-up.
        for token in sorted(tokens, key=lambda t, c=case: expected(c, t) != "denied")
    ]
    wrong = wrong_results(cluster.write, requests)
    assert not wrong, described(wrong)


def test_reads_show_what_was_recorded(recording, cluster):
    cluster.prepare_reads()
    requests = [
        (case, token)
        for case, tokens in chosen(recording["reads"], [*recording["tokens"], "root"])
        for token in tokens
    ]
    wrong = wrong_results(cluster.read, requests)
    # Checks, coordinates and imports take a moment to arrive.
    for _ in attempts(60, 0.5):
        if not wrong:
            break
        wrong = wrong_results(cluster.read, [result[:2] for result in wrong])
    assert not wrong, described(wrong)


def test_each_difference_is_listed_and_differs_from_consul():
    recording = load(CONSUL)
    cases = {name_of(case): case for case in recording["writes"] + recording["reads"]}
    marked = {n for n, c in cases.items() if c.get("differs") not in (None, "fault")}
    assert marked <= DIFFERENCES.keys() <= cases.keys()
    for name, results in DIFFERENCES.items():
        for token in " ".join(results.values()).split():
            assert result_in(results, token) != result_in(cases[name]["consul"], token)
