"""The guide to remote execution restarts the application under traffic."""

import polling

from .manual import adapted, code

PAGE, RECIPES = "use/exec.md", "use/deployments.md"


def invocations(dc, unit="envconsul@web"):
    return [host.run(f"systemctl show -P InvocationID {unit}") for host in dc.clients]


def restarted(dc, before, unit="envconsul@web"):
    return [old != new for old, new in zip(before, invocations(dc, unit), strict=True)]


def test_exec_restarts_a_service_without_failed_requests(dc):
    dc.is_reusable = False
    with dc.procedure(RECIPES, "Prepare the hosts") as (enable,):
        dc.run(enable)
    agents, policy, token = code(PAGE, "ACL policy")
    dc.admin.write("exec-policy.hcl", policy)
    dc.run(agents + token)
    unlisted = "fails pyconsul exec -token-file=exec.token -service-name=web id"
    assert "exit code 126" in dc.run(unlisted)

    before = invocations(dc)
    with dc.procedure(PAGE, "Rolling restart") as (rolling,):
        output = dc.run(rolling)
        assert ("2 node(s): 2 ok" in output, "Warning" in output) == (True, False)
    assert restarted(dc, before) == [True, True]

    before = invocations(dc)
    title = "Repair a node without an instance"
    with dc.procedure("../reference/exec.md", title) as (repair,):
        for host in dc.clients:
            host.run("sed -i.good 's/return /return status 500 /' /etc/web.cfg")
        restart = adapted(rolling.strip(), {" sudo": " -health-timeout=45s sudo"})
        output = dc.run(f"{restart} 2>&1 || echo status $?")
        assert "2 node(s): 1 unhealthy, 1 skipped" in output
        assert output.endswith("status 2\n")
        assert restarted(dc, before) == [True, False]
        for host in dc.clients:
            host.run("mv /etc/web.cfg.good /etc/web.cfg")
        assert "c1: healthy and resumed" in dc.run(repair)
        assert "exec:" not in dc.run("pyconsul override list")
        dc.traffic.settle()

    before = invocations(dc, "pyconsul")
    with dc.procedure(RECIPES, "Restart the agents") as (agents,):
        assert "2 node(s): 2 ok" in dc.run(agents)
    assert restarted(dc, before, "pyconsul") == [True, True]

    before = invocations(dc)
    with dc.procedure(RECIPES, "Deploy by event") as (deploy,):
        dc.run(deploy)
        journal = "journalctl -u pyconsul-watch@deploy"
        polling.until(
            lambda: "node(s):" in dc.hosts["c2"].run(journal), seconds=300, pause=2
        )
        assert "2 node(s): 2 ok" in dc.hosts["c2"].run(journal)
    assert restarted(dc, before) == [True, True]
