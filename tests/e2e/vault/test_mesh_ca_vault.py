"""The mesh CA logs in to a real Vault, and keeps the chain of Vault's CA."""

from __future__ import annotations

import asyncio
import json
import ssl
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import polling
import pytest
from certificates import server_files
from endpoints_fakes import Cluster
from msgspec.structs import replace
from real_vault import RealVault, needs_vault
from secured_agent import SecuredAgent
from tls_in_memory import believes, server_with
from vault_ca import LOGINS, POLICY, add_login, kubernetes_api, root_below

from pyconsul.endpoints.connect import ca_vault
from pyconsul.endpoints.connect.ca_manager import command
from pyconsul.endpoints.connect.ca_vault import DeniedError, UnreachableError, Vault
from pyconsul.endpoints.connect.ca_vault_session import LOCKOUT_S, RETRY_S
from pyconsul.endpoints.context import ConnectOptions
from pyconsul.lib.system_clock import SystemClock
from pyconsul.mesh import certificates
from pyconsul.mesh.settings import Settings
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import CAConfiguration

pytestmark = needs_vault

CLUSTER = "11111111-2222-3333-4444-555555555555"
CONFIGURATION = "/v1/connect/ca/configuration"
until = partial(polling.until_async, seconds=60, pause=0.02)


@pytest.fixture(scope="module")
def vault(tmp_path_factory):
    """Vault, with ``logins(MOUNT)``, the number of logins in its audit log."""
    folder = tmp_path_factory.mktemp("vault")
    server, audit = RealVault(folder), folder / "audit.log"

    def logins(mount):
        entries = map(json.loads, audit.read_text().split("\n")[:-1])
        paths = [e["request"].get("path") for e in entries if e["type"] == "request"]
        return paths.count(f"auth/{mount}/login")

    server.logins = logins
    try:
        options = {"file_path": str(audit)}
        server.ask("PUT", "sys/audit/file", type="file", options=options)
        yield server
    finally:
        server.stop()


def settings(vault, name, login=None):
    config = {"address": vault.url, "root_pki_path": f"mesh-{name}"}
    return config | ({"auth_method": login} if login else {"token": vault.token})


@asynccontextmanager
async def leader(config, primary=None, clock=None):
    """Yield a server that runs in this process, and has begun to lead."""
    given = config | {"cluster_id": CLUSTER}
    connect = ConnectOptions(enabled=True, provider="vault", ca_config=given)
    place = {"datacenter": "dc2", "primary_datacenter": "dc1"} if primary else {}
    cluster = Cluster(clock, connect=connect, **place)
    if primary:
        cluster.server.wan = primary.server
    cluster.log.lead(True)
    try:
        yield cluster
    finally:
        cluster.server.stop()


async def configure(cluster, config):
    await cluster.server.ca.configure(CAConfiguration(provider="vault", config=config))


@pytest.mark.parametrize("kind", LOGINS)
def test_two_datacenters_share_one_login(vault, tmp_path, kind):
    async def main(login):
        async with (
            leader(settings(vault, kind, login)) as first,
            # A secondary needs neither the root's path nor a login that works.
            leader({"address": "a", "auth_method": {"type": "aws"}}, first) as second,
        ):
            root = (await until(first.server.ca.roots))[0]
            await until(second.server.ca.roots)
            signer = certificates.read_certificate(
                second.server.ca.signer().certificate
            )
            signer.verify_directly_issued_by(
                certificates.read_certificate(root.root_cert)
            )
            stored = second.server.ca.config().config | {"LeafCertTTL": "9h"}
            await configure(second, stored)
            assert second.server.ca.config().config == stored
            with pytest.raises(ConsulError, match="must provide a Vault token"):
                await configure(second, {"LeafCertTTL": "8h"})

            config = settings(vault, f"{kind}-next", login)
            await configure(first, config)
            assert first.server.ca.active_root().id != root.id
            assert vault.logins(kind) == 1

            vault.ask("PUT", f"sys/leases/revoke-prefix/auth/{kind}")
            await configure(first, settings(vault, kind, login))
            assert first.server.ca.active_root().id == root.id
            assert vault.logins(kind) == 2

    with kubernetes_api() as url:
        asyncio.run(main(add_login(vault, kind, tmp_path, kubernetes=url)))


def test_the_leader_logs_in_again_before_the_maximum_ttl(vault, tmp_path):
    login = add_login(vault, "jwt", tmp_path, "short", token_ttl=2, token_max_ttl=2)

    async def main():
        async with leader(settings(vault, "short", login)):
            await until(lambda: vault.logins("short") >= 2)

    asyncio.run(main())


