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
import logging
import os
from collections.abc import Mapping
from functools import partial
from math import inf
from secrets import token_hex
from typing import Any, cast
from urllib.parse import quote

from pyconsul.endpoints.connect.ca_vault_auth import AuthMethod
from pyconsul.mesh.settings import HIDDEN, Settings, SettingsError, plain_names
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.errors import BadRequestError
from pyconsul.types.mesh import CAConfiguration
from pyconsul_client.errors import ClientError
from pyconsul_client.oneshot import request
from pyconsul_client.options import read_ca_directory, read_ca_file, resolve

_log = logging.getLogger("server.connect")
VAULT = "vault"
CA_VARIABLES = {
    "VAULT_CACERT": read_ca_file,
    "VAULT_CAPATH": partial(read_ca_directory, nested=True),
}
"""The only variables of Vault's own client that apply."""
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


class DeniedError(ValueError):
    """Vault rejected a login or a request."""


class ForbiddenError(DeniedError):
    """The token is invalid, or its policies do not allow a request."""


class UnreachableError(ValueError):
    """Vault did not respond, failed the TLS handshake, or is sealed or overloaded."""


def provider_of(config: CAConfiguration) -> Vault | None:
    """Return the external provider, or ``None`` for the built-in CA.

    Raises ``SettingsError`` for invalid settings.
    """
    return Vault(config.config or {}) if config.provider == VAULT else None


_CLIENT_FILES = {"certfile": "CertFile", "keyfile": "KeyFile"}
_FILES = {"cafile": "CAFile", "capath": "CAPath", **_CLIENT_FILES}


def check_required(config: Mapping[str, Any], *, is_primary: bool = True) -> None:
    """Raise ``SettingsError`` if a setting is missing that Consul requires too."""
    given = plain_names(config)
    required = {} if given.get("authmethod") else {"token": "a Vault token"}
    required["address"] = "a Vault address"
    if is_primary:
        required["rootpkipath"] = "a valid path to a root PKI backend"
    for name, shown in required.items():
        if not isinstance(given.get(name), str) or not given[name]:
            other = " or an AuthMethod" if name == "token" else ""
            raise SettingsError(f"must provide {shown}{other}")


def check_files(
    wanted: Mapping[str, Any], in_use: Mapping[str, Any], configured: Mapping[str, Any]
) -> None:
    """Reject credential files that neither of the other two configurations names.

    Otherwise, ``operator:write`` could make the leader send any file on its disk to any
    address, or authenticate with any key, such as that of its own server certificate.
    """
    new, old, own = map(plain_names, (wanted, in_use, configured))
    for key, name in _CLIENT_FILES.items():
        if (path := new.get(key)) and path not in (old.get(key), own.get(key)):
            raise _not_permitted(f"{name} {path!r}", name)
    # With both settings, the token applies. Consul would reject them.
    had_both = old.get("token") and old.get("authmethod")
    if new.get("token") and new.get("authmethod") and not had_both:
        raise BadRequestError("AuthMethod and Token cannot both be set: remove one")
    permitted = _sent_files(own) | _sent_files({} if had_both else old)
    if not new.get("token") and (others := _sent_files(new) - permitted):
        what = f"AuthMethod's file {min(others)[1]!r} with this Address"
        raise _not_permitted(what, "Address and AuthMethod")


def _not_permitted(what: str, settings: str) -> BadRequestError:
    return BadRequestError(
        f"{what} is not permitted: first set the same {settings} in "
        "connect.ca_config on every server, and restart them"
    )


def _sent_files(given: Mapping[str, Any]) -> set[tuple[str, str]]:
    try:
        paths = AuthMethod(given.get("authmethod")).files.values()
    except SettingsError:
        return set()
    return {(str(given.get("address")).rstrip("/"), path) for path in paths}


