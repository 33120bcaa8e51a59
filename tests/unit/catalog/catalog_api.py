"""An in-memory server behind the HTTP API, for the tests of this directory."""

import json
from asyncio import Future

from endpoints_fakes import Cluster, run
from http_fakes import opened

from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.serf.consul import ServerTags, lan_tags
from pyconsul.serf.member import Member, MemberEvent, Status

OPTIONS = HttpOptions(node_name="n1", datacenter="dc1")
ROUTES = build_routes(OPTIONS)
LOCALITY = {"Region": "eu", "Zone": "eu-1"}
PORTS = [
    {"Name": "http", "Port": 80, "Default": True},
    {"Name": "Admin", "Port": 81, "Default": False},
]


class Api(Cluster):
    def __init__(self):
        super().__init__()
        self.app = HttpApp(self.server, ROUTES, OPTIONS)

    async def request(self, line, body=None, headers=None):
        method, path = line.split(" ", 1)
        data = b"" if body is None else json.dumps(body).encode()
        response = self.app.handle(
            opened(self.app, f"{method} /v1/{path}", data, headers)
        )
        if isinstance(response, Future):
            response = await response
        text = bytes(response.body).decode()
        is_json = response.status in (200, 409) and text
        return response.status, json.loads(text) if is_json else text

    async def ok(self, line, body=None):
        status, found = await self.request(line, body)
        assert status == 200, found
        return found

    async def get(self, path):
        return await self.ok(f"GET {path}")

    async def try_register(self, node="n1", **fields):
        body = {"Node": node, "Address": "127.0.0.2", **fields}
        return await self.request("PUT catalog/register", body)

    async def register(self, node="n1", **fields):
        assert await self.try_register(node, **fields) == (200, True)

    def restore_own_snapshot(self):
        self.state.restore(list(self.state.snapshot().chunks()))


def with_api(scenario):
    """Call the async function immediately, with a new ``Api`` as its argument."""

    async def main():
        await scenario(Api())

    run(main)


def old_server(status=Status.ALIVE):
    """Return the membership event of a Consul 1.10 server."""
    tags = lan_tags(ServerTags(datacenter="dc1", node_id="", version="1.10.11", port=1))
    del tags["ft_nf"]
    member = Member(name="old", host="127.0.0.1", port=1, tags=tags, status=status)
    return MemberEvent(
        kind="join" if status is Status.ALIVE else "leave", members=[member]
    )


def proxy(**fields):
    return {
        "Kind": "connect-proxy",
        "Service": "web-proxy",
        "Port": 21000,
        "Proxy": {"DestinationServiceName": "web", **fields},
    }
