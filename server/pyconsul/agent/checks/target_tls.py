"""Make a TLS context accept the servers that Consul's checks accept."""

from __future__ import annotations

import ssl
from ipaddress import IPv6Address, ip_address
from typing import Any

from pyconsul.mesh.server_names import covers

_OLDER_CIPHERS = "ECDHE+AES:kRSA+AES:ECDHE+3DES:kRSA+3DES:!aNULL"
_HOSTNAME_MISMATCH = 62  # OpenSSL's code


def accept_older_servers(context: ssl.SSLContext) -> None:
    """Allow older ciphers and 1024-bit keys, and without verification also TLS 1.0.

    The context can then be used only with an event loop.
    """
    verifies = context.verify_mode != ssl.CERT_NONE
    preferred = ":".join(cipher["name"] for cipher in context.get_ciphers())
    # Level 1 still rejects certificates that are signed with MD5 or SHA-1.
    context.set_ciphers(f"{preferred}:{_OLDER_CIPHERS}:@SECLEVEL={int(verifies)}")
    context.options |= ssl.OP_LEGACY_SERVER_CONNECT
    if verifies:
        context.sslobject_class, context.check_hostname = _NameVerifier, False
    else:
        context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED


class _NameVerifier(ssl.SSLObject):
    """Verifies the server's name after OpenSSL has verified its certificate chain.

    OpenSSL's wildcards match neither ``my_app.service.consul`` nor ``web.internal``.
    """

    def do_handshake(self) -> None:
        super().do_handshake()
        host = self.server_hostname or ""
        if kind := _mismatch(self.getpeercert() or {}, host.lower().removesuffix(".")):
            text = f"{kind} mismatch, certificate is not valid for '{host}'."
            error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, text)
            error.verify_code, error.verify_message = _HOSTNAME_MISMATCH, text
            raise error


def _mismatch(certificate: dict[str, Any], host: str) -> str:
    """Return the kind of name that the certificate lacks, or ``""``."""
    listed = certificate.get("subjectAltName", ())
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        subject = (pair for part in certificate.get("subject", ()) for pair in part)
        names = [name.lower() for kind, name in listed if kind == "DNS"]
        names = names or [n.lower() for kind, n in subject if kind == "commonName"]
        relative = {name.removesuffix(".") for name in names} - {"", "*."}
        return "" if covers(relative, host) else "Hostname"
    texts = (text.strip() for kind, text in listed if kind == "IP Address")
    forms = address, address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return "" if any(ip_address(text) in forms for text in texts) else "IP address"
