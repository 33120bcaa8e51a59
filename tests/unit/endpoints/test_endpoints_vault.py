"""An authority whose root is in Vault, here one that knows a few paths."""

from __future__ import annotations

import asyncio
import json
import os
import threading
import time
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import pairwise
from math import inf
from typing import ClassVar

import polling
import pytest
from cryptography import x509
from endpoints_fakes import Cluster
from msgspec.structs import replace

from pyconsul.config.unsupported import unsupported_key_warnings
from pyconsul.endpoints.connect import ca_token_renewal
from pyconsul.endpoints.connect import ca_vault as vault_provider
from pyconsul.endpoints.connect.ca_manager import command
from pyconsul.endpoints.connect.ca_vault_auth import (
    POD_TOKEN,
    CredentialFileError,
    UnsupportedLoginError,
)
from pyconsul.endpoints.context import ConnectOptions
from pyconsul.mesh import certificates
from pyconsul.mesh.settings import (
    HIDDEN,
    Settings,
    SettingsError,
    redact_secrets,
    restore_secrets,
)
from pyconsul.net.rpc.errors import error_from_text
from pyconsul.types.durations import HOUR
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.mesh import CAConfiguration
from pyconsul.types.messages import DCSpecificRequest

DOMAIN = "11111111-2222-3333-4444-555555555555.consul"
ON = ConnectOptions(enabled=True, ca_config={"cluster_id": DOMAIN[:36]})


class Vault(BaseHTTPRequestHandler):
    """The root's key is here, and nowhere else."""

    root = None
    token: ClassVar = {"ttl": 0}
    logins: ClassVar = []

    def log_message(self, format, *args):
        pass

    def do_GET(self):
        if self.path == "/v1/auth/token/lookup-self":
            return self.answer(200, {"data": Vault.token})
        if self.path == "/v1/pki/ca_chain":  # Some versions have none for a root.
            return self.answer(204, None)
        assert self.path == "/v1/pki/ca/pem"
        return self.answer(
            404 if Vault.root is None else 200, Vault.root and Vault.root[0]
        )

    def do_POST(self):
        data = self.rfile.read(int(self.headers["Content-Length"]))
        body = json.loads(data or b"{}")
        now = time.time_ns()
        if self.path.endswith("/login"):
            Vault.logins.append((self.path, self.headers["X-Vault-Namespace"], body))
            if "wrong" in str(body):
                self.answer(400, {"errors": [f"invalid login {body}"]})
            else:
                self.answer(200, {"auth": {"client_token": "right"}})
        elif self.headers["X-Vault-Token"] != "right":
            self.answer(403, {"errors": ["permission denied"]})
        elif self.path == "/v1/auth/token/renew-self":
            self.answer(200, {"auth": {"lease_duration": 60}})
        elif self.path == "/v1/sys/mounts/pki":
            self.answer(204, None)
        elif self.path == "/v1/pki/root/generate/internal":
            serial = 1 << 150  # as long as Vault's
            made = certificates.make_root(DOMAIN, Settings(), serial, now)
            Vault.root = made.certificate, made
            self.answer(200, {"data": {"certificate": made.certificate}})
        elif self.path == "/v1/pki/root/sign-intermediate":
            request = certificates.read_request(body["csr"])
            signed = certificates.sign_intermediate(
                Vault.root[1], request, DOMAIN, 7, now, 9 * HOUR
            )
            self.answer(200, {"data": {"certificate": signed}})
        else:
            assert self.path == "/v1/pki/root/sign-self-issued"
            signed = certificates.cross_sign(Vault.root[1], body["certificate"], 8, now)
            self.answer(200, {"data": {"certificate": signed}})

    def answer(self, status, body):
        is_text = isinstance(body, str)
        data = b"" if body is None else (body if is_text else json.dumps(body)).encode()
        self.send_response(status)
        self.send_header(
            "Content-Type", "text/plain" if is_text else "application/json"
        )
        if status != 204:
            self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


@pytest.fixture
def address():
    Vault.root, Vault.token, Vault.logins = None, {"ttl": 0}, []
    server = HTTPServer(("127.0.0.1", 0), Vault)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    server.server_close()


def leads_to(chain, root):
    """Each certificate of a chain is signed by the next, the last by a root."""
    found = x509.load_pem_x509_certificates(chain.encode())
    found.append(x509.load_pem_x509_certificate(root.encode()))
    for one, by in pairwise(found):
        one.verify_directly_issued_by(by)


