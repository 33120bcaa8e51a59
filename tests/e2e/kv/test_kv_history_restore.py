"""KV history returns no values for the period that a restore has undone."""

import time

import pytest

from pyconsul.testing import run_agent, run_cluster
from pyconsul.types.gotime import time_text
from pyconsul_client.errors import ApiError

ROOT = "/v1/kv-history"


def write(agent, value):
    """Return the write's Raft index, and a time at which the key has the value."""
    agent.request("PUT", "/v1/kv/app/db", value)
    [entry] = agent.request("GET", "/v1/kv/app/db")
    now = time_text(time.time_ns())
    time.sleep(0.002)  # An archive has its time in milliseconds.
    return entry["ModifyIndex"], now


def assert_value(agent, points, written):
    for at in points:
        [entry] = agent.request("GET", f"{ROOT}/entries/app/db?at={at}")
        assert entry["ModifyIndex"] == written[0]


def assert_undone(agent, points):
    for at in points:
        for method, path in (
            ("GET", f"entries/app/db?at={at}"),
            ("GET", f"diff/app/?recurse&from={at}"),
            ("PUT", f"rollback/app/?recurse&skip-unknown&at={at}"),
            *[("GET", f"point/app/db?at={at}")] * isinstance(at, str),
        ):
            with pytest.raises(ApiError, match="undid the writes after index"):
                agent.request(method, f"{ROOT}/{path}")


def test_undone_periods_outlast_restarts_and_later_restores():
    with run_cluster(1) as cluster:
        [agent] = cluster.servers
        agent.request("PUT", f"{ROOT}/prefix/app/")
        saved = write(agent, b"saved")
        archive = agent.save_snapshot()
        undone = write(agent, b"undone")
        agent.restore_snapshot(archive)
        restored_at = time_text(time.time_ns())
        later = write(agent, b"later")
        archive = agent.save_snapshot()
        lost = write(agent, b"lost")
        agent.restart()
        assert_undone(agent, undone)
        assert_value(agent, [*saved, restored_at, later[0] - 1], saved)
    with run_agent() as rebuilt:
        rebuilt.restore_snapshot(archive)
        assert_undone(rebuilt, [*undone, lost[1]])
        assert_value(rebuilt, saved, saved)
        assert_value(rebuilt, later, later)
