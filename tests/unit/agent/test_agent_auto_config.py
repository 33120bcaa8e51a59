"""How an agent with ``auto_config`` gets its settings, token and certificates."""

import asyncio
import contextlib
import json
import socket
import time
from pathlib import Path
from types import SimpleNamespace

import idle_time
import pytest
from certificates import server_files
from intro_tokens import authorization, intro_token
from msgspec.structs import replace
from polling import until_async
from running_agent import free_port

from pyconsul.agent.cluster import auto_config_client, auto_encrypt
from pyconsul.agent.cluster.auto_config import authorization_options
from pyconsul.agent.cluster.auto_config_client import AutoConfig, AutoConfigClient
from pyconsul.agent.cluster.auto_config_file import FILE, read_file
from pyconsul.agent.cluster.join_addresses import rpc_addresses
from pyconsul.agent.local.identities import Identity
from pyconsul.agent.local.tokens import AgentTokens
from pyconsul.agent.tls_files import AgentTls
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.config.tls import tls_settings
from pyconsul.mesh.certificates import alternative_names_of, read_certificate
from pyconsul.net.rpc.client_caller import ClientCaller
from pyconsul.net.rpc.errors import error_from_text
from pyconsul.net.rpc.insecure_client import call_without_certificate
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.testing import run_agent
from pyconsul.types.auto_config import (
    INITIAL_CONFIGURATION,
    AutoConfigMapRequest,
    AutoConfigRequest,
)
from pyconsul.types.durations import HOUR
from pyconsul.types.errors import ConfigError, ConsulError, StartError

ROOT = "11111111-2222-3333-4444-555555555555"
GOSSIP_KEY = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvyDwy7Cu0="
SUITES = [f"TLS_ECDHE_{key}_WITH_AES_128_GCM_SHA256" for key in ("ECDSA", "RSA")]
NO_ALLOW_TLS = "AutoEncrypt.AllowTLS must be enabled in order to use this endpoint"
"""The error of Consul 1.22 for ``AutoEncrypt.Sign`` without ``allow_tls``."""


def config_of(settings, received=None):
    flags = parse_flags(["-hcl", json.dumps(settings)], AGENT_FLAGS)
    return build(flags, HostFacts("box", lambda: ["127.0.0.1"]), received)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with run_server(tmp_path_factory.mktemp("tls"), token=ROOT) as running:
        yield running


@contextlib.contextmanager
def run_server(directory, token=None, **more):
    [files] = server_files(directory, "dc1")
    # As in public bundles, a comment is not ASCII. The key must stay on the server.
    texts = [Path(name).read_text() for name in (files.ca_file, files.key_file)]
    (bundle := directory / "bundle.pem").write_text("# Zürich\n".join(texts), "utf-8")
    segment_port = free_port()
    settings = {
        "ca_file": files.ca_file,
        "tls": {"internal_rpc": {"ca_file": str(bundle)}},
        "tls_cipher_suites": " , ".join(SUITES),
        "segments": [{"name": "alpha", "port": segment_port}],
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "verify_server_hostname": True,
        "encrypt": GOSSIP_KEY,
        "acl": {"enable_token_persistence": True},
        "auto_config": authorization(
            claim_assertions=['value.node == "${node}${partition}"']
        ),
    }
    with run_agent(settings=settings | more, token=token) as agent:
        yield SimpleNamespace(
            agent=agent,
            ca_file=files.ca_file,
            bundle=bundle,
            segment_port=segment_port,
            address=f"127.0.0.1:{agent.ports['server']}",
            accessors=lambda: {
                token["AccessorID"] for token in agent.request("GET", "/v1/acl/tokens")
            },
        )


