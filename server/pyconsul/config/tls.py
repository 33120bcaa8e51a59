"""Resolve and validate the TLS settings of each listener.

Settings come from top-level keys (``ca_file``), from ``tls.defaults``, or from the
listener's section: ``tls.https``, ``tls.internal_rpc`` or ``tls.grpc``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

VERSIONS = ("tls10", "tls11", "tls12", "tls13")
_STANZA_VERSIONS = {
    "TLS_AUTO": "tls12",
    "TLSv1_0": "tls10",
    "TLSv1_1": "tls11",
    "TLSv1_2": "tls12",
    "TLSv1_3": "tls13",
}
_MAC = {"128_CBC_SHA": "128-SHA", "256_CBC_SHA": "256-SHA"}
_AEAD = {"128_GCM_SHA256": "128-GCM-SHA256", "256_GCM_SHA384": "256-GCM-SHA384"}
_CBC_256 = {"128_CBC_SHA256": "128-SHA256"}
CIPHERS = {
    f"TLS_ECDHE_{key}_WITH_AES_{name}": f"ECDHE-{key}-AES{openssl}"
    for key in ("RSA", "ECDSA")
    for name, openssl in (_MAC | _AEAD | _CBC_256).items()
} | {
    f"TLS_ECDHE_{key}_WITH_CHACHA20_POLY1305{end}": f"ECDHE-{key}-CHACHA20-POLY1305"
    for key in ("RSA", "ECDSA")
    for end in ("", "_SHA256")
}
"""Maps Consul's cipher suites that have forward secrecy to their OpenSSL names."""
LISTENERS = {
    "https": ("verify_incoming", "verify_incoming_https"),
    "internal_rpc": ("verify_incoming", "verify_incoming_rpc"),
    "grpc": (),
}
"""Maps each listener to the top-level keys that make it require client certificates.

As in Consul, these keys do not apply to gRPC. ``tls.defaults.verify_incoming`` applies
to gRPC only if ``ports.grpc_tls`` is enabled.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsSettings:
    """The TLS settings of one listener; ``min_version`` is one of ``VERSIONS``."""

    ca_file: str
    ca_path: str
    cert_file: str
    key_file: str
    min_version: str
    cipher_suites: str
    verify_incoming: bool
    verify_outgoing: bool
    verify_server_hostname: bool


def tls_settings(raw: Mapping[str, Any], listener: str = "") -> TlsSettings:
    """Return the TLS settings of a listener: ``https``, ``internal_rpc`` or ``grpc``.

    An empty ``listener`` selects the settings that all listeners share.
    """
    section: Mapping[str, Any] = raw.get("tls") or {}
    own: Mapping[str, Any] = section.get(listener) or {}
    defaults: Mapping[str, Any] = section.get("defaults") or {}

    def text(name: str) -> str:
        return str(own.get(name) or raw.get(name) or defaults.get(name) or "")

    def switch(name: str, keys: Sequence[str] = ()) -> bool:
        if name in own:
            return bool(own[name])
        if listener == "grpc":
            has_tls_port = raw.get("ports", {}).get("grpc_tls", -1) > 0
            return (
                name == "verify_incoming" and has_tls_port and bool(defaults.get(name))
            )
        return any(raw.get(key) for key in keys or (name,)) or bool(defaults.get(name))

    version = text("tls_min_version") or "tls12"
    names = switch("verify_server_hostname")
    return TlsSettings(
        ca_file=text("ca_file"),
        ca_path=text("ca_path"),
        cert_file=text("cert_file"),
        key_file=text("key_file"),
        min_version=_STANZA_VERSIONS.get(version, version),
        cipher_suites=",".join(_names(text("tls_cipher_suites"))),
        verify_incoming=switch("verify_incoming", LISTENERS.get(listener, ())),
        verify_outgoing=names or switch("verify_outgoing"),
        verify_server_hostname=names,
    )


def grpc_accepts_tls(raw: Mapping[str, Any]) -> bool:
    """Return whether ``ports.grpc`` accepts TLS connections, as in Consul 1.10.

    It does if ``ports.https`` is enabled and ``ports.grpc_tls`` is not.
    """
    ports: Mapping[str, int] = raw.get("ports", {})
    return ports.get("https", -1) > 0 and ports.get("grpc_tls", -1) <= 0


def grpc_requires_tls(raw: Mapping[str, Any]) -> bool:
    """Return whether ``ports.grpc`` rejects plaintext connections from other machines.

    It does if the port accepts TLS, gRPC has a certificate, and ``ports.grpc_tls`` is
    not set. Consul 1.14 and later, where this port is plaintext, reject that
    combination. The configuration must therefore have been written for Consul 1.10,
    where the port uses TLS.
    """
    has_certificate = (
        tls_settings(raw, "grpc").cert_file
        or tls_settings(raw, "https").cert_file
        or raw.get("tls", {}).get("grpc", {}).get("use_auto_cert")
    )
    return (
        grpc_accepts_tls(raw)
        and bool(has_certificate)
        and "grpc_tls" not in raw["ports"]
    )


def issues_agent_certificates(raw: Mapping[str, Any]) -> bool:
    """Return whether this server issues TLS certificates to client agents."""
    auto_config = raw.get("auto_config", {}).get("authorization", {})
    return bool(
        raw.get("auto_encrypt", {}).get("allow_tls") or auto_config.get("enabled")
    )


def wants_certificate(raw: Mapping[str, Any]) -> bool:
    """Return whether this agent requests its TLS certificate from the servers."""
    return bool(
        raw.get("auto_encrypt", {}).get("tls")
        or raw.get("auto_config", {}).get("enabled")
    )


def alternative_names(raw: Mapping[str, Any]) -> tuple[list[str], list[str]]:
    """Return the additional DNS and IP SANs for the agent's certificate."""
    encrypt, auto_config = raw.get("auto_encrypt", {}), raw.get("auto_config", {})
    return (
        [*filter(None, encrypt.get("dns_san", []) + auto_config.get("dns_sans", []))],
        [*encrypt.get("ip_san", ()), *auto_config.get("ip_sans", ())],
    )


