"""The SPIFFE IDs of a cluster whose CA signs certificates for agents."""

from __future__ import annotations

import asyncio

import polling
from endpoints_fakes import Cluster

from pyconsul.endpoints.context import ConnectOptions
from pyconsul.mesh.certificates import make_key
from pyconsul.mesh.settings import Settings
from pyconsul.types.messages import DCSpecificRequest

CLUSTER = "abcdef11-2222-3333-4444-555555555555"
DOMAIN = f"{CLUSTER}.consul"
WEB = f"spiffe://{DOMAIN}/ns/default/dc/dc1/svc/web"
AGENT = f"spiffe://{DOMAIN}/agent/client/dc/dc1/id/n1"
SERVER = f"spiffe://{DOMAIN}/agent/server/dc/dc1"
CA = f"spiffe://{DOMAIN}"
KEY = make_key(Settings())


def with_ca(scenario):
    async def main():
        options = ConnectOptions(
            enabled=True, auto_encrypt_tls=True, ca_config={"cluster_id": CLUSTER}
        )
        cluster = Cluster(connect=options)
        cluster.log.lead(True)
        try:
            await polling.until_async(
                lambda: cluster.server.ca.roots(), 60, pause=0.005
            )
            await cluster.ask("ConnectCA.Roots", DCSpecificRequest())
            await scenario(cluster)
        finally:
            cluster.server.stop()

    asyncio.run(main())