@pytest.mark.parametrize("answer", ['{"data": null}', "[]", "{"])
def test_what_is_no_vault_is_named(answer):
    class Stranger(Vault):
        def do_GET(self):
            self.answer(404, None)

        def answer(self, status, body):
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer.encode())

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.answer(200, None)

    with HTTPServer(("127.0.0.1", 0), Stranger) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        given = {"Address": f"http://127.0.0.1:{server.server_port}"}
        vault = vault_provider.Vault({**given, "Token": "t", "RootPKIPath": "pki"})
        with pytest.raises(ValueError, match=r"Vault( path|'s response for) pki/"):
            vault.root(DOMAIN, Settings())
        server.shutdown()


def test_a_cluster_moves_to_vault_and_back(address):
    async def main():
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        authority = cluster.server.ca
        asked = DCSpecificRequest(min_query_index=1)
        await cluster.server.call("ConnectCA.Roots", asked)  # waits for the first
        [first] = authority.roots()
        given = {"Address": address, "Token": "wrong", "RootPKIPath": "pki"}
        with pytest.raises(ConsulError, match="Vault rejected sys/mounts/pki: 403"):
            await authority.configure(CAConfiguration(provider="vault", config=given))
        assert [one.id for one in authority.roots()] == [first.id]

        given = {**given, "Token": "right"}
        await authority.configure(CAConfiguration(provider="vault", config=given))
        [second] = [one for one in authority.roots() if one.active]
        assert second.root_cert == Vault.root[0]
        signer = authority.signer()
        leads_to(signer.chain, first.root_cert)  # who knows the old root alone
        leads_to(signer.certificate, second.root_cert)
        key_id = certificates.certificate_info(signer.certificate).key_id
        assert second.signing_key_id == key_id
        # Earlier versions stored the root's key ID, which maintenance corrects.
        roots = [replace(one, signing_key_id="00") for one in authority.roots()]
        command = await authority.roots_command(roots, authority.config())
        await cluster.log.propose(command)
        await authority.renew()
        assert authority.active_root().signing_key_id == key_id
        # As it is shown, it can be given back: nothing changes.
        shown = {**given, "Token": HIDDEN, "LeafCertTTL": "2h"}
        await authority.configure(CAConfiguration(provider="vault", config=shown))
        assert authority.config().config["Token"] == "right"
        assert authority.signer().certificate == signer.certificate

        await authority.configure(CAConfiguration(provider="consul", config={}))
        leads_to(authority.signer().chain, second.root_cert)
        cluster.log.lead(False)

    asyncio.run(main())


def provider(address, **settings):
    given = {"Address": address, "Token": "right", "RootPKIPath": "pki"}
    return vault_provider.Vault(given | settings)


def test_a_root_does_not_vouch_for_one_of_its_name(address):
    """Vault would write that the new root's key has signed, which no one believes."""
    vault = provider(address)
    root = vault.root(DOMAIN, Settings())
    with pytest.raises(ValueError, match="names must differ"):
        vault.cross_sign(root, root)


def test_a_token_is_renewed_at_half_of_its_time(address):
    vault = provider(address)
    assert vault.renew_token() == inf
    Vault.token = {"ttl": 50, "renewable": True}
    assert vault.renew_token() == 30
    Vault.token = {"ttl": 50, "renewable": False}
    with pytest.raises(ValueError, match="expires in 50s"):
        vault.renew_token()


def test_files_that_are_not_there_are_named(address):
    vault = provider(address.replace("http:", "https:"), CAFile="/no/such/file")
    with pytest.raises(ValueError, match="/no/such/file"):
        vault.root(DOMAIN, Settings())


def test_a_cluster_from_consul_gets_a_key_of_its_own(address):
    """There, Vault signs for services, too, and no key is in the cluster."""

    async def main():
        given = {"Address": address, "Token": "right", "RootPKIPath": "pki"}
        given["ClusterID"] = DOMAIN[:36]
        options = ConnectOptions(enabled=True, provider="vault", ca_config=given)
        cluster = Cluster(connect=options)
        cluster.log.lead(True)
        authority = cluster.server.ca
        asked = DCSpecificRequest(min_query_index=1)
        await cluster.server.call("ConnectCA.Roots", asked)
        [state] = authority.provider_states()
        await cluster.log.propose(
            command("delete-provider-state", provider_state=state)
        )
        with pytest.raises(
            ConsulError, match="no private key is stored for the active"
        ):
            authority.signer()
        await authority.renew()
        leads_to(authority.signer().certificate, Vault.root[0])
        [root] = authority.roots()
        assert root.root_cert == Vault.root[0]
        cluster.log.lead(False)

    asyncio.run(main())


