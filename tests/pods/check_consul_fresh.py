"""Install HashiCorp's chart with pyconsul's image."""

from .consul_release import values
from .consul_switch import steps
from .release import until

CONTROLLERS = "connect-injector", "sync-catalog"


def test_a_fresh_installation_serves_the_mesh(consul_release):
    release = consul_release
    settings = values(release.pyconsul, 3)
    settings["meshGateway"] = {"enabled": True, "service": {"type": "ClusterIP"}}
    settings["meshGateway"]["wanAddress"] = {"source": "NodeIP"}
    release.install(settings)
    with release.procedure("Test the chart", "pyconsul", outage_s=5) as figures:
        release.run("helm test consul -n consul")
    assert not any(figures.failed_share.values())
    # As with Consul, only the controllers can exit until they have their ACL roles.
    assert not [
        pod["metadata"]["name"]
        for pod in release.get("pods")["items"]
        if pod["metadata"]["labels"].get("component") not in CONTROLLERS
        and any(one["restartCount"] for one in pod["status"]["containerStatuses"])
    ]


def test_a_replaced_client_logs_out(consul_release):
    def tokens():
        listed = release.request("acl/tokens")
        return {x["AccessorID"] for x in listed if '"client"' in x["Description"]}

    release = consul_release
    before = tokens()
    assert len(before) == 1
    with release.procedure("Replace the client", "pyconsul", outage_s=5):
        release.kubectl("delete pods -l component=client")
        release.wait_for_pods()
    until(lambda: len(tokens()) == 1 and tokens() != before)


def test_servers_that_never_ran_consul_are_not_handed_back(consul_release):
    release = consul_release
    with release.procedure("Refuse the hand-back", "pyconsul", outage_s=5):
        assert "lacks raft/consul-backup" in release.run(steps("Go back"), fails=True)