def openssl_ciphers(suites: str) -> str:
    """Convert comma-separated Consul cipher suite names to an OpenSSL cipher list."""
    return ":".join(CIPHERS[name] for name in _names(suites))


def _origin(raw: Mapping[str, Any], listener: str, key: str) -> str:
    """Return the path, within the ``tls`` block, that sets a listener's ``key``."""
    is_own = key in raw.get("tls", {}).get(listener, {})
    return f"{listener if is_own else 'defaults'}.{key}"


def tls_errors(raw: Mapping[str, Any]) -> Iterator[str]:
    """Yield an error message, in Consul's wording, for each invalid TLS setting."""
    auto_issued = wants_certificate(raw)
    for listener in LISTENERS:
        settings = tls_settings(raw, listener)
        if settings.min_version not in VERSIONS:
            yield (
                "1 error occurred:\n\t* "
                f"tls.{_origin(raw, listener, 'tls_min_version')}: invalid TLS "
                "version: no matching TLS version found for "
                f"{settings.min_version}, please specify one of "
                "[TLS_AUTO, TLSv1_0, TLSv1_1, TLSv1_2, TLSv1_3]"
            )
        for name in _names(settings.cipher_suites):
            if name not in CIPHERS:
                yield (
                    "1 error occurred:\n\t* "
                    f"tls.{_origin(raw, listener, 'tls_cipher_suites')}: invalid TLS "
                    "cipher suites: no matching Consul Agent TLS cipher suite found "
                    f"for {name}"
                )
        has_ca = settings.ca_file or settings.ca_path
        if settings.verify_incoming and not has_ca:
            yield "VerifyIncoming set but no CA certificates were provided"
        if settings.verify_incoming and not (
            auto_issued or (settings.cert_file and settings.key_file)
        ):
            yield (
                "VerifyIncoming requires either a Cert and Key pair in the "
                "configuration file, or auto_encrypt/auto_config be enabled"
            )
        if settings.verify_outgoing and not has_ca:
            yield "VerifyOutgoing set but no CA certificates were provided"
        elif auto_issued and not has_ca and listener == "internal_rpc":
            # Consul would send the agent's token to an unverified server.
            yield (
                "auto_encrypt.tls needs ca_file or ca_path to verify the servers' "
                "certificates"
            )


def _names(suites: str) -> list[str]:
    return [name.strip() for name in suites.split(",") if name.strip()]
