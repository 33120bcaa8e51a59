"""The Vault CA provider, which keeps the root's private key in Vault.

Vault signs an intermediate certificate for each datacenter. That datacenter's leader
uses the intermediate to sign leaf certificates. Services therefore never wait for
Vault, and Vault can be unavailable for months.

This module follows the observed behaviour of the HTTP API of Vault 2.0's PKI secrets
engine.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Mapping
from math import inf
from secrets import token_hex
from typing import Any, cast
from urllib.parse import quote

from pyconsul.mesh.settings import Settings, SettingsError, plain_names
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import BadRequestError
from pyconsul.types.mesh import CAConfiguration
from pyconsul_client.errors import ClientError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

VAULT = "vault"
_TIMEOUT_S = 20.0
_NOT_FOUND = 404
_ERROR_LENGTH_MAX = 300
_ISSUERS_MAX = 100
_SHORT = 8
"""The number of characters of the trust domain that go into a CA's common name.

The trust domain is truncated because a common name is limited to 64 characters.
"""


class TokenNotRenewableError(ValueError):
    """The CA provider's token has an expiration time but is not renewable."""


def provider_of(config: CAConfiguration) -> Vault | None:
    """Return the external provider, or ``None`` for the built-in CA.

    Raises ``SettingsError`` for invalid settings.
    """
    return Vault(config.config or {}) if config.provider == VAULT else None


_REQUIRED = {
    "token": "a Vault token",
    "address": "a Vault address",
    "rootpkipath": "a valid path to a root PKI backend",
}
_CLIENT_FILES = {"certfile": "CertFile", "keyfile": "KeyFile"}
_FILES = {"cafile": "CAFile", "capath": "CAPath", **_CLIENT_FILES}


def check_client_files(wanted: CAConfiguration, *trusted: Mapping[str, Any]) -> None:
    """Reject a client certificate or key that no ``trusted`` configuration names.

    Otherwise, ``operator:write`` could make the leader authenticate to any address with
    any key on its disk, such as that of its own server certificate.
    """
    if wanted.provider != VAULT:
        return
    given = plain_names(wanted.config or {})
    for key, name in _CLIENT_FILES.items():
        path = given.get(key)
        if path and all(plain_names(other).get(key) != path for other in trusted):
            raise BadRequestError(
                f"{name} {path!r} is not permitted: first set the same {name} in "
                "connect.ca_config on every server, and restart them"
            )


