"""Turning off ``enable_script_checks`` on a client agent with ACLs."""

import json
from contextlib import closing

import polling
from restart_site import Site, finish

CHECK = {"ID": "team", "Name": "t", "ServiceID": "web", "Args": ["true"]}


def test_a_forbidden_check_stops_a_restart_and_is_critical_after_a_start(tmp_path):
    site = Site(tmp_path)
    client = site.client
    site.configure("scripts", {"enable_script_checks": True})

    def findings():
        output = finish(site.command("doctor", "-format=json"))[1]
        return str(json.loads(output)["Checks"].get("anti-entropy"))

    def status_in_catalog():
        checks = client.get("/v1/health/checks/web")
        return [check["Status"] for check in checks if check["CheckID"] == "team"]

    with closing(site.cluster):
        site.start()
        client.put("/v1/agent/check/register", CHECK | {"Interval": "1s"})
        site.configure("scripts", {})
        status, output = site.restart()
        assert (status, "deregister these checks: team" in output) == (1, True), output
        assert "team" in client.get("/v1/agent/checks")

        client.kill()
        client.start()
        polling.until(lambda: "enable_script_checks is off: team." in findings())
        polling.until(lambda: status_in_catalog() == ["critical"])
        client.put("/v1/agent/check/deregister/team")
        assert ("is off" in findings(), status_in_catalog()) == (False, [])
