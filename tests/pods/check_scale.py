"""Change the number of servers. Each test ends with three."""

import pytest

from .release import UPGRADE, steps, until


@pytest.fixture(autouse=True)
def _servers_are_available(release):
    """The chart rejects a scale-down until the servers have been ready for 15 s."""
    servers = "statefulset pyconsul-server"
    until(lambda: release.get(servers)["status"].get("availableReplicas") == 3)


def scale(count):
    return f"{UPGRADE} --set server.replicas={count}"


def test_scaling_to_five_and_back_restarts_no_pod_and_fails_no_write(release):
    before = release.pod_ids()
    up, down = steps("Scale the servers")
    with release.procedure("Scale from 3 to 5", voters=5):
        release.operate(up)
    error = release.run(scale(1), fails=True)
    assert "set server.replicas=3, then set server.replicas=2, then follow" in error
    error = release.run(f"{scale(3)},server.config.log_level=debug", fails=True)
    assert "a remaining server would restart" in error
    with release.procedure("Scale from 5 to 3"):
        lead(release, "pyconsul-server-4")
        release.operate(down)
    assert release.pod_ids() == before
    assert not release.request("operator/autopilot/lost-servers")


def test_one_server_remains_and_the_cluster_can_grow_again(release):
    assert "would lose the quorum" in release.run(scale(1), fails=True)
    to_two, to_one = steps("Scale down to one server")
    with release.procedure("Scale from 3 to 1", voters=1):
        release.operate(to_two)
        assert "leave first" in release.run(scale(1), fails=True)
        lead(release, "pyconsul-server-1")
        release.operate(to_one)
    assert not release.request("operator/autopilot/lost-servers")
    with release.procedure("Delete the only server", voters=1, outage_s=30):
        release.kubectl("delete pod pyconsul-server-0")
    with release.procedure("Scale from 1 to 3"):
        release.run(scale(3))


def test_a_scale_up_whose_pods_cannot_start_can_be_undone(release):
    with release.procedure("Scale from 3 to 7 without a node, and back"):
        release.kubectl("cordon node-1")
        release.run(scale(7))
        release.kubectl("wait --for=create pod/pyconsul-server-6")
        release.run(scale(3))
        release.kubectl("uncordon node-1")


def test_no_server_is_removed_while_another_is_down(release):
    with release.procedure("Try to scale down while a server is down"):
        release.kubectl("cordon node-1")
        release.kubectl("delete pod pyconsul-server-0")
        assert "to be ready: pyconsul-server-0" in release.run(scale(2), fails=True)
        release.kubectl("uncordon node-1")


def test_a_replaced_server_votes_before_another_is_removed(release):
    with release.procedure("Scale down as soon as a replaced server counts", voters=2):
        release.kubectl("cordon node-1")
        release.kubectl("delete pod pyconsul-server-1")
        peers = "pyconsul operator raft list-peers | grep -c :8300"
        release.operate(f'until [ "$({peers})" = 2 ]; do sleep 2; done')
        release.kubectl("uncordon node-1")
        release.kubectl("wait --for=condition=Ready --timeout=2m pod/pyconsul-server-1")
        assert "server-1. Try again in" in release.run(scale(2), fails=True)
        release.run(f"until {scale(2)}; do sleep 1; done")
    with release.procedure("Scale from 2 to 3"):
        release.run(scale(3))


def test_the_previous_number_of_replicas_restores_a_lost_quorum(release):
    with release.procedure("Remove a majority with kubectl, and undo it", outage_s=60):
        release.kubectl("scale statefulset/pyconsul-server --replicas=1")
        release.kubectl("wait --for=delete pod/pyconsul-server-{1,2}")
        release.kubectl("scale statefulset/pyconsul-server --replicas=3")


def lead(release, name):
    """Make a server the leader, which is the most difficult one to remove."""
    for server in release.request("operator/raft/configuration")["Servers"]:
        if server["Node"] == name and not server["Leader"]:
            release.operate(
                f"pyconsul operator raft transfer-leader -id={server['ID']}"
            )
