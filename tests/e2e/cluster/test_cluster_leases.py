"""A client agent with a lease leaves a cluster that has ``keep_leases``."""

from __future__ import annotations

import asyncio
import signal
import subprocess

from cluster import running

from pyconsul_client import Client
from pyconsul_support.formats.leases import KEPT_OUTPUT
from pyconsul_watch.remote_exec.nodes import matching_nodes


def test_a_kept_node_is_no_target_for_exec_and_prune_deletes_it(tmp_path):
    with running(tmp_path, 1, 1, settings={"keep_leases": True}, tcp=True) as cluster:
        server, client = cluster.nodes
        address = f"{server.address}:8500"

        async def exec_targets():
            async with Client(address) as api:
                return set((await matching_nodes(api, {}, foreign=True)).visible)

        def doctor_findings():
            words = [*server.PROGRAM, "doctor", f"-http-addr={address}"]
            output = subprocess.run(words, capture_output=True, text=True).stdout
            return output.partition("[ok] leases\n")[2]

        client.put("/v1/agent/service/register", {"Name": "db"})
        server.eventually("/v1/catalog/service/db", bool)
        server.eventually("/v1/health/node/c1", bool)
        lease = client.put("/v1/session/create", {"TTL": "1h", "Checks": []})["ID"]
        assert asyncio.run(exec_targets()) == {"s1", "c1"}
        assert doctor_findings().startswith("[")  # The next check follows directly.

        client.signal(signal.SIGINT)
        client.process.wait(60)
        server.eventually("/v1/catalog/service/db", lambda found: found == [])
        assert [one["Output"] for one in server.get("/v1/health/node/c1")] == [
            KEPT_OUTPUT
        ]
        assert server.put(f"/v1/session/renew/{lease}")
        assert asyncio.run(exec_targets()) == {"s1"}

        server.put("/v1/agent/force-leave/c1?prune")
        server.eventually("/v1/session/list", lambda found: found == [])
        assert [one["Node"] for one in server.get("/v1/catalog/nodes")] == ["s1"]
