"""An authority whose root is in Vault, here one that knows four paths."""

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

from pyconsul.endpoints.connect import ca_token_renewal
from pyconsul.endpoints.connect import ca_vault as vault_provider
from pyconsul.endpoints.connect.ca_manager import command
from pyconsul.endpoints.context import ConnectOptions
from pyconsul.mesh import certificates
from pyconsul.mesh.settings import HIDDEN, Settings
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

    def log_message(self, format, *args):
        pass

    def do_GET(self):
        if self.path == "/v1/auth/token/lookup-self":
            return self.answer(200, {"data": Vault.token})
        assert self.path == "/v1/pki/ca/pem"
        return self.answer(
            404 if Vault.root is None else 200, Vault.root and Vault.root[0]
        )

    def do_POST(self):
        data = self.rfile.read(int(self.headers["Content-Length"]))
        body = json.loads(data or b"{}")
        now = time.time_ns()
        if self.headers["X-Vault-Token"] != "right":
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
    Vault.root, Vault.token = None, {"ttl": 0}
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
