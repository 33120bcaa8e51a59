"""No gRPC method lets a client without permissions keep memory or a proxy's slot.

The server runs in this process with small limits, so that its memory can be traced.
"""

import asyncio
import gc
import socket
import ssl
import tracemalloc
from contextlib import ExitStack, closing, suppress
from functools import partial
from types import SimpleNamespace

import polling
import pytest
from mesh_proxies.light_envoy import PATH as XDS
from mesh_proxies.light_envoy import TYPES, LightEnvoy, discovery
from public_grpc import encode, pod
from running_agent import free_ports

from pyconsul.agent.dataplane.methods import METHODS, PREFIX
from pyconsul.agent.xds import streams
from pyconsul.lib import input_accounts
from pyconsul.lib.grpc import Status, framed, request_headers
from pyconsul.lib.input_budget import InputBudget
from pyconsul.net.rpc.streaming import (
    grpc_listener,
    grpc_server,
    pending_calls,
    subscribe,
)
from pyconsul.net.rpc.streaming.grpc_methods import GRPC_METHODS, PEERING_READ_PATH
from pyconsul.peering.messages import EXCHANGE_PATH, STREAM_PATH
from pyconsul.peering.tokens import server_name
from pyconsul.testing import run_agent
from pyconsul_support.http2 import frames, hpack
from pyconsul_support.http2.frames import frame
from pyconsul_support.limits import Limit

ROOT = "5e1f3c1a-0000-4000-8000-00000000bbbb"
BUDGET, QUOTA, SLACK = 1 << 20, 512 << 10, 512 << 10
CALLS = 300
TIMEOUT_S = 60
SERVED = {
    "grpc": {XDS, *(PREFIX + name for name in METHODS)},
    "server": {
        subscribe.PATH,
        PEERING_READ_PATH,
        *(method.path for method in GRPC_METHODS.values()),
    },
    "grpc_tls": {STREAM_PATH, EXCHANGE_PATH},
}
"""The methods of each port. A test compares them with those of real connections."""
PING = frame(frames.PING, 0, 0, b"all read")


def set_limit(patch, module, name, value):
    with patch.context() as inner:
        inner.setattr(Limit, "known", {})
        limit = Limit(value, name)
    patch.setattr(module, name, limit)
    return limit


@pytest.fixture(scope="module")
def server():
    ports = dict(zip(("grpc", "grpc_tls"), free_ports(2), strict=True))
    budget, connections, proxies = InputBudget(BUDGET, BUDGET), [], []
    made = grpc_server.GrpcConnection.connection_made

    def record(connection, transport):
        port = transport.get_extra_info("sockname")[1]
        connections.append((port, connection._pending, methods_of(connection)))
        made(connection, transport)

    def make_proxies(*args, kind=streams.Proxies):
        proxies.append(kind(*args))
        return proxies[-1]

    def methods_of(connection):
        return {*connection._streaming_methods, *connection._bidi_methods}

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(grpc_server.GrpcConnection, "connection_made", record)
        patch.setattr(input_accounts, "InputBudget", lambda: budget)
        patch.setattr(streams, "Proxies", make_proxies)
        set_limit(patch, pending_calls, "PENDING_BYTES_MAX", QUOTA)
        set_limit(patch, streams, "STREAMS_MAX", 3)
        settings = {"connect": {"enabled": True}, "ports": ports}
        with run_agent(settings=settings, token=ROOT) as agent:
            agent.wait_for("/v1/agent/connect/ca/leaf/ready")
            agent.request("PUT", "/v1/catalog/register", pod("web"))
            roots = agent.request("GET", "/v1/connect/ca/roots")
            running = SimpleNamespace(
                agent=agent,
                ports={**agent.ports, **ports},
                budget=budget,
                proxies=proxies,
                connections=connections,
                name=server_name("dc1", roots["TrustDomain"]),
                nobody=agent.request("PUT", "/v1/acl/token", {})["SecretID"],
            )
            asyncio.run(configure(running))  # It imports the xDS modules.
            yield running


def connect(server, port, source="127.0.0.1"):
    address = "127.0.0.1", server.ports[port]
    sock = socket.create_connection(address, TIMEOUT_S, (source, 0))
    if port == "grpc_tls":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        sock = context.wrap_socket(sock, server_hostname=server.name)
    tag = b"\x08" if port == "server" else b""
    with suppress(ConnectionError):
        sock.sendall(tag + frames.PREFACE + frame(frames.SETTINGS, 0, 0))
    return sock


def send(sock, data=b""):
    """Return whether the connection is open after the server has read ``data``."""
    with suppress(ConnectionError, ssl.SSLError):
        sock.sendall(data)
        sock.sendall(PING)
        received = b""
        while part := sock.recv(65536):
            if PING[-8:] in (received := received[-8:] + part):
                return True
    return False


