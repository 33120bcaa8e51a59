"""The RPC port by TLS, on both event loops."""

from __future__ import annotations

import asyncio
import io
import socket
from functools import partial
from pathlib import Path

import polling
import pytest
from certificates import server_files
from msgspec.structs import replace
from net_rpc_fakes import METHODS, loopback, run
from snapshot_fakes import ARCHIVE, REPLY, Port, whole
from system_features import needs_loopback_range

from pyconsul.agent.tls_files import AgentTls
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.config.model import AgentConfig
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.rpc.snapshots import SnapshotClient, serve_snapshots
from pyconsul.net.tls import OutgoingTls, TlsFiles, connect_streams, source_address
from pyconsul.types.errors import ConsulError
from pyconsul.types.snapshots import RESTORE, SnapshotRequest
from pyconsul_client.errors import OptionsError
from pyconsul_client.options import resolve


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> list[TlsFiles]:
    return server_files(tmp_path_factory.mktemp("tls"), "dc1", "dc2")


def to(files: TlsFiles, name: str) -> OutgoingTls:
    return OutgoingTls(files, lambda host, port: [name])


def test_calls_go_by_tls_or_not(files: list[TlsFiles]) -> None:
    ours, theirs = files

    async def scenario() -> None:
        async with loopback(tls=theirs) as there:
            assert (await there.call("KVS.Get", Value=1)).value == 1
            pool = RpcPool(methods=METHODS, tls=to(ours, "server.dc2.consul"))
            answers = [
                pool.call(there.address, "KVS.Get", {"Value": "x" * size}, timeout_s=60)
                for size in (1, 200_000)
            ]
            assert [len((await one).value) for one in answers] == [1, 200_000]
            assert there.server.connections == 2
            pool.retire_connections()
            again = pool.call(there.address, "KVS.Get", {"Value": 2}, timeout_s=60)
            assert (await again).value == 2
            assert there.server.connections == 3
            await pool.close()

    run(scenario)


def test_who_has_another_name_is_not_asked(files: list[TlsFiles]) -> None:
    ours, theirs = files

    async def scenario() -> None:
        async with loopback(tls=theirs) as there:
            pool = RpcPool(methods=METHODS, tls=to(ours, "server.dc3.consul"))
            text = (
                r"x509: certificate is valid for server\.dc2\.consul, .*not server.dc3"
            )
            with pytest.raises(ConsulError, match=text):
                await pool.call(there.address, "KVS.Get", {}, timeout_s=60)
            assert there.caller.calls == []
            await pool.close()

    run(scenario)


def test_verify_server_hostname_rejects_a_server_of_another_datacenter(
    files: list[TlsFiles],
) -> None:
    ours, theirs = files
    settings = f'-hcl=ca_file = "{ours.ca_file}" verify_server_hostname = true'
    config = build(parse_flags(["-dev", settings], AGENT_FLAGS), HostFacts("a", list))

    async def scenario() -> None:
        async with loopback(tls=theirs) as there:
            pool = RpcPool(methods=METHODS, tls=AgentTls(config).outgoing())
            with pytest.raises(ConsulError, match=r"not server\.dc1\.consul"):
                await pool.call(there.address, "KVS.Get", {}, timeout_s=60)
            await pool.close()

    run(scenario)


def test_a_server_of_another_authority_is_not_asked(
    files: list[TlsFiles], tmp_path: Path
) -> None:
    [stranger] = server_files(tmp_path, "dc2")

    async def scenario() -> None:
        async with loopback(tls=stranger) as there:
            pool = RpcPool(methods=METHODS, tls=to(files[0], "server.dc2.consul"))
            with pytest.raises(ConsulError, match="signed by unknown authority"):
                await pool.call(there.address, "KVS.Get", {}, timeout_s=60)
            await pool.close()

    run(scenario)


def test_a_server_without_a_certificate_says_so(files: list[TlsFiles]) -> None:
    async def scenario() -> None:
        async with loopback() as there:
            pool = RpcPool(methods=METHODS, tls=to(files[0], "server.dc2.consul"))
            with pytest.raises(ConsulError, match="failed to get conn"):
                await pool.call(there.address, "KVS.Get", {}, timeout_s=60)
            await pool.close()

    run(scenario)


def test_who_sends_no_handshake_is_let_go(files: list[TlsFiles]) -> None:
    async def scenario() -> None:
        async with loopback(tls=files[0]) as there:
            for data in (b"\x03GET / HTTP/1.1\r\n\r\n", b"\x03\x03\x03"):
                reader, writer = await there.dial(data)
                writer.write_eof()
                await reader.read()
                writer.close()
            await polling.until_async(lambda: not there.server.connections, pause=0.01)

    run(scenario)


@pytest.mark.parametrize("is_consul", [False, True])
def test_archives_go_by_tls(files: list[TlsFiles], is_consul: bool) -> None:
    ours, theirs = files

    async def scenario() -> None:
        port = Port()
        hook = partial(serve_snapshots, port, None)
        async with loopback(tls=theirs, snapshot=hook) as there:
            client = SnapshotClient(
                tls=to(ours, "server.dc2.consul"), is_consul=lambda _: is_consul
            )
            saved = await client.save(there.address, SnapshotRequest())
            assert await whole(saved) == ARCHIVE
            archive = io.BytesIO(b"skipped" + ARCHIVE)
            archive.seek(7)
            request = SnapshotRequest(op=RESTORE)
            assert await client.restore(there.address, request, archive) == REPLY
            assert port.restored == ARCHIVE

    run(scenario)


@pytest.mark.parametrize("which", ["ca_file", "cert_file", "key_file"])
def test_a_file_in_utf_16_is_named(
    files: list[TlsFiles], tmp_path: Path, which: str
) -> None:
    wide = tmp_path / "wide.pem"
    wide.write_text(Path(getattr(files[0], which)).read_text(), encoding="utf-16")
    with pytest.raises(OSError, match=f"{wide}: it is UTF-16; save it as UTF-8"):
        replace(files[0], **{which: str(wide)}).server_context()


@pytest.mark.parametrize(
    ("source", "target", "is_bound"),
    [
        ("10.0.0.1", "10.1.0.1", True),
        ("0.0.0.0", "10.1.0.1", False),
        ("10.0.0.1", "fd00::1", False),
        ("127.0.0.1", "10.1.0.1", False),
        ("", "10.1.0.1", False),
    ],
)
def test_the_source_address_is_bound_if_it_can_reach_the_target(
    source: str, target: str, is_bound: bool
) -> None:
    assert source_address(source, target) == ((source, 0) if is_bound else None)


@needs_loopback_range
def test_rpc_connections_come_from_bind_addr() -> None:
    async def main() -> None:
        outgoing = AgentTls(
            AgentConfig(node_name="a", bind_addr="127.0.0.7")
        ).outgoing()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            _, writer = await connect_streams(*listener.getsockname(), outgoing)
            assert writer.get_extra_info("sockname")[0] == "127.0.0.7"
            writer.close()
            await writer.wait_closed()

    asyncio.run(main())


def test_the_cli_reads_a_utf16_certificate_and_names_an_invalid_file(
    tmp_path: Path,
) -> None:
    [files] = server_files(tmp_path, "dc1")
    wide = tmp_path / "wide.pem"
    wide.write_text(Path(files.cert_file).read_text(), "utf-16", newline="\r\n")
    options = resolve({}, client_cert=str(wide), client_key=files.key_file)
    options.ssl_context()
    wide.write_text("not a certificate")
    with pytest.raises(OptionsError, match=f"{wide} with the key {files.key_file}"):
        options.ssl_context()
