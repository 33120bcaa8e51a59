"""The client library's views against Consul and pyconsul, with ACLs enabled."""

import json
from functools import partial

import anyio
import polling
import pytest
from certificates import server_files
from polling import eventually
from real_consul import RealConsul, needs_consul
from running_agent import RunningAgent, free_port

from pyconsul_client import Client, Rules, Views
from pyconsul_client.options import resolve
from pyconsul_client.transport import HttpTransport

pytestmark = pytest.mark.interop
COUNT = 300
TOKEN = "0b9a7c3e-5d1f-4e6a-8c2b-7f4d9e1a3b5c"


until = partial(polling.until_async, seconds=60, pause=0.01)


@pytest.mark.parametrize(
    ("kind", "scheme", "limit", "backend"),
    [
        pytest.param(RealConsul, "https", 10, "asyncio", marks=needs_consul),
        pytest.param(RealConsul, "http", 500, "asyncio", marks=needs_consul),
        (RunningAgent, "https", 10, "trio"),
    ],
)
def test_every_view_blocks_and_survives_a_restart(
    agents, tmp_path, kind, scheme, limit, backend
):
    [files] = server_files(tmp_path, "dc1")
    settings = {
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "ports": {"https": free_port()},
        "limits": {"http_max_conns_per_client": limit},
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": TOKEN}},
    }
    agent = agents("-dev", f"-hcl={json.dumps(settings)}", kind=kind)
    port = (agent.ports | settings["ports"])[scheme]
    address = f"{scheme}://localhost:{port}"
    options = resolve({}, address=address, token=TOKEN, ca_file=files.ca_file)
    rules = Rules(
        poll_interval=3600.0,
        overflow_interval=3600.0,
        refused_delay=0.2,
        backoff_cap=0.5,
    )

    async def main():
        transport = HttpTransport(options, warn=pytest.fail)
        client = Client(options=options, transport=transport)
        async with client, Views(client, lambda _: None, rules=rules) as views:
            found = [views.get(client.queries.kv_key(f"k{n}")) for n in range(COUNT)]
            await until(lambda: transport.lanes == COUNT)
            assert transport.http2.is_active == (scheme == "https")
            await client.kv.put("k299", b"first")
            await until(lambda: found[299].data is not None)
            await anyio.to_thread.run_sync(agent.stop)
            await until(lambda: all(view.error for view in found))
            await anyio.to_thread.run_sync(agent.start)
            await until(lambda: all(view.index and not view.error for view in found))
            await client.kv.put("k0", b"second")
            await until(lambda: found[0].data is not None)

    anyio.run(main, backend=backend)


@needs_consul
def test_views_beyond_consuls_limit_show_changes_without_errors(agents):
    """The second client finds the limit almost used up, like a restarted program."""
    agent = agents(
        "-dev", "-hcl=limits { http_max_conns_per_client = 200 }", kind=RealConsul
    )
    address = f"127.0.0.1:{agent.ports['http']}"
    errors = []

    def views_of(client):
        rules = Rules(poll_interval=3600.0)
        return Views(client, id, on_error=lambda *e: errors.append(e), rules=rules)

    async def main():
        async with (
            Client(address) as first,
            Client(address) as second,
            views_of(first) as blocking,
            views_of(second) as polled,
        ):
            queries = [first.queries.kv_key(f"k{n}") for n in range(150)]
            await first.kv.put("ready", b"")
            views = [blocking.get(query) for query in queries]
            await until(lambda: first.transport.lanes == 150)
            await until(lambda: first.transport.is_near_limit)
            views += [polled.get(query) for query in queries]
            await until(lambda: second.transport.trims)
            for number in range(150):
                await first.kv.put(f"k{number}", b"1")
            await until(lambda: all(view.data for view in views))

    eventually(lambda: agent.request("PUT", "/v1/kv/ready", b"")[0] == 200)
    anyio.run(main)
    assert errors == []