def test_rejected_logins_do_not_lock_the_role_out(vault, tmp_path):
    login = add_login(vault, "approle", tmp_path, "locks")
    file = Path(login["params"]["secret_id_file_path"])
    right, config, clock = file.read_text(), settings(vault, "locks"), SystemClock()
    wanted = settings(vault, "locks", login)

    async def is_rejected(cluster, secret, logins):
        await asyncio.to_thread(file.write_text, secret)
        for _ in range(3):
            # As after an election, the leader remembers nothing but the stored state.
            session = type(cluster.server.ca.vault_session)(cluster.server)
            cluster.server.ca.vault_session = session
            with pytest.raises(ConsulError, match="invalid role or secret ID") as error:
                await configure(cluster, wanted)
        assert "the next login is not before" in str(error.value)
        assert vault.logins("locks") == logins

    async def main():
        async with leader(config | {"auth_method": login}, clock=clock) as cluster:
            await until(cluster.server.ca.roots)
            await is_rejected(cluster, "wrong", 1)
            clock.step(RETRY_S + 1)
            await is_rejected(cluster, "wrong", 2)
            clock.step(14 * 60)
            await is_rejected(cluster, "wrong", 2)
            await is_rejected(cluster, "other", 3)
            await is_rejected(cluster, "third", 4)
            await is_rejected(cluster, "fourth", 4)
            await is_rejected(cluster, right, 4)
            clock.step(LOCKOUT_S)
            await configure(cluster, wanted)  # Vault's own clock has not advanced.
            assert vault.logins("locks") == 5

    asyncio.run(main())


def inline(login):
    files = login["params"].items()
    params = {
        k.removesuffix("_file_path"): Path(v).read_text().strip() for k, v in files
    }
    return login | {"params": params}


def test_a_role_that_is_corrected_in_vault_works_again_soon(vault, tmp_path):
    cidrs = {"secret_id_bound_cidrs": "127.9.9.9/32"}
    login = add_login(vault, "approle", tmp_path, "cidrs", **cidrs)
    wanted, clock = settings(vault, "cidrs", inline(login)), SystemClock()

    async def main():
        async with leader(settings(vault, "cidrs"), clock=clock) as cluster:
            await until(cluster.server.ca.roots)
            for _ in range(6):  # Vault would lock the role out if it counted these.
                with pytest.raises(ConsulError, match="CIDR restrictions"):
                    await configure(cluster, wanted)
                clock.step(RETRY_S + 1)
            vault.ask("DELETE", "auth/cidrs/role/mesh/secret-id-bound-cidrs")
            await configure(cluster, wanted)

    asyncio.run(main())


def test_a_corrected_list_of_policies_gets_a_new_login(vault, tmp_path):
    login, clock = add_login(vault, "approle", tmp_path, "typo"), SystemClock()
    vault.ask("PUT", "auth/typo/role/mesh", token_policies="typo")
    wanted = settings(vault, "typo", inline(login))

    async def is_denied(cluster):
        with pytest.raises(ConsulError, match="403"):
            await configure(cluster, wanted)

    async def main():
        async with leader(settings(vault, "typo"), clock=clock) as cluster:
            await until(cluster.server.ca.roots)
            for _ in range(3):
                await is_denied(cluster)
            assert vault.logins("typo") == 1
            vault.ask("PUT", "auth/typo/role/mesh", token_policies="mesh")
            clock.step(RETRY_S + 2)
            await is_denied(cluster)
            await configure(cluster, wanted)
            assert vault.logins("typo") == 2

    asyncio.run(main())


def test_a_policy_can_allow_only_the_parameters_that_consul_sends(vault):
    allowed = " ".join(
        f'"{name}" = []' for name in ("csr", "use_csr_values", "format", "ttl")
    )
    narrow = f"""path "mesh-narrow/root/sign-intermediate" {{
        capabilities = ["update"] allowed_parameters = {{ {allowed} }}
    }}"""
    vault.ask("PUT", "sys/policies/acl/narrow", policy=POLICY + narrow)
    token = vault.ask("POST", "auth/token/create", policies=["narrow"])["auth"]

    async def main():
        config = settings(vault, "narrow") | {"token": token["client_token"]}
        async with leader(config) as first, leader(config, first) as second:
            (root,) = await until(first.server.ca.roots)
            await until(second.server.ca.roots)
            for cluster in first, second:
                signer = certificates.read_certificate(
                    cluster.server.ca.signer().certificate
                )
                signer.verify_directly_issued_by(
                    certificates.read_certificate(root.root_cert)
                )
                assert signer.subject.rfc4514_string().startswith("CN=sec-")

    asyncio.run(main())