def test_of_a_new_cluster_with_wrong_settings_only_the_name_is_kept(address):
    """Else who mends the file would have mended nothing."""

    async def main():
        given = {"Address": address, "Token": "wrong", "RootPKIPath": "pki"}
        options = ConnectOptions(enabled=True, provider="vault", ca_config=given)
        authority = Cluster(connect=options).server.ca
        with pytest.raises(ValueError, match="403"):
            await authority.initialize_root()
        held = authority.config()
        assert held.cluster_id
        assert (held.provider, held.config) == ("consul", {})

    asyncio.run(main())


def test_the_token_is_renewed_from_the_start_and_soon_after_a_failure(
    address, monkeypatch
):
    renewals = []

    def renew_token(self):
        renewals.append(self.identity[0]["token"])
        if len(renewals) < 6:
            raise ValueError("Vault is sealed")
        return inf

    until = partial(polling.until_async, seconds=60, pause=0.01)

    async def main():
        given = {"Address": address, "Token": "right", "RootPKIPath": "pki"}
        given["ClusterID"] = DOMAIN[:36]
        options = ConnectOptions(enabled=True, provider="vault", ca_config=given)
        cluster = Cluster(connect=options)
        cluster.log.lead(True)
        await until(lambda: len(renewals) >= 6 and cluster.server.ca.roots())
        # A restore changes the stored configuration without a call to the CA manager.
        config = replace(cluster.server.ca.config(), config=given | {"Token": "new"})
        await cluster.log.propose(command("set-config", config=config))
        await until(lambda: "new" in renewals)
        cluster.log.lead(False)

    monkeypatch.setattr(vault_provider.Vault, "renew_token", renew_token)
    monkeypatch.setattr(ca_token_renewal, "RETRY_S", 0.001)
    asyncio.run(main())


def test_an_error_reveals_nothing_about_a_file(address, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "text").write_text("secret")
    (tmp_path / "directory").mkdir()
    for key in ("CAFile", "CAPath"):
        errors = set()
        for name in ("pipe", "text", "directory", "missing"):
            path = str(tmp_path / name)
            vault = provider(address.replace("http:", "https:"), **{key: path})
            with pytest.raises(ValueError, match="cannot load the TLS files") as raised:
                vault.root(DOMAIN, Settings())
            errors.add(str(raised.value).replace(path, ""))
        assert len(errors) == 1


def test_the_api_cannot_choose_a_client_key(address):
    async def main():
        files = {"CertFile": "vault.pem", "KeyFile": "vault-key.pem"}
        listed = {"cert_file": "vault.pem", "key_file": "vault-key.pem"}
        listed["cluster_id"] = DOMAIN[:36]
        cluster = Cluster(connect=ConnectOptions(enabled=True, ca_config=listed))
        cluster.log.lead(True)
        await cluster.server.call(
            "ConnectCA.Roots", DCSpecificRequest(min_query_index=1)
        )

        async def configure(provider="vault", **settings):
            given = {"Address": address, "Token": "right", "RootPKIPath": "pki"}
            config = CAConfiguration(provider=provider, config=given | settings)
            await cluster.server.ca.configure(config)

        await configure("consul", KeyFile="server-key.pem")
        for key in ("KeyFile", "key_file", "CertFile"):
            with pytest.raises(BadRequestError, match="is not permitted") as raised:
                await configure(**{key: "server-key.pem"})
            assert isinstance(error_from_text(str(raised.value)), BadRequestError)
        await configure(**files)
        listed.clear()  # A stored configuration needs no permission.
        await configure(**files, LeafCertTTL="48h")
        assert cluster.server.ca.config().config["LeafCertTTL"] == "48h"
        cluster.log.lead(False)

    asyncio.run(main())


def with_login(address, kind, **params):
    login = {"Type": kind, "MountPath": "/own/", "Params": params}
    return {"Address": address, "RootPKIPath": "pki", "AuthMethod": login}


@pytest.mark.parametrize(
    ("kind", "params"),
    [
        ("approle", {"role_id": "r", "secret_id": "s"}),
        ("approle", {"role_id": "r"}),
        ("jwt", {"jwt": "j"}),
        ("kubernetes", {"role": "r", "jwt": "j"}),
    ],
)
def test_inline_credentials_go_to_the_namespace_of_the_login(address, kind, params):
    spaces = {"Namespace": "a", "RootPKINamespace": "a/b"}
    vault_provider.Vault(with_login(address, kind, **params) | spaces).log_in()
    assert Vault.logins == [("/v1/auth/own/login", "a", params)]


