"""Install the chart on a node that has no room for all servers."""

from .bed import ROOT
from .release import ONE_NODE, SERVERS, UPGRADE, until

INSTALLS_ITSELF = True


def restarts(release):
    """Return how often each server's container has restarted, unless it is pending."""
    return [
        pod["status"]["containerStatuses"][0]["restartCount"]
        for pod in release.get(f"pods {SERVERS}")["items"]
        if pod["status"]["phase"] == "Running"
    ]


def test_fewer_replicas_before_the_first_election_elect_a_leader(release):
    # The default anti-affinity allows one server on the node.
    commands = release.installation(ROOT).replace("server.antiAffinity=false,", "")
    assert ONE_NODE not in commands
    release.run(commands[: commands.index("kubectl -n pyconsul rollout status")])
    until(lambda: restarts(release))
    # A server that only lacks a leader keeps running.
    release.run("sleep 30")
    assert restarts(release) == [0]

    release.run(f"{UPGRADE} --set server.replicas=1")
    release.kubectl("wait --for=condition=Ready --timeout=4m pod/pyconsul-server-0")
    release.connect()
    release.wait_for_voters(1)
    assert restarts(release) == [1]
