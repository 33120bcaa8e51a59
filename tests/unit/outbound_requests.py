"""Send a request with each of the agent's HTTP clients."""

from __future__ import annotations

from pyconsul.agent.checks.http import HttpProbe
from pyconsul.agent.join_providers.rest import connect
from pyconsul.endpoints.authmethod.http_client import fetch


async def auto_join(url):
    async with connect("k8s") as api:
        await api.fetch_bytes(url)


async def check(url):
    assert (await HttpProbe(url, 60, 100).run())[0] == "passing"


async def login(url):
    await fetch(url, "", {})
