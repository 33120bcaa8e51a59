"""Install HashiCorp's chart with pyconsul's image."""

import json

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

    def login():
        """Return the client's token, and how many tokens its pod can have created."""
        pod = "daemonset/consul-client"
        read = "pyconsul acl token read -self -format=json"
        file = "-token-file=/consul/login/acl-token"
        token = json.loads(release.kubectl(f"exec {pod} -c consul -- {read} {file}"))
        # A login that the pod gives up on and retries can still create a token.
        log = release.kubectl(f"logs {pod} -c client-acl-init")
        return token["AccessorID"], 1 + log.count("Client.Timeout exceeded")

    release = consul_release
    before, (old, most) = tokens(), login()
    assert old in before
    assert len(before) <= most
    with release.procedure("Replace the client", "pyconsul", outage_s=5):
        release.kubectl("delete pods -l component=client")
        release.wait_for_pods()
    until(lambda: old not in tokens())
    added, (new, most) = tokens() - before, login()
    assert new in added
    assert len(added) <= most


def test_servers_that_never_ran_consul_are_not_handed_back(consul_release):
    release = consul_release
    with release.procedure("Refuse the hand-back", "pyconsul", outage_s=5):
        assert "lacks raft/consul-backup" in release.run(steps("Go back"), fails=True)
