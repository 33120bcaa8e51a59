"""When a client agent requests another ``auto_encrypt`` certificate, and when not."""

import asyncio
import contextlib
import json
import time
from types import SimpleNamespace

import pytest
from certificates import server_files
from secure_site import SecureSite, until
from shared_fixtures import asyncio_only  # noqa: F401

from pyconsul.agent.cluster import auto_encrypt
from pyconsul.agent.tls_files import AgentTls
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.testing import run_agent
from pyconsul.types.durations import HOUR
from pyconsul_client.errors import ClientError

WINDOW_S = 2.0


def test_a_client_recovers_after_its_server_gets_a_new_mesh_root(tmp_path):
    with SecureSite(tmp_path) as site:
        site.type("pyconsul secure-init -datacenter=shops 10.0.0.1")
        server, client = site.start("10.0.0.1"), site.start("10.0.0.9", "client")
        site.wait()
        site.lose_disk(server)
        server.process.words.append(f"-retry-join={client.ip}")
        server.process.start()
        site.wait()
        assert (
            "rejected the agent certificate"
            in (client.process.directory / "log").read_text()
        )


def test_a_client_without_a_certificate_reads_its_corrected_token(tmp_path):
    with SecureSite(tmp_path) as site:
        site.type("pyconsul secure-init -datacenter=shops 10.0.0.1")
        site.start("10.0.0.1")
        site.wait()
        file = tmp_path / "shops/client/tokens.hcl"
        correct = file.read_text()
        file.write_text("")
        client = site.start("10.0.0.9", "client")
        until(lambda: "Permission denied" in client.log)
        (client.config / "tokens.hcl").write_text("acl {")
        until(lambda: "cannot read the agent token again" in client.log)
        file.write_text(correct)
        site.copy_files()
        site.wait()


def test_a_restarted_server_without_a_leader_does_not_blame_the_client(tmp_path):
    with SecureSite(tmp_path) as site:
        site.type("pyconsul secure-init -datacenter=shops 10.0.0.1 10.0.0.2")
        first, second = site.start("10.0.0.1"), site.start("10.0.0.2")
        client = site.start("10.0.0.9", "client")
        site.wait()
        second.process.close()
        first.process.close()
        first.process.start()
        log = first.process.directory / "log"

        def has_rejected():
            with contextlib.suppress(ClientError):
                client.request("GET", "/v1/status/leader")
            return "until the cluster has a leader" in log.read_text()

        until(has_rejected)
        assert "not trusted" not in log.read_text()


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    """Three servers with their own mesh roots; the last also has another TLS CA."""
    ours, foreign = (
        server_files(tmp_path_factory.mktemp("ca"), "dc1")[0] for _ in "12"
    )
    with contextlib.ExitStack() as stack:
        found = SimpleNamespace(ca_file=ours.ca_file)
        for name, files in (("own", ours), ("rebuilt", ours), ("foreign", foreign)):
            settings = {
                k: getattr(files, k) for k in ("ca_file", "cert_file", "key_file")
            }
            settings |= {"verify_incoming": True, "verify_server_hostname": True}
            settings["auto_encrypt"] = {"allow_tls": True}
            agent = stack.enter_context(run_agent(settings=settings))
            setattr(found, name, agent.ports["server"])
        yield found


async def renewal_times(servers, monkeypatch, *, drops, signs, at_least=0):
    """Return the times of the renewals while one server keeps dropping connections."""
    monkeypatch.setattr(auto_encrypt, "PROBE_SPREAD_S", 0.1)
    settings = {
        "ca_file": servers.ca_file,
        "verify_server_hostname": True,
        "auto_encrypt": {"tls": True},
        "retry_join": ["127.0.0.1"],
        "ports": {"server": servers.own},
        "data_dir": "unused",
    }
    flags = parse_flags(["-hcl", json.dumps(settings)], AGENT_FLAGS)
    config = build(flags, HostFacts("box", lambda: ["127.0.0.1"]))
    tls, renewals = AgentTls(config), []
    client = auto_encrypt.AutoEncryptClient(
        config, tls, str, lambda: [f"127.0.0.1:{signs}"]
    )
    await client.fetch_initial()
    tls.on_change.append(lambda: renewals.append(time.monotonic()))
    silent = SimpleNamespace(call=lambda *_: asyncio.Future())
    running, end = asyncio.create_task(client.run(silent)), time.monotonic() + WINDOW_S
    while time.monotonic() < end or len(renewals) < at_least:
        assert not running.done()
        client.check_rejection(f"127.0.0.1:{drops}")
        await asyncio.sleep(0.05)
    running.cancel()
    await asyncio.wait([running])
    return renewals


@pytest.mark.anyio
async def test_repeated_rejections_back_off(servers, monkeypatch):
    times = await renewal_times(
        servers, monkeypatch, drops=servers.rebuilt, signs=servers.own, at_least=3
    )
    assert times[1] - times[0] >= 0.49
    assert times[2] - times[1] >= 0.99


@pytest.mark.anyio
async def test_a_rejection_does_not_make_another_ca_trusted(servers, monkeypatch):
    assert not await renewal_times(
        servers, monkeypatch, drops=servers.rebuilt, signs=servers.foreign
    )


@pytest.mark.anyio
async def test_a_fast_clock_and_dropped_connections_renew_nothing(servers, monkeypatch):
    ahead = SimpleNamespace(time_ns=lambda: time.time_ns() + 96 * HOUR)
    monkeypatch.setattr(auto_encrypt, "time", ahead)
    monkeypatch.setattr(auto_encrypt, "_ALERT_WAIT_S", 0.5)
    assert not await renewal_times(
        servers, monkeypatch, drops=servers.own, signs=servers.own
    )