def test_a_lost_chain_returns_without_a_rotation(vault, tmp_path, monkeypatch):
    chain = root_below(vault, "company", "mesh-chain")
    config = settings(vault, "chain")

    async def main():
        async with leader(config) as first, leader(config, first) as second:
            ca, other = first.server.ca, second.server.ca
            [root] = await until(ca.roots)
            assert root.root_cert == "".join(chain)
            assert root.id == certificates.certificate_info(chain[0]).id
            await until(other.roots)
            signers = ca.signer(), other.signer()

            # The previous release stored only the first certificate.
            cut = [replace(root, root_cert=chain[0])]
            await first.log.propose(await ca.roots_command(cut, ca.config()))
            await until(lambda: other.active_root().root_cert == chain[0])
            await ca.renew()
            await until(lambda: other.active_root().root_cert == root.root_cert)
            assert (ca.active_root().id, len(ca.roots())) == (root.id, 1)
            assert (ca.signer(), other.signer()) == signers

            # A leader after Consul has no key, and here cannot read the chain either.
            def without_chain(method, path, *rest, send=ca_vault.request, **options):
                if path.endswith("/ca_chain"):
                    return 403, {}, b""
                return send(method, path, *rest, **options)

            monkeypatch.setattr(ca_vault, "request", without_chain)
            assert Vault(config).read_root() == chain[0]
            [state] = ca.provider_states()
            delete = command("delete-provider-state", provider_state=state)
            await first.log.propose(delete)
            await ca.renew()
            assert ca.signer() != signers[0]
            assert ca.active_root().root_cert == root.root_cert

    asyncio.run(main())


@pytest.mark.parametrize("trigger", ["election", "set-config"])
def test_a_new_default_issuer_becomes_the_root(vault, trigger):
    config = settings(vault, trigger)
    path = config["root_pki_path"]

    async def main():
        async with leader(config) as first, leader(config, first) as second:
            ca, other = first.server.ca, second.server.ca
            [old] = await until(ca.roots)
            await until(other.roots)
            made = vault.ask(
                "PUT", f"{path}/root/rotate/internal", common_name="new", key_type="ec"
            )["data"]
            signer = ca.signer()
            await ca.renew()  # An issuer that is only prepared changes nothing.
            assert ca.signer() == signer

            vault.ask("PUT", f"{path}/config/issuers", default=made["issuer_id"])
            if trigger == "election":
                ca.start()
            else:
                await configure(first, config)
            await until(lambda: other.active_root().id != old.id)
            new = ca.active_root()
            assert new.root_cert.strip() == made["certificate"]
            assert {root.id for root in ca.roots()} == {old.id, new.id}
            own, crossed = map(certificates.read_certificate, new.intermediate_certs)
            own.verify_directly_issued_by(crossed)
            crossed.verify_directly_issued_by(
                certificates.read_certificate(old.root_cert)
            )

            # An engine that has lost its CA must not cause a rotation.
            signer = ca.signer()
            vault.ask("DELETE", f"sys/mounts/{path}")
            await ca.renew()
            assert ca.signer() == signer

    asyncio.run(main())


def test_a_batch_token_is_reused(vault, tmp_path):
    role = {"token_type": "batch", "secret_id_num_uses": 1}
    login = add_login(vault, "approle", tmp_path, "batch", **role)

    async def main():
        async with leader(settings(vault, "batch", login)) as cluster:
            await until(cluster.server.ca.roots)
            await configure(cluster, settings(vault, "batch-next", login))
            assert vault.logins("batch") == 1

    asyncio.run(main())


def test_a_mount_that_shortens_the_intermediate_gets_a_warning(vault, caplog):
    root_below(vault, "untuned", "mesh-untuned")
    provider = Vault(settings(vault, "untuned"))
    root, usual = provider.read_root(), Settings()
    _, csr = certificates.make_intermediate_request(usual, "a.consul")
    provider.sign(root, csr, "a.consul", usual.intermediate_ttl)
    assert "max_lease_ttl" not in caplog.text
    vault.ask("PUT", "sys/mounts/mesh-untuned/tune", max_lease_ttl="768h")
    provider.sign(root, csr, "a.consul", usual.intermediate_ttl)
    assert "path=mesh-untuned ttl=768h wanted=8760h" in caplog.text


@pytest.mark.parametrize(
    "invalid",
    [{"auth_method": {"type": "aws"}}, {"token": ""}, {"LeafCertTTL": "soon"}],
    ids=["login", "token", "ttl"],
)
def test_invalid_stored_settings_can_be_replaced(vault, invalid):
    config = settings(vault, "repair")

    async def main():
        async with leader(config) as cluster:
            ca = cluster.server.ca
            [root] = await until(ca.roots)
            broken = config | {"token": ""} | invalid
            stored = replace(ca.config(), config=broken, modify_index=0)
            await cluster.log.propose(command("set-config", config=stored))
            await configure(cluster, config)
            assert [each.id for each in ca.roots()] == [root.id]
            # Consul finds the path only in this spelling.
            assert ca.config().config["RootPKIPath"] == "mesh-repair"

    asyncio.run(main())