class Client:
    """The parts of a client agent that take part in ``auto_config``."""

    def __init__(self, server, directory):
        self.address, self.path = server.address, directory / FILE
        self.block = {
            "enabled": True,
            "intro_token": intro_token("new"),
            "server_addresses": [server.address],
        }
        self.settings = {
            "node_name": "new",
            "data_dir": str(directory),
            "ca_file": server.ca_file,
            "verify_server_hostname": True,
            "auto_config": self.block,
        }

    async def start(self):
        async with asyncio.timeout(30):
            self.received = await AutoConfig.load(config_of(self.settings))
            self.config = config_of(self.settings, self.received.saved.settings())
            self.tls, self.tokens = AgentTls(self.config), AgentTokens(self.config)
            self.certificate = AutoConfigClient(
                self.config, self.tls, self.tokens, list, self.received
            )
            await self.certificate.fetch_initial()

    def restart(self):
        asyncio.run(self.start())
        return self.pem, self.tokens.secret(Identity.NODE)

    @property
    def pem(self):
        return self.tls.given.certificate.certificate

    @property
    def saved_pem(self):
        return read_file(self.path).signed.issued_cert.cert_pem

    async def run_until(self, condition):
        await self.start()
        pool = RpcPool(datacenter="dc1", tls=self.tls.outgoing())
        caller = ClientCaller(pool)
        caller.add_server("server", self.address)
        running = asyncio.create_task(self.certificate.run(caller))
        try:
            await until_async(condition, 30)
        finally:
            running.cancel()
            await asyncio.wait([running])
            caller.stop()
            await pool.close()


@pytest.fixture
def client(server, tmp_path):
    return Client(server, tmp_path)


def fail_auto_encrypt(monkeypatch, text):
    async def call(*_):
        raise error_from_text(text)

    monkeypatch.setattr(auto_encrypt, "call_without_certificate", call)


def expire_certificates(monkeypatch):
    clock = SimpleNamespace(time_ns=lambda: time.time_ns() + 73 * HOUR)
    monkeypatch.setattr(auto_config_client, "time", clock)


def test_one_request_gives_the_settings_a_token_and_a_certificate(
    server, client, monkeypatch
):
    fail_auto_encrypt(monkeypatch, NO_ALLOW_TLS)
    client.settings["segment"] = "alpha"
    before = server.accessors()
    first = client.restart()
    config = client.config
    assert (config.encrypt, config.acl_default_policy) == (GOSSIP_KEY, "deny")
    assert config.acl_keeps_tokens
    assert client.received.saved.config.segment_name == "alpha"
    assert config.retry_join == (f"127.0.0.1:{server.segment_port}",)
    saved = read_file(client.path)
    assert saved.config.tls.cipher_suites == ",".join(SUITES)
    assert saved.signed.manual_ca_roots == [Path(server.ca_file).read_text()]
    client.block["intro_token"] = "expired"
    assert client.restart() == first
    assert len(server.accessors() - before) == 1


@pytest.mark.parametrize("kind", [AutoConfigRequest, AutoConfigMapRequest])
@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"node": "other"}, "Permission denied: Failed JWT claim assertion"),
        ({"jwt": "x"}, "Permission denied"),
        ({"csr": "x"}, "PEM"),
        ({"segment": "beta"}, "no network segment 'beta'"),
        ({"node": 'a"b'}, "invalid node name"),
        ({"node": "New", "jwt": intro_token("New")}, "Failed JWT claim assertion"),
        ({"partition": "east"}, "invalid partition"),
        ({"datacenter": "dc2"}, "datacenter"),
    ],
)
def test_a_rejected_request_leaves_no_token(server, client, kind, fields, error):
    before, tls = server.accessors(), AgentTls(config_of(client.settings)).outgoing()
    args = kind(**{"node": "new", "jwt": intro_token("new")} | fields)
    call = call_without_certificate(server.address, tls, INITIAL_CONFIGURATION, args)
    with pytest.raises(ConsulError, match=error):
        asyncio.run(call)
    assert server.accessors() == before


def introduce(server, node, jwt, **fields):
    settings = Client(server, Path("unused")).settings
    tls = AgentTls(config_of(settings)).outgoing()
    args = AutoConfigRequest(node=node, jwt=jwt, **fields)
    call = call_without_certificate(server.address, tls, INITIAL_CONFIGURATION, args)
    return asyncio.run(call).value.config


@pytest.mark.parametrize("node", ["web-1.example.com", "WIN_1", "fd00::1"])
def test_a_node_name_keeps_its_spelling_and_gets_a_token(server, client, node):
    client.settings["node_name"] = node
    client.block["intro_token"] = intro_token(node.lower())
    before = server.accessors()
    client.restart()
    [accessor] = server.accessors() - before
    token = server.agent.request("GET", f"/v1/acl/token/{accessor}")
    assert token["NodeIdentities"] == [{"NodeName": node, "Datacenter": "dc1"}]
    assert token["Description"] == f'Auto Config Token for Node "{node}"'
    first = client.pem
    asyncio.run(client.run_until(lambda: client.saved_pem != first))


