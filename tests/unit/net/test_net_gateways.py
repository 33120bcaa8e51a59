"""Connections through mesh gateways. The RPC port itself stands in for the gateway."""

from __future__ import annotations

import asyncio
import contextlib
import json
from types import SimpleNamespace

import polling
import pytest
from msgspec.structs import replace
from net_rpc_fakes import METHODS, loopback, run
from running_agent import free_port

from pyconsul.cli.commands.migrate.configuration import check_configuration
from pyconsul.cli.commands.migrate.mesh_ca import MeshCA
from pyconsul.cli.commands.tls.certificates import create_ca, issue_certificate, load_ca
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.net.gateway_dialer import GatewayDialer
from pyconsul.net.gossip.addresses import JoinTarget
from pyconsul.net.gossip.gateway_transport import GatewayTransport
from pyconsul.net.gossip.options import PoolOptions
from pyconsul.net.gossip.packet_links import FRAME_BYTES_MAX, framed
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.net.gossip.sockets import SocketTransport
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.rpc.server import GatewayIngress, RpcServerLimits
from pyconsul.net.tls import Alpn, OutgoingTls, TlsFiles, open_streams
from pyconsul.types.errors import ConsulError


@pytest.fixture(scope="module")
def issue(tmp_path_factory):
    folder, ca = tmp_path_factory.mktemp("tls"), create_ca("consul", 2)
    (folder / "ca").write_bytes(ca.certificate)

    def files(datacenter, node, kind="server"):
        authority = load_ca(ca.certificate, ca.key)
        pair = issue_certificate(authority, kind, datacenter, "consul", 2, node=node)
        path = folder / f"{kind}-{datacenter}-{node}"
        path.write_bytes(pair.certificate + pair.key)
        return TlsFiles(str(folder / "ca"), cert_file=str(path), key_file=str(path))

    return files


def dialer(files, *groups):
    tls = SimpleNamespace(gateway_client_context=files.client_context)
    return GatewayDialer(tls, lambda _: groups, domain="consul.")


@contextlib.asynccontextmanager
async def server(files, gossip=None):
    async with loopback(tls=files) as there:
        context = files.gateway_server_context()
        there.server.gateways = GatewayIngress(lambda: context, "consul", gossip)
        yield there.server


async def call(through, host="b.server.dc2.consul"):
    pool = RpcPool(methods=METHODS, tls=OutgoingTls(None, None, gateways=through))
    try:
        return (
            await pool.call(f"{host}:1", "KVS.Get", {"Value": 1}, timeout_s=60)
        ).value
    finally:
        await pool.close()


@pytest.mark.parametrize("node", ["b", "*"])
def test_a_failed_gateway_is_skipped_and_then_tried_last(issue, node):
    async def scenario():
        attempts = []

        def close(_, writer):
            attempts.append(writer.close())

        async with (
            server(issue("dc2", node)) as there,
            await asyncio.start_server(close, "127.0.0.1", 0) as broken,
        ):
            local = [broken.sockets[0].getsockname()]
            through = dialer(issue("dc1", "a"), local, [there.address])
            assert [await call(through), await call(through)] == [1, 1]
            assert (len(attempts), through.failures) == (1, {})

    run(scenario)


def test_errors_name_the_server_and_the_gateway(issue):
    async def scenario():
        ours, port = issue("dc1", "a"), free_port()
        with pytest.raises(ConsulError, match=r"currently reachable: .* leads to dc2"):
            await call(dialer(ours))
        text = (
            f"dc2.consul:1: through mesh gateway 127.0.0.1:{port}: connection refused"
        )
        with pytest.raises(ConsulError, match=text):
            await call(dialer(ours, [("127.0.0.1", port)]))
        async with server(issue("dc2", "other")) as there:
            through = dialer(ours, [there.address])
            with pytest.raises(ConsulError, match=r"valid for .* not b\.server\.dc2"):
                await call(through)
            assert through.failures["dc2"].reason.startswith("b.server.dc2.consul ")
            with pytest.raises(ConsulError, match="not a valid server name"):
                await call(through, "a b.server.dc2.consul")

    run(scenario)


