"""Logins that another server vouches for: one of our own on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import json
import ssl
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from typing import Any

import jwt
import pytest
from auth_method_clusters import DISCOVERY, KEYS, NEW, OLD, cluster_with, login
from certificates import server_files
from jwt.algorithms import ECAlgorithm

from pyconsul.acl.jwts import read_config
from pyconsul.endpoints.authmethod import http_client, jwks, kubernetes
from pyconsul.types.errors import ConsulError

REVIEW = "/apis/authentication.k8s.io/v1/tokenreviews"
ACCOUNT = "/api/v1/namespaces/shop/serviceaccounts/web"


class Stub(ThreadingHTTPServer):
    """Answers with what ``pages`` has, and notes what it was asked."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.pages: dict[str, Any] = {}
        self.statuses: dict[str, int] = {}
        self.asked: list[tuple[str, str | None, Any]] = []


class Handler(BaseHTTPRequestHandler):
    server: Stub

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        secret = self.headers.get("Authorization")
        self.server.asked.append((self.path, secret, json.loads(body or "null")))
        page = self.server.pages.get(self.path)
        if page == "late":
            with contextlib.suppress(ConnectionError):
                self.rfile.read()  # This returns when the client gives up.
            return
        moved = isinstance(page, str) and page.startswith(("/", "http:"))
        usual = 302 if moved else 404 if page is None else 200
        self.send_response(self.server.statuses.get(self.path, usual))
        if moved:
            self.send_header("Location", page)
        if isinstance(page, bytes) and page.startswith(b"\x1f\x8b"):
            self.send_header("Content-Encoding", "gzip")
        self.end_headers()
        self.wfile.write(page if isinstance(page, bytes) else json.dumps(page).encode())

    do_POST = do_GET

    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.fixture
def stub() -> Iterator[Stub]:
    with Stub() as server:
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def published(*keys: Any) -> dict[str, Any]:
    found = [ECAlgorithm.to_jwk(one.public_key(), as_dict=True) for one in keys]
    return {"keys": [*found, {"kty": "oct", "k": "c2VjcmV0"}]}


def signed(key: Any, **claims: Any) -> str:
    usual = {"iat": time.time(), "exp": time.time() + 600, "user": "web"}
    return jwt.encode(usual | claims, key, "ES256")


def claims(**source: str) -> dict[str, Any]:
    return {
        "JWTSupportedAlgs": ["ES256"],
        "ClaimMappings": {"user": "who"},
        **source,
    }