def test_an_intro_token_can_end_in_a_newline(server):
    config = introduce(server, "new", intro_token("new") + "\r\n")
    port = server.agent.ports["serf_lan"]
    assert config.gossip.retry_join_lan == [f"127.0.0.1:{port}"]


def test_without_acls_a_claim_can_have_the_capitals_of_the_name(tmp_path):
    with run_server(tmp_path) as server:
        for claim in ("WIN1", "win1"):
            assert introduce(server, "WIN1", intro_token(claim)).node_name == "WIN1"
        with pytest.raises(ConsulError, match="claim assertion"):
            introduce(server, "WIN1", intro_token("Win1"))


def test_a_secondary_without_token_replication_names_the_setting(tmp_path):
    acl = {"enabled": True, "default_policy": "allow"}
    with (
        run_server(tmp_path, primary_datacenter="other", acl=acl) as server,
        pytest.raises(ConsulError, match="enable_token_replication"),
    ):
        introduce(server, "new", intro_token("new"))


def test_the_variable_overrides_the_configured_intro_token(client, monkeypatch):
    monkeypatch.setenv("CONSUL_INTRO_TOKEN", intro_token("new") + "\n")
    client.block["intro_token"] = "expired"
    assert client.restart()[1]


def test_templates_expand_in_server_addresses_and_are_skipped_in_names(server, client):
    template = '{{ "127.0.0.1" }}'
    client.block |= {
        "server_addresses": [server.address.replace("127.0.0.1", template)],
        "ip_sans": [template, "127.0.0.9"],
        "dns_sans": ["", "app.test"],
    }
    client.restart()
    _, names, addresses = alternative_names_of(read_certificate(client.pem).extensions)
    assert [*names] == ["localhost", "app.test"]
    assert [*addresses] == ["127.0.0.1", "::1", "127.0.0.9"]
    assert any(template in text for text in client.config.warnings)


def test_the_agents_own_settings_override_the_received_ones(client, caplog):
    _, token = client.restart()
    received = client.received.saved.settings()
    own = {key: value for key, value in client.settings.items() if key != "node_name"}

    def with_own(**settings):
        return config_of(own | settings, received)

    assert with_own().node_name == "new"
    assert with_own(node_name="other").node_name == "other"
    block = {"tls_min_version": "TLSv1_3", "tls_cipher_suites": SUITES[0]}
    for settings in (block, {"tls": {"defaults": block}}, {"tls": {"https": block}}):
        tls = tls_settings(with_own(**settings).raw, "https")
        assert (tls.min_version, tls.cipher_suites) == ("tls13", SUITES[0])
    config = with_own(acl_agent_token=ROOT, acl_down_policy="deny", acl_ttl="5m")
    assert (config.acl_tokens["agent"], config.acl_down_policy) == (ROOT, "deny")
    assert config.acl_token_ttl == HOUR // 12
    config = with_own(acl_agent_token="", acl_default_policy="")
    assert (config.acl_tokens["agent"], config.acl_default_policy) == (token, "deny")

    client.settings["node_name"] = "other"
    client.restart()
    assert 'is for the node "new"; to get a token for "other", delete' in caplog.text


def test_a_ca_file_from_consul_can_have_any_comment(server, client):
    client.restart()
    signed = client.received.saved.signed
    text = f"# Zürich\n{signed.manual_ca_roots[0]}".replace("\n", "\r\n")
    signed = replace(signed, manual_ca_roots=[text])
    client.tls.apply_received(auto_encrypt.tls_from_response(signed))
    assert not auto_config_client.has_unconfigured_cas(client.config, signed)


@pytest.mark.parametrize("has_allow_tls", [True, False])
def test_a_renewal_needs_no_intro_token_and_is_saved(
    client, monkeypatch, has_allow_tls
):
    first, _ = client.restart()
    if not has_allow_tls:
        fail_auto_encrypt(monkeypatch, NO_ALLOW_TLS)
    client.block |= {"intro_token": "expired", "dns_sans": ["app.test"]}
    asyncio.run(client.run_until(lambda: client.saved_pem != first))
    assert client.saved_pem == client.pem
    names = alternative_names_of(read_certificate(client.pem).extensions)[1]
    assert "app.test" in names
    assert read_file(client.path).signed.manual_ca_roots


