"""A dump that needs time slices reports its ACL filtering as exactly as a small one."""

import pytest
from acl_clusters import ROOT, founded, token
from endpoints_fakes import run

from pyconsul.types.messages import DCSpecificRequest, RegisterRequest
from pyconsul.types.records import NodeService

READ_ALL = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'


@pytest.mark.parametrize("method", ["Internal.NodeDump", "Internal.ServiceDump"])
def test_a_large_dump_is_marked_as_filtered_only_if_it_hides_something(method):
    async def main():
        cluster = await founded()
        for number in range(300):
            service = NodeService(id="s", service=f"s{number:03}")
            request = RegisterRequest(
                node=f"n{number:03}", address="127.0.0.1", service=service, token=ROOT
            )
            await cluster.ask("Catalog.Register", request)
        for denied, is_filtered in [
            ('service "absent"', False),
            ('service "s000"', True),
            ('node "n299"', True),
        ]:
            reader = await token(cluster, f'{READ_ALL} {denied} {{ policy = "deny" }}')
            reply = await cluster.ask(method, DCSpecificRequest(token=reader.secret_id))
            assert reply.filtered is is_filtered, denied

    run(main)
