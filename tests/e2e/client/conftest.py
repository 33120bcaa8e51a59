import pytest
from client_agents import KINDS, ROOT_TOKEN, default_deny
from shared_fixtures import asyncio_and_trio  # noqa: F401

from pyconsul_client import Client, SyncClient


@pytest.fixture(scope="module", params=KINDS)
def server(request, tmp_path_factory):
    with default_deny(request.param, tmp_path_factory.mktemp("agent")) as agent:
        yield agent


@pytest.fixture
async def client(server):
    async with Client(server.address, ROOT_TOKEN) as client:
        yield client


@pytest.fixture
def consul(server):
    with SyncClient(server.address, ROOT_TOKEN) as client:
        yield client
