"""A real server reports a clock step, and resolves durations on its own clock."""

import json
import subprocess
import sys
import urllib.request
from datetime import UTC, datetime
from pathlib import Path

import pytest
from polling import eventually

from pyconsul.testing import run_agent, run_cluster


def cli(agent, *arguments):
    command = [Path(sys.executable).with_name("pyconsul"), *arguments]
    return subprocess.run(
        command, env=agent.environ, capture_output=True, text=True, check=False
    )


def test_a_step_is_logged_and_reported_and_durations_can_be_days():
    with run_agent(process=True) as agent:

        def run(*arguments):
            return cli(agent, *arguments).stdout

        assert "for 168h0m0s" in run("kv", "history", "-enable", "-max-age=7d", "a/")
        run("kv", "put", "-ttl=1d12h", "a/b", "v")
        assert agent.request("GET", "/v1/kv/a/b")[0]["TTL"] == "36h0m0s"
        write = {"Verb": "set", "Key": "a/c", "TTL": "1d"}
        agent.request("PUT", "/v1/txn", [{"KV": write}])
        assert agent.request("GET", "/v1/kv/a/c")[0]["TTL"] == "24h0m0s"
        for seconds in (7200, -7200):
            agent.step_clock(seconds)
            agent.request("PUT", f"/v1/kv/a/{seconds}", b"v")
        changes = json.loads(run("changes", "-since=1d", "-format=json"))
        assert {"a/b", "a/7200", "a/-7200"} <= {change["Name"] for change in changes}
        assert "the system clock jumped: by=-2h0m0s" in agent.log
        assert f"{agent.name} back by 2 hours" in run("doctor")


@pytest.mark.parametrize("seconds", [3600, -3600])
def test_durations_do_not_use_the_clock_of_the_cli_or_the_client_agent(seconds):
    with run_cluster(1, 1, settings={"ui_config": {"enabled": True}}) as cluster:
        server, client = cluster.agents
        server.request("PUT", "/v1/kv-history/prefix/a/")
        server.request("PUT", "/v1/kv/a/b", b"old")
        server.kill()
        server.step_clock(seconds)
        server.start()
        client.wait_for("/v1/kv/a/b", seconds=60)
        for key in ("a/b", "a/kept"):
            server.request("PUT", f"/v1/kv/{key}", b"new")

        def roll_back(at):
            result = cli(client, "kv", "rollback", f"-at={at}", "-recurse", "a/")
            rows = server.request("GET", "/v1/kv/a/?recurse")
            assert [row["Value"] for row in rows] == ["bmV3", "bmV3"]
            return result.stdout + result.stderr

        assert "0 written, 0 deleted" in roll_back("1ms")
        assert "ambiguous" in roll_back("59m")
        assert "ambiguous" in roll_back(f"{datetime.now(UTC):%FT%T.%fZ}")
        changes = cli(client, "changes", "-since=5m")
        assert "key a/kept" in changes.stdout
        assert "all times are on the server's clock" in changes.stderr
        url = f"{client.environ['CONSUL_HTTP_ADDR']}/ui/dc1/changes?range=1h"
        with urllib.request.urlopen("http://" + url.removeprefix("http://")) as page:
            assert b"a/kept" in page.read()


def test_a_step_back_while_a_server_was_stopped_is_reported():
    with run_cluster(1) as cluster:
        [server] = cluster.servers
        server.request("PUT", "/v1/kv/a", b"1")
        server.request("PUT", "/v1/agent/leave")  # This saves the change history.
        eventually(lambda: "Exit code" in server.log)
        server.step_clock(-7300)
        server.start()
        eventually(lambda: "went back while the server was stopped" in server.log)
        assert f"{server.name} back by 2 hours" in cli(server, "doctor").stdout
