"""The doctor reports frequent elections and errors, but not routine maintenance."""

import random
import time

import pytest
from polling import eventually
from running_agent import RunningAgent, free_port
from scale import scaled

from pyconsul.agent import self_test
from pyconsul.doctor.checks import CHECKS
from pyconsul.doctor.cluster import Cluster
from pyconsul.doctor.findings import Thresholds
from pyconsul.http import server_errors
from pyconsul.testing import run_agent, run_cluster
from pyconsul_client.errors import ApiError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve


def messages(agent, *checks):
    options = resolve(agent.environ)
    cluster = Cluster(lambda path: request("GET", path, b"", options=options))
    limits = Thresholds(now=time.time())
    return [one.message for name in checks for one in CHECKS[name](cluster, limits)]


@pytest.mark.timeout(180)
@pytest.mark.parametrize("seed", range(scaled(1, 3)))
def test_stalling_leaders_are_reported_but_restarts_and_transfers_are_not(seed):
    rng = random.Random(seed)
    settings = {"autopilot": {"cleanup_dead_servers": False}}
    with run_cluster(3, settings=settings, process=True, election_timeout=1) as cluster:
        for server in rng.sample(cluster.servers, 3):
            server.restart()
            cluster.heal()
        for _ in range(4):
            cluster.transfer_leadership()
            cluster.heal()
        agent = rng.choice(cluster.servers)
        checks = "elections", "connections", "server-errors"
        eventually(lambda: messages(agent, *checks), lambda found: not found)
        for _ in range(4):
            (leader := cluster.leader).pause()
            assert cluster.leader is not leader
            leader.resume()
            cluster.heal()
        (message,) = eventually(lambda: messages(agent, "elections"))
        assert "unplanned leader elections in the last 30 minutes" in message


def test_dns_is_not_blamed_while_all_servers_are_in_maintenance(monkeypatch):
    monkeypatch.setattr(self_test, "MAX_AGE_S", 0)
    with run_agent() as agent:
        agent.request("PUT", "/v1/agent/maintenance?enable=true")
        agent.wait_for("/v1/health/state/critical", bool)
        assert not messages(agent, "dns")


def test_failing_logins_and_frequent_server_errors_are_reported(monkeypatch):
    monkeypatch.setattr(server_errors, "PERIOD_S", 1)
    settings = {"connect": {"enabled": False}}
    with run_agent(token="management-secret", settings=settings) as agent:
        config = {"Host": f"http://127.0.0.1:{free_port()}", "ServiceAccountJWT": "j"}
        method = {"Name": "pods", "Type": "kubernetes", "Config": config}
        agent.request("PUT", "/v1/acl/auth-method", method)

        def log_in(bearer):
            assert not messages(agent, "certificates")  # Its request gets status 500.
            body = {"AuthMethod": "pods", "BearerToken": bearer}
            with pytest.raises(ApiError):
                agent.request("POST", "/v1/acl/login", body, token="")

        log_in("")
        assert not messages(agent, "server-errors")
        (message,) = eventually(lambda: log_in("") or messages(agent, "server-errors"))
        assert message.startswith("POST /v1/acl/login returned status 500 for ")
        assert message.endswith("on node-1: missing jwt.")
        monkeypatch.setattr(server_errors, "QUIET_S", 0)
        assert not messages(agent, "server-errors", "operations")

        for _ in range(3):
            log_in("jwt")
        (message,) = eventually(lambda: messages(agent, "operations"))
        assert "login (auth_method=pods) fails" in message
        assert config["Host"] in message


def test_an_agent_that_got_no_cpu_time_reports_a_stall():
    with run_agent(process=True) as agent:
        agent.pause()
        time.sleep(0.3)
        agent.resume()
        path = "/v1/operator/diagnostics"
        eventually(lambda: agent.request("GET", path)["node-1"].get("HasStalled"))


def test_the_failures_of_a_leader_that_a_disk_write_elected_are_reported(tmp_path):
    flags = "-server", "-bootstrap-expect=1", f"-data-dir={tmp_path / 'data'}"
    agent = RunningAgent(tmp_path, *flags, '-hcl=primary_datacenter = "absent"')
    try:
        eventually(
            lambda: agent.run("doctor").stdout,
            lambda report: "operation replication" in report,
        )
    finally:
        agent.stop()