def test_a_probe_changes_nothing(vault, tmp_path):
    login = add_login(vault, "approle", tmp_path, "probe")
    provider = Vault(settings(vault, "absent", login))
    with pytest.raises(DeniedError):
        provider.capabilities("mesh-absent/root/sign-intermediate")
    provider.log_in()
    assert provider.read_root() == ""
    assert "update" in provider.capabilities("mesh-absent/root/sign-intermediate")
    assert provider.capabilities("company/root/sign-intermediate") == ["deny"]
    assert "mesh-absent/" not in vault.ask("GET", "sys/mounts")
    assert vault.logins("probe") == 1


def test_the_variables_add_to_the_trusted_cas(tmp_path, monkeypatch):
    for name in ("own", "other"):
        (tmp_path / name).mkdir()
    [own], [other] = (server_files(tmp_path / n, "dc1") for n in ("own", "other"))
    listener = {"tls_cert_file": own.cert_file, "tls_key_file": own.key_file}
    context = ssl.create_default_context(cafile=own.ca_file)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    vault = RealVault(tmp_path, on_disk=True, listener=listener, tls=context)

    def trusts(config=None, **variables):
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, str(value))
            try:
                return Vault(settings(vault, "tls") | (config or {})).read_root() == ""
            except UnreachableError as error:
                assert "certificate" in str(error)  # noqa: PT017
                return False

    try:
        assert not trusts(VAULT_SKIP_VERIFY="true")
        assert trusts(VAULT_CACERT=own.ca_file)
        assert trusts(VAULT_CACERT=other.ca_file, VAULT_CAPATH=tmp_path / "own")
        assert not trusts({"CAFile": other.ca_file}, VAULT_CACERT=own.ca_file)
        # A server that has relied on the host's CAs keeps working.
        for unrelated in (other.ca_file, own.key_file, tmp_path / "missing"):
            assert trusts(SSL_CERT_FILE=own.ca_file, VAULT_CACERT=unrelated)
    finally:
        vault.stop()


def test_an_agent_hides_its_credentials_and_doctor_shows_a_rejection(vault, tmp_path):
    root_below(vault, "corporation", "mesh-agent")
    login = add_login(vault, "approle", tmp_path, "agent")
    secrets = [Path(path).read_text().strip() for path in login["params"].values()]
    login["params"] = [dict(zip(("role_id", "secret_id"), secrets, strict=True))]
    # HashiCorp's chart wraps the blocks in lists.
    connect = {"ca_provider": "vault", "ca_config": [settings(vault, "agent", [login])]}
    audit = {"enabled": True, "sink": {"file": {"path": str(tmp_path / "audit")}}}
    file = tmp_path / "c.json"
    file.write_text(json.dumps({"connect": [connect], "audit": audit}))
    flags = ("-server", "-bootstrap", f"-data-dir={tmp_path / 'data'}")
    agent = SecuredAgent(tmp_path, *flags, f"-config-file={file}", "-log-level=trace")
    try:
        [root] = agent.eventually("/v1/connect/ca/roots", lambda r: r["Roots"])["Roots"]
        leaf = agent.get("/v1/agent/connect/ca/leaf/web")
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # OpenSSL's defaults
        client.check_hostname = False
        client.load_verify_locations(cadata=root["RootCert"])
        pem = tmp_path / "leaf.pem"
        assert believes(
            client, server_with(pem, leaf["CertPEM"], leaf["PrivateKeyPEM"])
        )

        shown = agent.get(CONFIGURATION)
        shown["Config"]["LeafCertTTL"] = "9h"
        agent.put(CONFIGURATION, shown)
        assert vault.logins("agent") == 1

        role = "auth/agent/role/mesh"
        vault.ask("PUT", f"{role}/secret-id/destroy", secret_id=secrets[1])
        agent.stop()
        agent.start()
        path = "/v1/operator/diagnostics"
        report = agent.eventually(path, lambda r: r["n1"].get("Operations"))["n1"]
        assert not report.get("CannotSign")
        assert agent.get("/v1/agent/connect/ca/leaf/db")
        doctor = agent.run("doctor").stdout
        assert "invalid role or secret ID" in " ".join(doctor.split())
        assert vault.logins("agent") <= 3  # A slow run reaches the one retry.

        texts = [shown, report, doctor, agent.get("/v1/agent/self"), agent.output()]
        audited = "".join(path.read_text() for path in tmp_path.glob("audit*"))
        assert CONFIGURATION in audited
        texts += [agent.run("changes").stdout, audited]
        assert not any(secret in str(texts) for secret in secrets)
    finally:
        agent.stop()
