"""The certificate that a client agent gets from servers, and the next one."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from certificates import server_files
from endpoints_fakes import run

from pyconsul.agent.cluster import auto_encrypt
from pyconsul.agent.cluster.auto_encrypt import AutoEncryptClient
from pyconsul.agent.tls_files import AgentTls
from pyconsul.calls.forwarding import is_unreachable
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.mesh.certificates import make_root
from pyconsul.mesh.settings import Settings
from pyconsul.net.rpc.client_caller import ClientCaller
from pyconsul.net.rpc.errors import error_from_text
from pyconsul.net.rpc.insecure_client import call_without_certificate, probe_port
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.testing import run_agent
from pyconsul.types.errors import ConsulError, StartError
from pyconsul.types.mesh import CARoot, CARoots, CASignRequest
from pyconsul.types.messages import Reply


def test_it_is_renewed_when_the_root_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auto_encrypt, "SPREAD_S", 0.0)
    [files] = server_files(tmp_path, "dc1")
    locked = {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "verify_server_hostname": True,
        "auto_encrypt": {"allow_tls": True},
    }
    with run_agent(settings=locked) as server:
        port = server.ports["server"]
        settings = {
            "ca_file": files.ca_file,
            "verify_server_hostname": True,
            "auto_encrypt": {"tls": True, "dns_san": ["api.test"]},
            "retry_join": ["127.0.0.1:1"],
            "ports": {"server": port},
            "data_dir": str(tmp_path),
            "node_name": "new",
        }
        flags = parse_flags(["-hcl", json.dumps(settings)], AGENT_FLAGS)
        config = build(flags, HostFacts("box", lambda: ["127.0.0.1"]))

        async def act() -> None:
            tls = AgentTls(config)
            own = AutoEncryptClient(config, tls, str, lambda: [f"127.0.0.1:{port}"])
            await own.fetch_initial()
            first = tls.given
            assert first.certificate is not None
            assert "PRIVATE KEY" not in repr(first)
            pool = RpcPool(datacenter="dc1", tls=tls.outgoing())
            caller = ClientCaller(pool)
            caller.add_server("s", f"127.0.0.1:{port}")
            renewing = asyncio.create_task(own.run(caller))
            renewed = asyncio.Event()
            tls.on_change.append(renewed.set)
            root = make_root("x.consul", Settings(), 7, time.time_ns())
            own_root = {"PrivateKey": root.private_key, "RootCert": root.certificate}
            body = {"Provider": "consul", "Config": own_root}
            path = "/v1/connect/ca/configuration"
            await asyncio.to_thread(server.request, "PUT", path, body)
            async with asyncio.timeout(20):
                while tls.given.certificate == first.certificate:
                    await renewed.wait()
                    renewed.clear()
            assert tls.given.agents != first.agents
            renewing.cancel()
            caller.stop()
            await pool.close()

        asyncio.run(act())


def test_a_port_that_closes_each_connection_counts_as_an_outage(tmp_path):
    [files] = server_files(tmp_path, "dc1")
    settings = json.dumps({"ca_file": files.ca_file, "verify_outgoing": True})
    flags = parse_flags(["-dev", "-hcl", settings], AGENT_FLAGS)
    tls = AgentTls(build(flags, HostFacts("box", list))).outgoing()

    async def act():
        async with await asyncio.start_server(
            lambda _, writer: writer.close(), "127.0.0.1", 0
        ) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            await probe_port(address, tls)
            with pytest.raises(ConsulError) as caught:
                await call_without_certificate(
                    address, tls, "AutoEncrypt.Sign", CASignRequest()
                )
            assert is_unreachable(caught.value)

    asyncio.run(act())


def test_a_removed_root_is_no_longer_trusted():
    pems = {
        name: make_root("x.consul", Settings(), 7, time.time_ns()).certificate.strip()
        for name in ("old", "new")
    }
    config = build(parse_flags(["-dev"], AGENT_FLAGS), HostFacts("box", list))

    async def act():
        tls, replies, changed = AgentTls(config), asyncio.Queue(), asyncio.Event()
        tls.on_change.append(changed.set)
        caller = SimpleNamespace(call=lambda *_: asyncio.ensure_future(replies.get()))
        trusting = asyncio.create_task(auto_encrypt.trust_agents(caller, "dc1", tls))
        for index, names in enumerate((["old"], ["old", "new"], ["new"]), 1):
            roots = [CARoot(id=name, root_cert=pems[name]) for name in names]
            replies.put_nowait(
                Reply(CARoots(active_root_id=names[-1], roots=roots), index)
            )
            await asyncio.wait_for(changed.wait(), 20)
            changed.clear()
            assert [name for name in pems if pems[name] in tls.given.agents] == names
        trusting.cancel()

    asyncio.run(act())


def test_a_new_secondarys_server_trusts_its_ca_within_a_second():
    pem = make_root("x.consul", Settings(), 7, time.time_ns()).certificate
    roots = CARoots(active_root_id="a", roots=[CARoot(id="a", root_cert=pem)])
    config = build(parse_flags(["-dev"], AGENT_FLAGS), HostFacts("box", list))

    async def act():
        tls, loop = AgentTls(config), asyncio.get_running_loop()
        ready_at = loop.time() + 100

        def call(_, args):
            if loop.time() < ready_at:
                raise error_from_text("CA has not finished initializing")
            return loop.create_future() if args.min_query_index else Reply(roots, 1)

        caller = SimpleNamespace(call=call)
        trusting = asyncio.create_task(auto_encrypt.trust_agents(caller, "dc1", tls))
        await asyncio.sleep(101.1)
        assert tls.given.agents
        trusting.cancel()

    run(act)


@pytest.mark.parametrize(
    ("first", "second", "is_rejected"),
    [
        ("No cluster leader", "CSR rate limit exceeded, try again later", False),
        ("x509: certificate has expired", "", False),
        ("connection refused", "ACL not found", True),
    ],
)
def test_a_restart_fails_only_after_a_rejection_and_no_certificate(
    monkeypatch, first, second, is_rejected
):
    async def call(address, *_):
        if text := {"127.0.0.1:1": first, "127.0.0.1:2": second}[address]:
            raise error_from_text(text)

    monkeypatch.setattr(auto_encrypt, "call_without_certificate", call)
    monkeypatch.setattr(auto_encrypt, "VERIFY_S", 0.05)
    config = build(parse_flags(["-dev"], AGENT_FLAGS), HostFacts("box", list))
    client = AutoEncryptClient(config, AgentTls(config), str, list)
    with pytest.raises(StartError, match="token") if is_rejected else nullcontext():
        asyncio.run(client.verify_settings(["127.0.0.1:1", "127.0.0.1:2"]))