def test_keys_by_url_are_kept_until_a_new_one_comes(
    stub: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        stub.pages[KEYS] = published(OLD)
        config = claims(JWKSURL=stub.url + KEYS)
        cluster = await cluster_with("jwt", "${value.who}", config)
        both = [login(cluster, signed(OLD)), login(cluster, signed(OLD))]
        assert await asyncio.gather(*both) == ["web", "web"]
        stub.pages[KEYS] = published(NEW)
        assert len(stub.asked) == 1
        monkeypatch.setattr("pyconsul.endpoints.authmethod.jwks.RETRY_S", 0)
        assert await login(cluster, signed(NEW)) == "web"
        assert len(stub.asked) == 2

    asyncio.run(main())


def test_an_issuer_tells_where_its_keys_are(stub: Stub) -> None:
    async def main() -> None:
        stub.pages[DISCOVERY] = {"issuer": stub.url, "jwks_uri": stub.url + KEYS}
        stub.pages[KEYS] = published(OLD)
        config = claims(OIDCDiscoveryURL=stub.url, BoundIssuer="other")
        cluster = await cluster_with("jwt", "${value.who}", config)
        assert await login(cluster, signed(OLD, iss=stub.url)) == "web"
        with pytest.raises(ConsulError, match="error validating claims"):
            await login(cluster, signed(OLD, iss="other"))
        stub.pages[DISCOVERY]["issuer"] = "other"
        cluster.server.jwks_cache = jwks.JwksCache()
        with pytest.raises(ConsulError, match="has the issuer other"):
            await login(cluster, signed(OLD, iss=stub.url))

    asyncio.run(main())


def test_discovery_follows_the_announced_algorithms(
    stub: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    def announce(names: object) -> None:
        stub.pages[DISCOVERY] = {"issuer": stub.url, "jwks_uri": stub.url + KEYS}
        stub.pages[DISCOVERY]["id_token_signing_alg_values_supported"] = names

    async def main() -> None:
        announce(None)
        stub.pages[KEYS] = gzip.compress(json.dumps(published(OLD)).encode())
        config = {"OIDCDiscoveryURL": stub.url, "ClaimMappings": {"user": "who"}}
        cluster = await cluster_with("jwt", "${value.who}", config)
        with pytest.raises(ConsulError, match=r"discovery allows RS256$"):
            await login(cluster, signed(OLD, iss=stub.url))
        announce(["none", "HS256", {}, "ES256"])
        assert await login(cluster, signed(OLD, iss=stub.url)) == "web"

    monkeypatch.setattr(jwks, "RETRY_S", 0)
    asyncio.run(main())


def test_an_issuer_with_https_names_no_keys_by_http(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    issuer = "https://issuer.test"
    found = {"issuer": issuer, "jwks_uri": "http://issuer.test/keys"}

    async def ask(url: str, authority: str) -> dict[str, Any]:
        assert url == issuer + DISCOVERY, "what http has must not even be read"
        return found

    monkeypatch.setattr(jwks, "fetch_json", ask)
    config = read_config(claims(OIDCDiscoveryURL=issuer))
    with pytest.raises(ConsulError, match="must use https"):
        asyncio.run(jwks.JwksCache().find(config))


@pytest.mark.parametrize(
    ("page", "error"),
    [
        (None, "/keys returned status 404"),
        (b"<html>", "/keys did not return a JSON object"),
        ({}, "/keys: invalid JSON Web Key Set"),
        (b" " * 3000, "/keys returned more than 2000 bytes"),
        (gzip.compress(b" " * 3000, mtime=0), "/keys returned more than 2000 bytes"),
        (b"\x1f\x8b broken", "/keys failed: malformed gzip response"),
        ("late", "/keys did not respond within 0.05s"),
    ],
)
def test_an_error_says_who_does_not_answer_and_why(
    stub: Stub, page: Any, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def serve(keys: Any) -> None:
        stub.pages[KEYS] = keys
        monkeypatch.setattr(http_client, "TIME_LIMIT_S", 0.05 if keys == "late" else 60)

    async def main() -> None:
        monkeypatch.setattr(http_client, "SIZE_MAX", 2000)
        serve(page)
        config = claims(JWKSURL=stub.url + KEYS)
        with pytest.raises(ConsulError, match=f"error checking JWKSURL: .*{error}"):
            await cluster_with("jwt", "${value.who}", config)
        serve(published(OLD))
        cluster = await cluster_with("jwt", "${value.who}", config)
        serve(page)
        cluster.server.jwks_cache = jwks.JwksCache()
        with pytest.raises(ConsulError, match=error):
            await login(cluster, signed(OLD))

    asyncio.run(main())


def test_accounts_of_kubernetes(stub: Stub) -> None:
    async def main() -> None:
        user = {"username": "system:serviceaccount:shop:web", "uid": "u"}
        stub.pages[REVIEW] = {"status": {"authenticated": True, "user": user}}
        stub.pages[ACCOUNT] = {"metadata": {"name": "web"}}
        config = {"Host": stub.url, "ServiceAccountJWT": "ours"}
        name = "${serviceaccount.namespace}-${serviceaccount.name}"
        cluster = await cluster_with("kubernetes", name, config)
        assert await login(cluster, "theirs") == "shop-web"
        path, secret, body = stub.asked[0]
        assert (path, secret) == (REVIEW, "Bearer ours")
        assert body["spec"] == {"token": "theirs"}
        annotations = {"consul.hashicorp.com/service-name": "front"}
        stub.pages[ACCOUNT] = {"metadata": {"annotations": annotations}}
        assert await login(cluster, "theirs") == "shop-front"
        user["username"] = "admin"
        with pytest.raises(ConsulError, match="not belong to a service account"):
            await login(cluster, "theirs")
        stub.pages[REVIEW] = {"status": {"authenticated": False}}
        with pytest.raises(ConsulError, match="service account jwt not valid"):
            await login(cluster, "theirs")
        stub.pages[REVIEW] = {"kind": "Status", "message": "you cannot create reviews"}
        stub.statuses[REVIEW] = 403
        with pytest.raises(ConsulError, match="status 403: you cannot create reviews"):
            await login(cluster, "theirs")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("kind", "config", "error"),
    [
        ("jwt", {"JWKSURL": "keys"}, 'JWKSURL "keys" is not a valid URL'),
        ("jwt", {"OIDCDiscoveryURL": "ftp://a"}, "OIDCDiscoveryURL"),
        ("jwt", {"JWKSURL": "https://a", "JWKSCACert": "x"}, "CA certificate"),
        ("kubernetes", {}, "Config.Host is required"),
        ("kubernetes", {"Host": "https://a"}, "ServiceAccountJWT is required"),
        ("kubernetes", {"Hosts": "https://a"}, "error decoding config"),
    ],
)
def test_a_method_that_can_ask_nobody_is_refused(
    kind: str, config: dict[str, Any], error: str
) -> None:
    with pytest.raises(ConsulError, match=error):
        asyncio.run(cluster_with(kind, "x", config))


def test_keys_may_have_moved_and_secrets_stay(stub: Stub) -> None:
    stub.pages = {"/old": KEYS, KEYS: {"keys": []}}

    assert asyncio.run(http_client.fetch_json(f"{stub.url}/old", "")) == {"keys": []}
    with pytest.raises(ConsulError, match="returned status 302"):
        asyncio.run(
            http_client.fetch_json(
                f"{stub.url}/old", "", authorization="Bearer s", body={}
            )
        )
    assert [path for path, *_ in stub.asked] == ["/old", KEYS, "/old"]


def test_a_way_with_tls_does_not_lead_to_one_without(
    stub: Stub, tmp_path: Path
) -> None:
    (files,) = server_files(tmp_path, "dc1")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(files.cert_file, files.key_file)
    stub.socket = context.wrap_socket(stub.socket, server_side=True)
    with Stub() as plain:
        thread = Thread(target=plain.serve_forever, args=(0.01,))
        thread.start()
        plain.pages = {KEYS: {"keys": []}}
        stub.pages = {KEYS: plain.url + KEYS}
        url = stub.url.replace("http:", "https:") + KEYS
        try:
            with pytest.raises(ConsulError, match="a URL without TLS"):
                asyncio.run(
                    http_client.fetch_json(url, Path(files.ca_file).read_text())
                )
        finally:
            plain.shutdown()
            thread.join()


def test_a_kubernetes_host_without_a_scheme_uses_https() -> None:
    given = {"Host": "127.0.0.1:6443", "ServiceAccountJWT": "ours"}
    assert kubernetes.read_config(given).host == "https://127.0.0.1:6443"


def test_the_cached_keys_are_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch_keys(config: Any) -> jwks.Issuer:
        return jwks.Issuer(keys=[object()] * 1000)

    async def main() -> None:
        cache = jwks.JwksCache()
        for number in range(20):
            config = SimpleNamespace(
                jwks_url=f"{number}",
                jwks_ca_cert="",
                discovery_url="",
                discovery_ca_cert="",
            )
            assert len((await cache.find(config)).keys) == 1000
            assert 0 < len(cache._cache) <= 4

    monkeypatch.setattr(jwks, "_fetch_issuer", fetch_keys)
    asyncio.run(main())
