"""The overview of a cluster that has just started."""

import httpx


def test_the_overview_shows_the_first_failure_and_the_users_changes(agents):
    agent = agents("-dev", "-hcl=disable_remote_exec = false")
    check = {"TTL": "1h", "CheckID": "ttl"}
    agent.put("/v1/agent/service/register", {"Name": "web", "Check": check})
    agent.eventually("/v1/health/checks/web", bool)
    agent.put("/v1/agent/check/fail/ttl?note=refused")
    agent.eventually("/v1/health/checks/web", lambda checks: checks[0]["Output"])
    agent.put("/v1/kv/app/limit", b"1")
    assert agent.run("exec", "-node=n1", "true").returncode == 0

    def page(path):
        url = f"http://127.0.0.1:{agent.ports['http']}/ui/dc1/{path}"
        return httpx.get(url, trust_env=False, timeout=60).raise_for_status().text

    overview = page("overview")
    assert "refused" in overview
    assert "app/limit" in overview
    assert "_rexec" not in overview
    assert "_rexec" in page("changes")
    assert "Health in the last 5 minutes" in overview
    assert "Health in the last 24 hours" in page("overview?range=24h")
    assert "Load in the last 15 minutes" in page("cluster?range=15m")
