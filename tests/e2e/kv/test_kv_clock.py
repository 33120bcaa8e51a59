"""A real server reports a clock step, and its flags accept days."""

import json
import subprocess
import sys
from pathlib import Path

from pyconsul.testing import run_agent


def test_a_step_is_logged_and_reported_and_durations_can_be_days():
    with run_agent(process=True) as agent:

        def run(*arguments):
            command = [Path(sys.executable).with_name("pyconsul"), *arguments]
            return subprocess.run(
                command, env=agent.environ, capture_output=True, text=True, check=False
            ).stdout

        assert "for 168h0m0s" in run("kv", "history", "-enable", "-max-age=7d", "a/")
        run("kv", "put", "-ttl=1d12h", "a/b", "v")
        assert agent.request("GET", "/v1/kv/a/b")[0]["TTL"] == "36h0m0s"
        for seconds in (7200, -7200):
            agent.step_clock(seconds)
            agent.request("PUT", f"/v1/kv/a/{seconds}", b"v")
        changes = json.loads(run("changes", "-since=1d", "-format=json"))
        assert {"a/b", "a/7200", "a/-7200"} <= {change["Name"] for change in changes}
        assert "the system clock jumped: by=-2h0m0s" in agent.log
        assert f"{agent.name} back by 2 hours" in run("doctor")
