"""A stored routing entry stays, although its team cannot read the destination."""

import pytest

from pyconsul.testing import run_agent
from pyconsul_client import ApiError

ROOT = "11111111-2222-3333-4444-555555555555"
WEB = 'service "web" { policy = "write" }'
RESOLVER = {"Kind": "service-resolver", "Name": "web", "Redirect": {"Service": "db"}}
PATH = "/v1/config/service-resolver/web"


def test_a_stored_route_replicates_and_restores_and_its_team_can_delete_it():
    with run_agent(token=ROOT) as primary:
        team = primary.create_token(WEB)
        with pytest.raises(ApiError, match="'service:read' on \"db\""):
            primary.request("PUT", "/v1/config", RESOLVER, token=team)
        primary.request("PUT", "/v1/config", RESOLVER)
        snapshot = primary.save_snapshot()
        # The replication token cannot read the destination either.
        replication = primary.create_token(f'acl = "write"\noperator = "write"\n{WEB}')
        settings = {
            "datacenter": "dc2",
            "primary_datacenter": "dc1",
            "retry_join_wan": [f"127.0.0.1:{primary.ports['serf_wan']}"],
            "acl": {"tokens": {"replication": replication}},
        }
        with run_agent(token=ROOT, settings=settings) as secondary:
            copy = secondary.wait_for(PATH, seconds=100)
            assert copy["Redirect"] == RESOLVER["Redirect"]
        primary.request("DELETE", PATH, token=team)
        primary.restore_snapshot(snapshot)
        assert primary.request("GET", PATH, token=team)["Redirect"] == copy["Redirect"]