def call(path, token, number, data, is_last=False):
    """Return the frames of a call, without regard for flow control."""
    headers = [*request_headers(path, "a", "http"), (b"x-consul-token", token.encode())]
    stream = 2 * number + 1
    parts = [frame(frames.HEADERS, frames.END_HEADERS, stream, hpack.encode(headers))]
    size = frames.PAYLOAD_BYTES
    starts = range(0, len(data), size)
    parts += (frame(frames.DATA, 0, stream, data[at : at + size]) for at in starts)
    if is_last:
        parts[-1] = frame(frames.DATA, frames.END_STREAM, stream, data)
    return b"".join(parts)


def xds_request(proxy, names=()):
    version = {"version": {"major_number": 1, "minor_number": 40}}
    node = {"id": proxy, "user_agent_build_version": version}
    request = discovery.DeltaDiscoveryRequest(
        node=node | {"metadata": {"node_name": "pods"}},
        type_url=TYPES["endpoints"],
        resource_names_subscribe=names,
    )
    return framed(request.SerializeToString())


def first_message(path, token, number):
    """Return a request that makes a method wait, if the method can wait."""
    if path == XDS:
        return xds_request(f"absent-{number}")
    if path == subscribe.PATH:
        return framed(encode({1: 1, 2: f"absent-{number}", 3: token}))
    return framed(b"")


def many_calls(path, token):
    is_last = path not in (XDS, STREAM_PATH)
    return [
        call(path, token, number, first_message(path, token, number), is_last)
        for number in range(CALLS)
    ]


def unfinished_calls(path, token):
    data = framed(bytes(60_000))[:-1]
    return [call(path, token, number, data) for number in range(50)]


def one_long_call(path, token):
    names = [f"{number:0100}" for number in range(30_000)]
    more = (xds_request("", names[at : at + 1000]) for at in range(0, 30_000, 1000))
    return [call(path, token, 0, first_message(path, token, 0) + b"".join(more))]


until = partial(polling.until_async, seconds=TIMEOUT_S, pause=0.005)


async def start_envoy(server, proxy, kind=LightEnvoy, **options):
    _, envoy = await asyncio.get_running_loop().create_connection(
        lambda: kind(proxy, ROOT, node="pods", **options),
        "127.0.0.1",
        server.ports["grpc"],
    )
    return envoy


async def configure(server, **options):
    with closing(await start_envoy(server, "web-1-proxy", **options)) as envoy:
        await until(lambda: envoy.outcome or envoy.resources["listeners"])
        assert envoy.outcome is None
    await asyncio.sleep(0)
    return envoy


def pending(server):
    return sum(map(len, {quota for _, quota, _ in server.connections}))


def wait_until_idle(server):
    asyncio.run(until(lambda: not (server.budget.size or pending(server))))


def test_the_table_lists_every_method_that_is_served(server):
    for port, paths in SERVED.items():
        with connect(server, port) as sock:
            assert send(sock)
        assert server.connections[-1][::2] == (server.ports[port], paths)


@pytest.mark.parametrize("attack", [many_calls, unfinished_calls, one_long_call])
@pytest.mark.parametrize(
    ("port", "path"), [(port, path) for port in SERVED for path in sorted(SERVED[port])]
)
def test_a_token_without_permissions_keeps_little(server, port, path, attack):
    data = b"".join(attack(path, server.nobody))
    wait_until_idle(server)
    with connect(server, port) as sock:
        assert send(sock)
        tracemalloc.start()
        try:
            send(sock, data)
            for _ in range(10):  # The agent's loop cancels ended calls a little later.
                server.agent.request("GET", "/v1/status/leader")
                kept, accounted = tracemalloc.get_traced_memory()[0], server.budget.size
                if kept < accounted + SLACK:
                    break
                gc.collect()
        finally:
            tracemalloc.stop()
        assert accounted <= BUDGET
        assert kept < accounted + SLACK
        if attack is many_calls:
            asyncio.run(configure(server))
    wait_until_idle(server)


def test_a_proxy_that_starts_first_is_configured_despite_a_full_quota(server):
    def waiting():
        return [key.name for key in list(server.proxies[0]._states)]

    async def main():
        with closing(await start_envoy(server, "early-1-proxy")) as envoy:
            await until(lambda: "early-1-proxy" in waiting())
            with connect(server, "grpc") as sock:
                before = pending_calls.PENDING_BYTES_MAX.times
                send(sock, b"".join(many_calls(XDS, server.nobody)))
                assert pending_calls.PENDING_BYTES_MAX.times > before
                server.agent.request("PUT", "/v1/catalog/register", pod("early"))
                await until(lambda: envoy.outcome or envoy.resources["listeners"])
            assert envoy.outcome is None
        await asyncio.sleep(0)

    asyncio.run(main())


