"""Vault as the authority: the root's key stays there.

It signs an intermediate for each datacenter, whose leader signs certificates with that.
So a service never waits for Vault, and Vault may be away for months.

Observed: the PKI secrets engine of Vault 2.0, its HTTP API.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from math import inf
from secrets import token_hex
from typing import Any, Protocol, cast
from urllib.parse import quote

from pyconsul.mesh.settings import Settings, SettingsError, plain_names
from pyconsul.types.durations import SECOND
from pyconsul.types.mesh import CAConfiguration
from pyconsul_client.errors import ClientError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

VAULT = "vault"
_TIMEOUT_S = 20.0
_ABSENT = 404
_NOTHING = 204
_SHOWN = 300
_ISSUERS_MAX = 100
_SHORT = 8
"""Common names hold 64 characters only."""


class Provider(Protocol):
    """An authority whose root has its key elsewhere; called in threads.

    Everything raises ``ValueError`` with a text that says what is wrong.
    """

    @property
    def identity(self) -> object:
        """Which authority it is, and how it is asked; to compare, not to show."""
        ...

    def root(self, trust_domain: str, settings: Settings) -> str:
        """Return the root's certificate; make a root where there is none."""
        ...

    def sign(self, root: str, request: str, trust_domain: str, ttl: int) -> str:
        """Return the certificate of a datacenter's authority, signed by a root."""
        ...

    def cross_sign(self, root: str, certificate: str) -> str:
        """Return another root's certificate as signed by one."""
        ...

    def renew_token(self) -> float:
        """Renew the provider's token; return the seconds until the next renewal."""
        ...


def provider_of(config: CAConfiguration) -> Provider | None:
    """Return who has the root's key, ``None``: we do; raises ``SettingsError``."""
    return Vault(config.config or {}) if config.provider == VAULT else None


_WANTED = {
    "token": "a Vault token",
    "address": "a Vault address",
    "rootpkipath": "a valid path to a root PKI backend",
}
_FILES = ("cafile", "capath", "certfile", "keyfile")


class Vault:
    """The PKI engine at ``RootPKIPath`` of the Vault at ``Address``."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        given = plain_names(config)
        for name, shown in _WANTED.items():
            if not isinstance(given.get(name), str) or not given[name]:
                raise SettingsError(f"must provide {shown}")
        names = (*_WANTED, *_FILES, "namespace", "tlsservername")
        texts = {name: str(given.get(name) or "") for name in names}
        trusts_all = str(given.get("tlsskipverify") or False).lower() in ("true", "1")
        self.identity = texts, trusts_all
        self._path = texts["rootpkipath"].strip("/")
        self._headers = {"X-Vault-Token": texts["token"]}
        if texts["namespace"]:
            self._headers["X-Vault-Namespace"] = texts["namespace"]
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
        self._options.verify = not trusts_all

    def root(self, trust_domain: str, settings: Settings) -> str:
        """See ``Provider``."""
        status, found = self._call("GET", f"{self._path}/ca/pem")
        if status == 200 and b"-----BEGIN" in found:
            return found.decode("ascii", "replace").strip() + "\n"
        mount = f"sys/mounts/{self._path}"
        ttl = f"{settings.root_ttl // SECOND}s"
        lease = {"max_lease_ttl": ttl}
        if status == _ABSENT:
            self._call("POST", mount, type="pki", config=lease)
        else:
            # An engine allows 32 days unless it is told otherwise. That takes a right
            # which not everybody gives.
            with contextlib.suppress(ValueError):
                self._call("POST", f"{mount}/tune", **lease)
        return self._certificate(
            f"{self._path}/root/generate/internal",
            # A name of its own: by two roots of one name nothing can be checked.
            common_name=f"pri-{token_hex(4)}.vault.ca.{trust_domain[:_SHORT]}.consul",
            uri_sans=f"spiffe://{trust_domain}",
            key_type=settings.key_type,
            key_bits=settings.key_bits,
            ttl=ttl,
        )

    def sign(self, root: str, request: str, trust_domain: str, ttl: int) -> str:
        """See ``Provider``."""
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
        """See ``Provider``."""
        from pyconsul.mesh.certificates import read_certificate

        path = f"{self._issuer(root)}/sign-self-issued"
        signed = self._certificate(path, certificate=certificate)
        found = read_certificate(signed)
        if found.issuer == found.subject:
            # Vault says of such a certificate that its own key has signed it.
            name = found.subject.rfc4514_string()
            raise ValueError(f"both are {name}, and names have to differ")
        return signed

    def _issuer(self, root: str) -> str:
        """Return the path of a root; the engine's own may be its successor."""
        if self._has(f"{self._path}/ca/pem", root):
            return f"{self._path}/root"
        known = self._answer("LIST", f"{self._path}/issuers", "data").get("keys")
        for name in cast("list[object]", known or [])[:_ISSUERS_MAX]:
            if self._has(f"{self._path}/issuer/{name}/pem", root):
                return f"{self._path}/issuer/{name}"
        raise ValueError(f"Vault no longer has the key of the root at {self._path}")

    def _has(self, path: str, root: str) -> bool:
        return self._call("GET", path)[1].split() == root.encode().split()

    def renew_token(self) -> float:
        """See ``Provider``."""
        token = self._answer("GET", "auth/token/lookup-self", "data")
        left_s = token.get("ttl")
        if not left_s:
            return inf
        if not token.get("renewable"):
            raise ValueError(f"the token for Vault ends in {left_s}s: set another one")
        renewed = self._answer("POST", "auth/token/renew-self", "auth")
        return float(renewed.get("lease_duration") or 0) / 2

    def _certificate(self, path: str, **body: Any) -> str:
        """Return what is made or signed at a path."""
        found = self._answer("POST", path, "data", **body).get("certificate")
        if not isinstance(found, str):
            raise ValueError(f"Vault answers {path} without a certificate")
        return found.strip() + "\n"

    def _answer(self, method: str, path: str, part: str, **body: Any) -> dict[str, Any]:
        """Return a part of the JSON object that is the answer."""
        status, found = self._call(method, path, **body)
        if status == _ABSENT:
            raise ValueError(f"Vault has no {path}")
        answer = _plain_object(found).get(part)
        if not isinstance(answer, dict):
            raise ValueError(f"Vault answers {path} without {part!r} in JSON")
        return cast("dict[str, Any]", answer)

    def _call(self, method: str, path: str, **body: Any) -> tuple[int, bytes]:
        try:
            status, headers, found = request(
                method,
                f"/v1/{quote(path)}",
                json.dumps(body).encode() if body else b"",
                self._headers,
                options=self._options,
                timeout=_TIMEOUT_S,
            )
        except ClientError as error:
            raise ValueError(f"Vault cannot be asked: {error}") from None
        if status >= 300 and status != _ABSENT:
            why = _reasons(found) or headers.get("location", "")
            raise ValueError(f"Vault refused {path}: {status} {why}"[:_SHOWN])
        return status, found


def _plain_object(data: bytes) -> dict[str, Any]:
    try:
        found: object = json.loads(data)
    except ValueError:
        found = None
    return cast("dict[str, Any]", found) if isinstance(found, dict) else {}


def _reasons(data: bytes) -> str:
    """Return the errors of an answer in one line."""
    errors = cast("list[object]", _plain_object(data).get("errors") or [])
    text = " ".join(map(str, errors))
    return " ".join((text or data.decode("utf-8", "replace")).split())