def test_a_restart_learns_a_ca_that_the_servers_have_added(server, client, tmp_path):
    client.restart()
    (other := tmp_path / "other").mkdir()
    added = Path(server_files(other, "dc1")[0].ca_file).read_text()
    bundle = server.bundle
    original = bundle.read_text()
    (own := tmp_path / "own.pem").write_text(original)
    client.settings["ca_file"] = str(own)
    try:
        bundle.write_text(original + added)
        server.agent.request("PUT", "/v1/agent/reload")
        asyncio.run(client.run_until(lambda: added.strip() in client.tls.given.servers))
    finally:
        bundle.write_text(original)
        server.agent.request("PUT", "/v1/agent/reload")


def test_the_saved_cas_of_the_servers_do_not_outlast_ca_file(client, tmp_path, caplog):
    first, _ = client.restart()
    (other := tmp_path / "other").mkdir()
    client.settings["ca_file"] = server_files(other, "dc1")[0].ca_file
    asyncio.run(client.run_until(lambda: "unknown authority" in caplog.text))
    assert client.saved_pem == first


def test_after_the_expiry_the_intro_token_is_the_last_resort(client, monkeypatch):
    first, token = client.restart()
    expire_certificates(monkeypatch)
    second, same_token = client.restart()
    assert (second != first, same_token, client.saved_pem) == (True, token, second)
    fail_auto_encrypt(monkeypatch, NO_ALLOW_TLS)
    third, new_token = client.restart()
    assert (third != second, new_token != token) == (True, True)
    assert (client.saved_pem, read_file(client.path).agent_token) == (third, new_token)


def test_an_outage_does_not_create_tokens(server, client, monkeypatch, caplog):
    client.restart()
    before = server.accessors()
    expire_certificates(monkeypatch)
    fail_auto_encrypt(monkeypatch, "No cluster leader")
    asyncio.run(start_until(client, lambda: "no agent certificate yet" in caplog.text))
    assert server.accessors() == before


async def start_until(client, condition):
    starting = asyncio.create_task(client.start())
    await until_async(condition, 30)
    assert starting.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await starting


def test_the_form_of_0_11_is_kept_even_if_its_token_is_replaced(server, client, caplog):
    before = server.accessors()
    _, token = client.restart()
    old_form = json.dumps(json.loads(client.path.read_text())["Config"])
    client.path.write_text(old_form)
    assert client.restart()[1] == token
    assert client.path.read_text() == old_form

    [accessor] = server.accessors() - before
    server.agent.request("DELETE", f"/v1/acl/token/{accessor}")
    client.block["intro_token"] = "expired"
    asyncio.run(start_until(client, lambda: "no agent certificate yet" in caplog.text))
    assert f"the agent token in {client.path} does not exist" in caplog.text
    assert token not in caplog.text
    client.block["intro_token"] = intro_token("new")
    _, new_token = client.restart()
    assert json.loads(client.path.read_text())["ACL"]["Tokens"] == {"Agent": new_token}


def test_a_name_stands_for_all_of_its_addresses():
    async def getaddrinfo(host, port, **_):
        if host == "slow.test":
            await asyncio.Event().wait()
        if host == "missing.test":
            raise socket.gaierror
        count = 2 if host == "two.test" else 1
        return [(0, 0, 0, "", (f"127.0.0.{2 + at}", port)) for at in range(count)]

    async def act():
        asyncio.get_running_loop().getaddrinfo = getaddrinfo
        entries = ["slow.test", "two.test:9", "one.test", "missing.test", "s/127.0.0.2"]
        assert await rpc_addresses(entries, 8300, has_gossip_ports=True) == [
            f"{host}:8300"
            for host in (
                "127.0.0.2",
                "127.0.0.3",
                "slow.test",
                "two.test",
                *entries[2:4],
            )
        ]
        assert await rpc_addresses(["two.test:9"], 8300, has_gossip_ports=False) == [
            *("127.0.0.2:9", "127.0.0.3:9", "two.test:9")
        ]

    idle_time.run(act())


@pytest.mark.parametrize("assertion", ["value.node ==", ""])
def test_invalid_settings_are_rejected(tmp_path, assertion):
    with pytest.raises(ConfigError, match="without configuring TLS"):
        config_of({"data_dir": str(tmp_path), "auto_config": {"enabled": True}})
    wrong = authorization(claim_assertions=[assertion])
    config = config_of(
        {"data_dir": str(tmp_path), "server": True, "auto_config": wrong}
    )
    with pytest.raises(StartError, match=r"authorization\.static has invalid"):
        authorization_options(config)
