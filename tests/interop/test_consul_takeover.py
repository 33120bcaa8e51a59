"""Real Consul servers are replaced on their ``data_dir``, under write load."""

import pytest
from real_consul import needs_consul
from scale import sampled, scaled
from swapped_servers import OLD, PYCONSUL, SwappedCluster

pytestmark = [pytest.mark.interop, pytest.mark.timeout(400)]

SNAPSHOTS = {
    "raft_snapshot_threshold": 40,
    "raft_snapshot_interval": "1s",
    "raft_trailing_logs": 60,
}


def replace(cluster, program, is_rolling, seed):
    """Write a history, replace the program under load, and check the data."""
    cluster.write_history(seed)
    before = cluster.records()
    with cluster.load(seed):
        if is_rolling:
            cluster.replace_one_at_a_time(program)
        else:
            cluster.replace_all(program)
    cluster.check(before)
    print(f"{len(cluster.acknowledged)} keys, {cluster.generated} generated writes")


@needs_consul
@pytest.mark.parametrize("is_rolling", sampled([False, True], 0))
@pytest.mark.parametrize("seed", range(scaled(1, 10)))
def test_the_servers_of_consul_1_7_are_replaced(tmp_path, is_rolling, seed):
    with SwappedCluster(tmp_path, SNAPSHOTS, SNAPSHOTS, {}) as cluster:
        cluster.start(OLD)
        replace(cluster, PYCONSUL, is_rolling, 9 + seed)
        for server in cluster.servers:
            assert "Imported Consul's Raft data" in server.output()