def test_only_servers_can_connect_and_only_if_enabled(issue):
    async def scenario():
        ours = issue("dc1", "a")
        async with server(issue("dc2", "b")) as there:
            anonymous = replace(ours, cert_file="", key_file="")
            for files in (anonymous, issue("dc1", "a", "client")):
                with pytest.raises(ConsulError):
                    await call(dialer(files, [there.address]))
            assert await call(dialer(ours, [there.address])) == 1
            there.gateways = None
            with pytest.raises(ConsulError, match="EOF"):
                await call(dialer(ours, [there.address]))

    run(scenario)


def streams(through, alpn):
    return open_streams(lambda made: through.connect(made, "b.server.dc2.consul", alpn))


def test_connections_are_limited_by_datacenter_and_packets_by_size(issue):
    async def scenario():
        received = asyncio.Queue()
        local = SocketTransport("127.0.0.1", 0, "WAN")
        transport = GatewayTransport(local, "dc2", None)
        transport.bind()
        await transport.open(lambda data, _: received.put_nowait(data), None)
        async with server(issue("dc2", "b"), transport.accept) as there:
            there.limits = RpcServerLimits(max_conns_per_client=1)
            links = []
            for name, is_admitted in (("dc1", True), ("dc3", True), ("dc1", False)):
                through = dialer(issue(name, "a"), [there.address])
                reader, writer = await streams(through, Alpn.GOSSIP_PACKET)
                links.append((reader, writer))
                if is_admitted:
                    writer.write(framed(name.encode()))
                    assert await received.get() == name.encode()
            with contextlib.suppress(ConnectionError):
                assert await links[2][0].read() == b""
            links[0][1].write((FRAME_BYTES_MAX + 1).to_bytes(4))
            assert await links[0][0].read() == b""
            for _, writer in links:
                writer.close()
        transport.close()

    run(scenario)


def test_members_with_the_same_address_gossip_by_name(issue):
    async def scenario():
        async with contextlib.AsyncExitStack() as stack:
            pools, gateways = [], ([], [])
            for at, (node, datacenter) in enumerate((("a", "dc1"), ("b", "dc2"))):
                files = issue(datacenter, node)
                local = SocketTransport("127.0.0.1", 0, "WAN")
                through = dialer(files, gateways[1 - at])
                transport = GatewayTransport(local, datacenter, through)
                there = await stack.enter_async_context(server(files, transport.accept))
                gateways[at].append(there.address)
                options = PoolOptions(
                    name=f"{node}.{datacenter}",
                    bind_host="127.0.0.1",
                    advertise_host="127.0.0.77",
                    advertise_port=8302,
                )
                pools.append(GossipPool(options, lambda _: None, transport))
                await pools[-1].start()
                stack.push_async_callback(pools[-1].stop)
            assert await pools[1].join_one(JoinTarget(*gateways[0][0], "*.dc1")) == ""
            await polling.until_async(lambda: len(pools[0].members()) >= 2, pause=0.01)
            for pool in pools:
                assert (await pool.key_operation("list")).num_responses == 2

    run(scenario)


@pytest.mark.parametrize(
    ("node", "settings", "error"),
    [
        ("b", {}, ""),
        ("*", {}, ""),
        ("", {}, "requires the name b.server.dc2.consul in "),
        ("b", {"cert_file": ""}, "requires mutual TLS"),
        ("b", {"node_name": "b.example"}, "requires a 'node_name' of"),
        ("b", {"ports": {"serf_wan": -1}}, "requires 'ports.serf_wan'"),
        ("b", {"primary_gateways": ["a:b"]}, "primary_gateways: "),
    ],
)
def test_the_configuration_is_checked_before_startup(
    issue, tmp_path, node, settings, error
):
    files = issue("dc2", node)
    config = {
        "server": True,
        "node_name": "b",
        "bind_addr": "127.0.0.1",
        "data_dir": str(tmp_path),
        "datacenter": "dc2",
        "primary_datacenter": "dc1",
        "primary_gateways": ["127.0.0.1:443"],
        "connect": {"enable_mesh_gateway_wan_federation": True},
        **{key: getattr(files, key) for key in ("ca_file", "cert_file", "key_file")},
    }
    (tmp_path / "a.json").write_text(json.dumps(config | settings))
    flags = parse_flags([f"-config-file={tmp_path / 'a.json'}"], AGENT_FLAGS)
    findings = {
        item.message: item.severity.name
        for item in check_configuration(flags, {}, MeshCA())
    }
    assert set(findings.values()) == {"BLOCKER" if error else "NOTE"}, findings
    assert (error or "needs the name NODE.server.dc2.consul") in " ".join(findings)