def test_a_stream_that_is_never_authorized_ends(server, monkeypatch):
    async def main():
        with closing(await start_envoy(server, "never")) as envoy:
            await until(lambda: envoy.outcome)
        await asyncio.sleep(0)
        return envoy.outcome

    set_limit(monkeypatch, pending_calls, "PENDING_SECONDS", 0)
    status, text = asyncio.run(main())
    assert status == Status.DEADLINE_EXCEEDED
    assert "must be registered" in text


class PatientEnvoy(LightEnvoy):
    """Sends large requests as flow control allows."""

    unsent = b""

    def _send(self, data):
        self.unsent += data

    def _flush(self):
        http = self._http
        while size := min(http.local_flow_control_window(1), len(self.unsent), 16384):
            http.send_data(1, self.unsent[:size])
            self.unsent = self.unsent[size:]
        super()._flush()


def test_a_proxy_reconnects_with_more_than_a_pending_stream_can_send(server):
    previous = LightEnvoy("web-1-proxy")
    previous.versions["clusters"] = {f"{n:04000}": "1" for n in range(80)}
    envoy = asyncio.run(configure(server, kind=PatientEnvoy, previous=previous))
    assert grpc_server.PENDING_CALL_BYTES < 80 * 4000
    assert envoy.resources["clusters"]


@pytest.mark.parametrize("unsubscribes", [False, True])
def test_an_admitted_stream_is_charged_for_the_names_that_it_invents(
    server, unsubscribes
):
    async def main():
        envoy = await start_envoy(server, "web-1-proxy", PatientEnvoy)
        await until(lambda: envoy.resources["listeners"])
        envoy._take = lambda _: None  # Unacknowledged responses also keep the names.
        for batch in range(20):
            names = [f"{batch}-{number}" for number in range(1000)]
            envoy._ask("endpoints", resource_names_subscribe=names)
            if unsubscribes:
                envoy._ask("endpoints", resource_names_unsubscribe=names)
        envoy.data_received = lambda _: None
        await until(envoy.transport.is_closing)

    asyncio.run(main())
    wait_until_idle(server)


@pytest.mark.parametrize("port", ["grpc", "grpc_tls"])
def test_unauthorized_connections_are_limited_for_each_address(
    server, monkeypatch, port
):
    def is_served(source):
        with suppress(ConnectionError, ssl.SSLError):
            return send(opened.enter_context(connect(server, port, source)))
        return False

    set_limit(monkeypatch, grpc_listener, "CLIENT_CONNECTIONS", 2)
    monkeypatch.setattr(grpc_listener, "_RECOUNT_S", 0)
    source = f"127.0.32.{len(port)}"
    with ExitStack() as opened:
        assert [is_served(source) for _ in range(3)] == [True, True, False]
        assert is_served(source + "0")
        opened.close()
        asyncio.run(until(lambda: is_served(source)))


def test_authorized_proxies_can_share_an_address(server, monkeypatch):
    async def main():
        with ExitStack() as opened:
            outcomes = []
            for _ in range(4):
                envoy = await start_envoy(server, "web-1-proxy")
                opened.callback(envoy.close)
                await until(lambda e=envoy: e.outcome or e.resources["listeners"])
                outcomes.append(envoy.outcome and envoy.outcome[0])
        await asyncio.sleep(0)
        return outcomes

    set_limit(monkeypatch, grpc_listener, "CLIENT_CONNECTIONS", 2)
    assert asyncio.run(main()) == [None, None, None, Status.RESOURCE_EXHAUSTED]


@pytest.mark.parametrize("rules", ['service "web" { policy = "write" }', ""])
def test_a_denied_agentless_proxy_is_forgotten(server, rules):
    policy = {"Name": f"p{len(rules)}", "Rules": rules}
    server.agent.request("PUT", "/v1/acl/policy", policy)
    links = {"Policies": [{"Name": policy["Name"]}]}
    token = server.agent.request("PUT", "/v1/acl/token", links)

    async def main():
        _, envoy = await asyncio.get_running_loop().create_connection(
            lambda: LightEnvoy("web-1-proxy", token["SecretID"], node="pods"),
            "127.0.0.1",
            server.ports["grpc"],
        )
        with closing(envoy):
            await until(lambda: envoy.outcome)
        server.agent.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        await configure(server)
        return envoy.outcome[0]

    assert asyncio.run(main()) == Status.PERMISSION_DENIED
    (proxies,) = server.proxies
    asyncio.run(until(lambda: not (proxies._states or proxies._dependents)))
