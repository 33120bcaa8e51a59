"""A Python application that follows its settings and takes part in an election."""

import anyio
from journal import UNIT, exclusive, record

from pyconsul_client import Client, Views


async def schedule(_lock):
    with exclusive("scheduler"):
        await anyio.sleep_forever()


async def main():
    def changed(query):
        record("keys", {pair.key: pair.text for pair in views.get(query).data or ()})

    async with Client() as client, Views(client, changed) as views:
        await views.get(client.queries.kv_prefix("app/")).wait_ready()
        await client.lead("scheduler/leader", schedule, UNIT.encode())


anyio.run(main)