class Vault:
    """A CA provider that uses a Vault PKI secrets engine.

    The ``Address`` and ``RootPKIPath`` settings of the CA configuration locate the
    engine. The methods run in worker threads and raise ``ValueError`` on failure.
    """

    def __init__(self, config: Mapping[str, Any]) -> None:
        given = plain_names(config)
        for name, shown in _REQUIRED.items():
            if not isinstance(given.get(name), str) or not given[name]:
                raise SettingsError(f"must provide {shown}")
        names = (*_REQUIRED, *_FILES, "namespace", "rootpkinamespace", "tlsservername")
        texts = {name: str(given.get(name) or "") for name in names}
        skip_verify = str(given.get("tlsskipverify") or False).lower() in ("true", "1")
        self.identity = texts, skip_verify
        """The address and credentials, only for comparisons. Never log them."""
        self._files = {key: texts[key] for key in _FILES if texts[key]}
        self._path = texts["rootpkipath"].strip("/")
        self._headers = {"X-Vault-Token": texts["token"]}
        if texts["namespace"]:
            self._headers["X-Vault-Namespace"] = texts["namespace"]
        self._pki_headers = dict(self._headers)
        if texts["rootpkinamespace"]:
            self._pki_headers["X-Vault-Namespace"] = texts["rootpkinamespace"]
        try:
            self._options = resolve(
                {},
                address=texts["address"],
                ca_file=texts["cafile"],
                ca_path=texts["capath"],
                client_cert=texts["certfile"],
                client_key=texts["keyfile"],
                server_name=texts["tlsservername"],
            )
        except ClientError as error:
            raise SettingsError(f"Vault: {error}") from None
        self._options.verify = not skip_verify

    def root(self, trust_domain: str, settings: Settings) -> str:
        """Return the root certificate of the Vault PKI secrets engine.

        If necessary, this method first mounts the engine and generates the root.
        """
        status, body = self._call("GET", f"{self._path}/ca/pem")
        if status == 200 and b"-----BEGIN" in body:
            return body.decode("ascii", "replace").strip() + "\n"
        mount = f"sys/mounts/{self._path}"
        ttl = f"{settings.root_ttl // SECOND}s"
        lease = {"max_lease_ttl": ttl}
        if status == _NOT_FOUND:
            self._call("POST", mount, type="pki", config=lease)
        else:
            # An engine's default maximum TTL is 32 days. Raising it needs a permission
            # that the token may lack.
            with contextlib.suppress(ValueError):
                self._call("POST", f"{mount}/tune", **lease)
        return self._certificate(
            f"{self._path}/root/generate/internal",
            # Use a unique name, because two roots with the same name break
            # verification.
            common_name=f"pri-{token_hex(4)}.vault.ca.{trust_domain[:_SHORT]}.consul",
            uri_sans=f"spiffe://{trust_domain}",
            key_type=settings.key_type,
            key_bits=settings.key_bits,
            ttl=ttl,
        )

    def sign(self, root: str, request: str, trust_domain: str, ttl: int) -> str:
        """Sign an intermediate CSR with ``root``; ``ttl`` is in nanoseconds."""
        return self._certificate(
            f"{self._issuer(root)}/sign-intermediate",
            csr=request,
            common_name=f"sec-{token_hex(4)}.vault.ca.{trust_domain[:_SHORT]}.consul",
            uri_sans=f"spiffe://{trust_domain}",
            format="pem",
            max_path_length=0,
            ttl=f"{ttl // SECOND}s",
        )

    def cross_sign(self, root: str, certificate: str) -> str:
        """Have Vault cross-sign another root's certificate with ``root``."""
        from pyconsul.mesh.certificates import read_certificate

        path = f"{self._issuer(root)}/sign-self-issued"
        signed = self._certificate(path, certificate=certificate)
        parsed = read_certificate(signed)
        if parsed.issuer == parsed.subject:
            # Vault marks such a certificate as self-signed.
            name = parsed.subject.rfc4514_string()
            raise ValueError(
                f"both roots have the subject {name}, but the names must differ"
            )
        return signed

    def _issuer(self, root: str) -> str:
        """Return the Vault API path of the PKI issuer whose certificate is ``root``.

        That issuer might no longer be the engine's default issuer.
        """
        if self._has(f"{self._path}/ca/pem", root):
            return f"{self._path}/root"
        known = self._call_json("LIST", f"{self._path}/issuers", "data").get("keys")
        for name in cast("list[object]", known or [])[:_ISSUERS_MAX]:
            if self._has(f"{self._path}/issuer/{name}/pem", root):
                return f"{self._path}/issuer/{name}"
        raise ValueError(f"Vault no longer has the key of the root at {self._path}")

    def _has(self, path: str, root: str) -> bool:
        return self._call("GET", path)[1].split() == root.encode().split()

    def renew_token(self) -> float:
        """Renew the Vault token and return the seconds until the next renewal."""
        token = self._call_json("GET", "auth/token/lookup-self", "data")
        left_s = token.get("ttl")
        if not left_s:
            return inf
        if not token.get("renewable"):
            raise TokenNotRenewableError(
                f"the Vault token expires in {left_s}s and is not renewable: "
                "configure a new token"
            )
        renewed = self._call_json("POST", "auth/token/renew-self", "auth")
        return float(renewed.get("lease_duration") or 0) / 2

    def _certificate(self, path: str, **body: Any) -> str:
        """POST to a Vault path and return the certificate from the response."""
        pem = self._call_json("POST", path, "data", **body).get("certificate")
        if not isinstance(pem, str):
            raise ValueError(f"Vault's response for {path} has no certificate")
        return pem.strip() + "\n"

    def _call_json(
        self, method: str, path: str, part: str, **body: Any
    ) -> dict[str, Any]:
        """Call Vault and return the object under ``part`` in its JSON response."""
        status, content = self._call(method, path, **body)
        if status == _NOT_FOUND:
            raise ValueError(f"Vault path {path} was not found")
        section = _plain_object(content).get(part)
        if not isinstance(section, dict):
            raise ValueError(f"Vault's response for {path} has no JSON object {part!r}")
        return cast("dict[str, Any]", section)

    def _check_files(self) -> None:
        """Raise ``ValueError`` unless the TLS files load.

        A pipe or a device could block the thread. The error is the same for every
        cause, so that it reveals nothing about the server's other files.
        """
        if not (self._files and self._options.scheme == "https"):
            return
        with contextlib.suppress(ClientError):
            if all(
                os.path.isdir(path) if key == "capath" else os.path.isfile(path)
                for key, path in self._files.items()
            ):
                self._options.ssl_context()
                return
        named = ", ".join(f"{_FILES[key]} {path}" for key, path in self._files.items())
        raise ValueError(
            f"cannot load the TLS files for Vault ({named}): they must be regular PEM "
            "files that the server can read, and CertFile needs its KeyFile"
        )

    def _call(self, method: str, path: str, **body: Any) -> tuple[int, bytes]:
        self._check_files()
        try:
            status, headers, content = request(
                method,
                f"/v1/{quote(path)}",
                json.dumps(body).encode() if body else b"",
                self._headers if path.startswith("auth/") else self._pki_headers,
                options=self._options,
                timeout=_TIMEOUT_S,
            )
        except ClientError as error:
            raise ValueError(f"request to Vault failed: {error}") from None
        if status >= 300 and status != _NOT_FOUND:
            reason = _error_messages(content) or headers.get("location", "")
            raise ValueError(
                f"Vault rejected {path}: {status} {reason}"[:_ERROR_LENGTH_MAX]
            )
        return status, content


def _plain_object(data: bytes) -> dict[str, Any]:
    try:
        decoded: object = json.loads(data)
    except ValueError:
        decoded = None
    return cast("dict[str, Any]", decoded) if isinstance(decoded, dict) else {}


def _error_messages(data: bytes) -> str:
    """Return the error messages of a Vault response as one line."""
    errors = cast("list[object]", _plain_object(data).get("errors") or [])
    text = " ".join(map(str, errors))
    return " ".join((text or data.decode("utf-8", "replace")).split())
