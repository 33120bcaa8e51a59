"""The pauses that ``doctor`` reports in the primary datacenter."""

import json

import pytest

from pyconsul.doctor.cluster import Cluster
from pyconsul.doctor.replication import pauses


@pytest.mark.parametrize(
    ("from_scratch", "secondary", "is_paused"),
    [
        pytest.param(True, {"PausedFor": "new"}, True, id="paused"),
        pytest.param(True, {"Primary": "dc1/old"}, True, id="not reconnected"),
        pytest.param(False, {"Primary": "dc1/old"}, False, id="restored"),
        pytest.param(True, {"Primary": "dc1/new"}, False, id="healthy"),
        pytest.param(True, {"Primary": "dc3/a", "PausedFor": "b"}, False, id="foreign"),
    ],
)
def test_only_a_secondary_of_a_replaced_primary_is_reported(
    from_scratch, secondary, is_paused
):
    bodies = {
        "/v1/catalog/datacenters": ["dc1", "dc2", "dc3"],
        "dc1": {"DatacenterID": "new", "FromScratch": from_scratch},
        "dc2": {"DatacenterID": "second"} | secondary,
    }

    def get(path):
        body = bodies.get(path.rpartition("dc=")[2] or "dc1")
        return 200 if body else 500, {}, json.dumps(body).encode()

    found = [
        ("dc2" in one.message, "to new" in one.fix) for one in pauses(Cluster(get))
    ]
    assert found == [(True, True)] * is_paused
