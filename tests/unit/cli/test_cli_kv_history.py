"""The output of the commands for KV history, TTLs and paging."""

import pytest

ROOT = "/v1/kv-history"
BOUNDS = {"Prefix": "a/", "MaxVersions": 3, "MaxAge": "1h0m0s", "MaxBytes": 9000}


def test_a_history_is_enabled_listed_purged_and_disabled(agent, run):
    query = "max-versions=3&max-age=1h&max-bytes=9000"
    agent.answer(f"PUT {ROOT}/prefix/a/?{query}", BOUNDS)
    bounds = "-max-versions=3", "-max-age=1h", "-max-bytes=9000"
    assert run("kv", "history", "-enable", *bounds, "a/")[1] == (
        "Success! Keeping up to 3 earlier values per key for 1h0m0s under: a/\n"
    )
    agent.answer(f"GET {ROOT}/prefixes", [BOUNDS | {"Bytes": 405, "SinceIndex": 7}])
    row = run("kv", "history", "-prefixes")[1].splitlines()[1]
    assert row.split() == ["a/", "3", "1h0m0s", "9000", "405", "7"]
    agent.answer(f"DELETE {ROOT}/changes/a/?recurse", {"Purged": 2})
    assert run("kv", "history", "-purge", "-recurse", "a/")[1].endswith("purged: 2\n")
    agent.answer(f"DELETE {ROOT}/prefix/a/", True)
    assert run("kv", "history", "-disable", "a/")[1].endswith("history of: a/\n")


def test_a_diff_shows_values_and_names_the_unknown_ones(agent, run):
    new = {"Index": 8, "Flags": 0, "Value": "eA=="}
    differences = [
        {"Key": "a/1", "Old": None, "New": new, "Unknown": False},
        {"Key": "a/2", "Old": None, "New": None, "Unknown": True},
    ]
    agent.answer(f"GET {ROOT}/diff/a/?recurse&from=5&to=9", differences)
    assert run("kv", "diff", "-from=5", "-to=9", "-recurse", "a/")[1].splitlines() == [
        "--- a/1 (absent)",
        "+++ a/1 (index 8)",
        "@@ -0,0 +1 @@",
        "+x",
        "??? a/2 (the history no longer has its value)",
    ]


def test_a_rollback_prints_its_counts(agent, run):
    counts = {"Written": 2, "Deleted": 1, "Skipped": 4}
    agent.answer(f"PUT {ROOT}/rollback/a?at=5&skip-unknown", counts)
    assert run("kv", "rollback", "-at=5", "-skip-unknown", "a")[1] == (
        "Success! Rolled back a to 5: 2 written, 1 deleted, 4 skipped\n"
    )


def test_a_duration_warns_if_the_agent_cannot_resolve_it(agent, run, monkeypatch):
    monkeypatch.setattr("time.time_ns", lambda: 10**18)
    counts = {"Written": 2, "Deleted": 1, "Skipped": 0}
    agent.answer(f"PUT {ROOT}/rollback/a?at=2001-09-09T01:45:40Z", counts)
    status, _, error = run("kv", "rollback", "-at=1m", "a")
    assert (status, "this host's clock" in error) == (0, True), error


def test_an_agent_cannot_silently_ignore_a_ttl_or_a_page(agent, run):
    agent.answer("PUT /v1/kv/a?ttl=1h", True)
    status, _, error = run("kv", "put", "-ttl=1h", "a", "v")
    assert (status, "wrote a without one" in error) == (1, True)
    agent.answer("GET /v1/kv/?keys&separator=/&limit=1&after=a", ["a", "b", "c"])
    assert run("kv", "get", "-keys", "-limit=1", "-after=a")[1] == "b\n"


def test_a_rollback_names_locked_keys_and_fails_for_a_single_one(agent, run):
    counts = {"Written": 0, "Deleted": 0, "Skipped": 0, "Locked": 1}
    for query in ("a/b?at=5", "a/?recurse&at=5"):
        agent.answer(f"PUT {ROOT}/rollback/{query}", counts | {"LockedKeys": ["a/b"]})
    status, output, error = run("kv", "rollback", "-at=5", "a/b")
    assert (status, output, error.endswith("-force changes them: a/b\n")) == (
        1,
        "",
        True,
    )
    status, output, error = run("kv", "rollback", "-at=5", "-recurse", "a/")
    assert (status, error.endswith("-force changes them: a/b\n")) == (0, True)
    assert output.endswith("0 skipped, 1 locked\n")


def test_an_import_checks_all_ttls_before_it_writes(agent, run):
    data = '[{"key": "a", "ttl": "2d"}, {"key": "b", "ttl": "500ms"}]'
    status, _, error = run("kv", "import", data)
    assert (status, agent.asked) == (1, [])
    assert "the ttl of key b must be a duration from 1s" in error


@pytest.mark.parametrize(
    ("status", "body", "may_have_changed"),
    [
        (400, b"invalid index", False),
        (403, b"Permission denied", False),
        (None, b"", False),
        (500, b"No cluster leader", True),
        # The agent could not reach the leader, perhaps after the first batch.
        (500, b"the rollback may be incomplete; repeat it: connection refused", True),
    ],
)
def test_a_failed_rollback_says_whether_keys_may_have_changed(
    agent, run, status, body, may_have_changed
):
    agent.down = status is None
    agent.answer(f"PUT {ROOT}/rollback/a?at=5", body, status)
    exit_status, _, error = run("kv", "rollback", "-at=5", "a")
    assert exit_status == 1
    assert error.startswith("Error rolling back a: ")
    assert ("Some keys may have changed" in error) == may_have_changed