@pytest.mark.parametrize(
    ("kind", "params", "error", "text"),
    [
        ("aws", {}, UnsupportedLoginError, "replace AuthMethod with a Token"),
        ("", {}, SettingsError, "with a Type"),
        ("jwt", {"role": "r"}, SettingsError, "needs jwt or path"),
        ("kubernetes", {}, SettingsError, "needs role"),
        (
            "approle",
            {"role_id": "r", "secret_id_file_path": "f"},
            SettingsError,
            "both",
        ),
        ("jwt", {"path": "/no/such/file"}, CredentialFileError, "path: /no/such/file"),
        ("jwt", {"jwt": "wrong"}, vault_provider.DeniedError, "'jwt': '<hidden>'"),
    ],
)
def test_each_failure_of_a_login_has_its_error(address, kind, params, error, text):
    with pytest.raises(error, match=text):
        vault_provider.Vault(with_login(address, kind, **params)).log_in()


@pytest.mark.parametrize("wrap", [dict, lambda block: [block]], ids=["block", "list"])
def test_the_credentials_of_a_login_are_hidden_and_restored(wrap):
    def config(secret):
        params = {"role": "r", "token_path": "t", "path": "p"}
        params |= dict.fromkeys(("jwt", "role_id", "secret_id", "password"), secret)
        return {"auth_method": wrap({"type": "jwt", "params": wrap(params)})}

    assert redact_secrets(config("s")) == config(HIDDEN)
    assert restore_secrets(config(HIDDEN), config("s")) == config("s")
    assert redact_secrets({"AuthMethod": [{}, {"jwt": "s"}]}) == {"AuthMethod": HIDDEN}


def test_the_api_cannot_choose_a_file_or_where_it_goes(address, tmp_path):
    for name in ("named", "imported", "other"):
        (tmp_path / name).write_text(name)
    named, imported, other = (
        with_login(address, "jwt", path=str(tmp_path / name))
        for name in ("named", "imported", "other")
    )
    elsewhere = {"Address": f"{address}/elsewhere"}

    async def main():
        own = named | {"cluster_id": DOMAIN[:36]}
        cluster = Cluster(connect=ConnectOptions(enabled=True, ca_config=own))
        cluster.log.lead(True)
        authority = cluster.server.ca
        await polling.until_async(authority.roots, 60)

        async def configure(config, provider="vault"):
            await authority.configure(CAConfiguration(provider=provider, config=config))

        async def store(config):
            stored = replace(authority.config(), config=config, modify_index=0)
            await cluster.log.propose(command("set-config", config=stored))

        async def is_refused(config, text="is not permitted"):
            with pytest.raises(BadRequestError, match=text) as raised:
                await configure(config)
            assert isinstance(error_from_text(str(raised.value)), BadRequestError)

        await configure(other, "consul")
        await is_refused(other)
        await is_refused(named | elsewhere)
        await is_refused(with_login(address, "kubernetes", role="r"), POD_TOKEN)
        await is_refused(named | {"Token": "right"}, "cannot both be set")
        await configure({"address": "first"} | named)
        assert "address" not in authority.config().config

        # The previous release accepted a token beside a login, which it ignored.
        await store(other | {"Token": "right"})
        await configure(other | {"Token": "right", "LeafCertTTL": "9h"})
        await is_refused(other)

        await store(imported)
        await configure(imported | {"Namespace": "a"})
        await is_refused(imported | elsewhere)
        assert {body["jwt"] for *_, body in Vault.logins} == {"named", "imported"}
        cluster.log.lead(False)

    asyncio.run(main())


def test_invalid_settings_of_the_built_in_ca_are_replaced_without_a_rotation():
    async def main():
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        authority = cluster.server.ca
        roots = await polling.until_async(authority.roots, 60)
        stored = replace(authority.config(), config={"LeafCertTTL": "soon"})
        await cluster.log.propose(command("set-config", config=stored))
        await authority.configure(CAConfiguration(provider="consul", config={}))
        assert authority.signer().certificate == roots[0].root_cert
        cluster.log.lead(False)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("ca_config", "warning"),
    [
        ({"auth_method": [{"type": "kubernetes"}]}, ""),
        ({"AuthMethod": {"Type": "aws"}}, "cannot log in with this type"),
        ({"auth_method": {"type": "jwt"}, "token": "t"}, "because token is set too"),
    ],
)
def test_a_login_without_effect_in_a_file_gets_a_warning(ca_config, warning):
    raw = {"connect": {"ca_provider": "vault", "ca_config": ca_config}}
    found = [*unsupported_key_warnings(raw)]
    assert [warning in text for text in found] == [True] * bool(warning)
