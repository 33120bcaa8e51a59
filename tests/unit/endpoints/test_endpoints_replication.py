"""Copies of what the primary datacenter owns."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from pyconsul.endpoints.federation.federation_state import FederationStateReplicator
from pyconsul.endpoints.federation.replication import Replication
from pyconsul.types.errors import UNKNOWN_METHOD_PREFIX, ConsulError


def test_an_older_primary_is_named_once(caplog):
    calls = []

    def call(method, args):
        calls.append(method)
        raise ConsulError(f"{UNKNOWN_METHOD_PREFIX}{method}")

    acl = SimpleNamespace(enabled=True)
    options = SimpleNamespace(datacenter="dc2", primary_datacenter="dc1", acl=acl)
    server = SimpleNamespace(options=options, call=call)

    async def run():
        copies = Replication(server, [[FederationStateReplicator()]])
        copies.start()
        async with asyncio.timeout(5):
            while len(calls) < 3:
                copies.retry_now()
                await asyncio.sleep(0)
        copies.stop()

    asyncio.run(run())
    [line] = caplog.messages
    assert line.endswith(
        '"the primary datacenter\'s servers are too old to replicate this data"'
    )