class Vault:
    """A CA provider that uses a Vault PKI secrets engine.

    The ``Address`` and ``RootPKIPath`` settings of the CA configuration locate the
    engine. The methods run in worker threads and raise ``ValueError`` on failure. None
    of them logs in by itself, because a rejected login must not be repeated at once.
    """

    def __init__(self, config: Mapping[str, Any]) -> None:
        check_required(config)
        given = plain_names(config)
        names = (*_FILES, "token", "address", "rootpkipath", "tlsservername")
        names += ("namespace", "rootpkinamespace")
        texts = {name: str(given.get(name) or "") for name in names}
        skip_verify = str(given.get("tlsskipverify") or False).lower() in ("true", "1")
        self.auth = None if texts["token"] else AuthMethod(given["authmethod"])
        login = self.auth and self.auth.identity
        self.login_identity = texts["address"], texts["namespace"], login
        self.identity = texts, skip_verify, login
        """The address and credentials, only for comparisons. Never log them."""
        self._files = {key: texts[key] for key in _FILES if texts[key]}
        self.path = texts["rootpkipath"].strip("/")
        self._token = texts["token"]
        self._namespace = texts["namespace"]
        self._pki_namespace = texts["rootpkinamespace"] or self._namespace
        self._first_lease_s = self._lease_s = 0.0
        self._is_renewable = True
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

    def log_in(self, fields: Mapping[str, str] | None = None) -> None:
        """Make one login with ``fields``, or else with the configured credentials.

        This method does nothing if the settings have a token.
        """
        if self.auth is None:
            return
        self._token = ""
        body = fields or self.auth.read()
        login = self._call_json("POST", self.auth.path, "auth", **body)
        self._token = str(login.get("client_token") or "")
        self._first_lease_s = self._lease_s = float(login.get("lease_duration") or 0)
        self._is_renewable = login.get("renewable") is not False

    def reuse_login(self, other: Vault | None) -> bool:
        """Take over and renew ``other``'s token; return whether it is still good."""
        if other is None or other.login_identity != self.login_identity:
            return False
        self._token, self._first_lease_s = other._token, other._first_lease_s
        self._is_renewable = other._is_renewable  # A batch token is not.
        try:
            if self._is_renewable:
                self._lease_s = self._renew()
            else:
                self._lease_s = float(self._look_up_token().get("ttl") or 0)
        except DeniedError:
            return False
        # The lease shrinks as the token approaches its maximum TTL.
        return self._lease_s > self._first_lease_s / 2

    def read_root(self) -> str:
        """Return the engine's CA certificate and its issuers, or ``""`` without one."""
        root = self._pem("ca/pem")[1]
        return root and self._with_chain(root)

    def _with_chain(self, root: str) -> str:
        """Return ``root``'s chain in Vault, or ``root`` if none can be read."""
        from pyconsul.mesh.certificates import read_certificates

        with contextlib.suppress(ValueError):
            chain = self._pem("ca_chain")[1]
            if is_same_certificate(chain, root) and len(read_certificates(chain)) > 1:
                return chain
        return root

    def _pem(self, name: str) -> tuple[int, str]:
        status, body = self._call("GET", f"{self.path}/{name}")
        is_pem = status == 200 and b"-----BEGIN" in body
        return status, body.decode("ascii", "replace").strip() + "\n" if is_pem else ""

    def capabilities(self, path: str) -> list[str]:
        """Return what the token may do at a path in the engine's namespace."""
        found = self._call_json("POST", "sys/capabilities-self", "data", paths=[path])
        return cast("list[str]", found.get("capabilities") or [])

    def root(self, trust_domain: str, settings: Settings) -> str:
        """Return the CA certificate of the Vault PKI secrets engine, and its issuers.

        If necessary, this method first mounts the engine and generates the root.
        """
        status, root = self._pem("ca/pem")
        if root:
            return self._with_chain(root)
        mount = f"sys/mounts/{self.path}"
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
            f"{self.path}/root/generate/internal",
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
        from pyconsul.mesh.certificates import certificate_info

        path, ttl_s = f"{self._issuer(root)}/sign-intermediate", f"{ttl // SECOND}s"
        sign = partial(self._certificate, path, csr=request, format="pem", ttl=ttl_s)
        name = f"sec-{token_hex(4)}.vault.ca.{trust_domain[:_SHORT]}.consul"
        try:
            uri = f"spiffe://{trust_domain}"
            signed = sign(common_name=name, uri_sans=uri, max_path_length=0)
        except ForbiddenError:
            # A policy can allow only the parameters that Consul sends (observed).
            signed = sign(use_csr_values=True)
        info = certificate_info(signed)
        if (lifetime := info.not_after - info.not_before) < ttl - HOUR:
            _log.warning(
                "Vault has shortened the intermediate certificate; raise the engine's "
                "max_lease_ttl, unless its CA expires then: path=%s ttl=%dh wanted=%dh",
                self.path,
                lifetime // HOUR,
                ttl // HOUR,
            )
        return signed

    def cross_sign(self, root: str, certificate: str) -> str:
        """Have Vault cross-sign another root's certificate with ``root``."""
        from pyconsul.mesh.certificates import read_certificate

        path = f"{self._issuer(root)}/sign-self-issued"
        signed = self._certificate(path, certificate=first_certificate(certificate))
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
        if self._has(f"{self.path}/ca/pem", root):
            return f"{self.path}/root"
        known = self._call_json("LIST", f"{self.path}/issuers", "data").get("keys")
        for name in cast("list[object]", known or [])[:_ISSUERS_MAX]:
            if self._has(f"{self.path}/issuer/{name}/pem", root):
                return f"{self.path}/issuer/{name}"
        raise ValueError(f"Vault no longer has the key of the root at {self.path}")

    def _has(self, path: str, root: str) -> bool:
        return is_same_certificate(self._call("GET", path)[1].decode("latin-1"), root)

    def renew_token(self) -> float:
        """Renew the Vault token and return the seconds until the next renewal."""
        if self.auth is not None:  # ``log_in`` or ``reuse_login`` has just done it.
            return self._lease_s / 2 or inf
        token = self._look_up_token()
        left_s = token.get("ttl")
        if not left_s:
            return inf
        if not token.get("renewable"):
            raise TokenNotRenewableError(
                f"the Vault token expires in {left_s}s and is not renewable: "
                "configure a new token"
            )
        return self._renew() / 2

    def _look_up_token(self) -> dict[str, Any]:
        return self._call_json("GET", "auth/token/lookup-self", "data")

    def _renew(self) -> float:
        renewed = self._call_json("POST", "auth/token/renew-self", "auth")
        return float(renewed.get("lease_duration") or 0)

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
        if self._options.tls and not self._files.keys() & {"cafile", "capath"}:
            self._options.added_cas = _environment_cas()
        namespace = self._namespace if path.startswith("auth/") else self._pki_namespace
        sent = {"X-Vault-Token": self._token, "X-Vault-Namespace": namespace}
        try:
            status, headers, content = request(
                method,
                f"/v1/{quote(path)}",
                json.dumps(body).encode() if body else b"",
                {name: value for name, value in sent.items() if value},
                options=self._options,
                timeout=_TIMEOUT_S,
            )
        except ClientError as error:
            raise UnreachableError(f"request to Vault failed: {error}") from None
        if status >= 300 and status != _NOT_FOUND:
            reason = _error_messages(content) or headers.get("location", "")
            for secret in filter(None, map(body.get, ("jwt", "role_id", "secret_id"))):
                reason = reason.replace(secret, HIDDEN)
            kind = DeniedError if status // 100 == 4 else UnreachableError
            kind = {403: ForbiddenError, 429: UnreachableError}.get(status, kind)
            raise kind(f"Vault rejected {path}: {status} {reason}"[:_ERROR_LENGTH_MAX])
        return status, content


def first_certificate(chain: str) -> str:
    """Return the first certificate of a PEM chain."""
    return "".join(chain.partition("-----END CERTIFICATE-----")[:2]) + "\n"


def is_same_certificate(one: str, other: str) -> bool:
    """Return whether two PEM chains begin with the same certificate."""
    return first_certificate(one).split() == first_certificate(other).split()


def _environment_cas() -> list[str]:
    """Return the CAs that the variables name. An unusable file adds none."""
    found: list[str] = []
    for name, read in CA_VARIABLES.items():
        with contextlib.suppress(OSError, ValueError):
            found += [read(path)] if (path := os.environ.get(name)) else []
    return found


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
