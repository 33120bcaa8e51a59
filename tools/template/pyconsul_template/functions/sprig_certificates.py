"""Sprig's functions that generate private keys and certificates."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import dsa, ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from pyconsul_support.formats.gobase64 import decode_leniently
from pyconsul_support.system.x509_signing import sign
from pyconsul_template.data.records import Fields

Names = Sequence[str] | None
_GENERATORS: dict[str, Callable[[], Any]] = {
    "rsa": lambda: rsa.generate_private_key(65537, 4096),
    "dsa": lambda: dsa.generate_private_key(2048),
    "ecdsa": lambda: ec.generate_private_key(ec.SECP256R1()),
    "ed25519": ed25519.Ed25519PrivateKey.generate,
}


class _Certificate(Fields):
    __slots__ = ()
    GO_NAME = "sprig.certificate"


def private_key(kind: str) -> str:
    """Return a new private key in PEM; an empty ``kind`` means RSA."""
    generate = _GENERATORS.get(kind or "rsa")
    if generate is None:
        raise ValueError(f"the key type is not one of {', '.join(_GENERATORS)}")
    return _key_pem(generate())


def custom_certificate(certificate: str, key: str) -> dict[str, str]:
    """Decode a base64-encoded PEM certificate and key, and check that both parse.

    Returns a map with the PEM texts under ``Cert`` and ``Key``.
    """
    certificate, key = (decode_leniently(part).decode() for part in (certificate, key))
    x509.load_pem_x509_certificate(certificate.encode())
    _load_key(key)
    return _Certificate(Cert=certificate, Key=key)


def authority(name: str, days: int, key: str = "") -> dict[str, str]:
    """Return a self-signed CA certificate and its key."""
    return _issue(name, [], days, key, issuer=None, is_ca=True)


def self_signed(
    name: str, addresses: Names, hosts: Names, days: int, key: str = ""
) -> dict[str, str]:
    """Return a self-signed certificate and its key."""
    return _issue(name, _alternatives(addresses, hosts), days, key, issuer=None)


def signed(
    name: str,
    addresses: Names,
    hosts: Names,
    days: int,
    issuer: Mapping[str, str],
    key: str = "",
) -> dict[str, str]:
    """Return a certificate that ``issuer`` signed, and its key."""
    return _issue(name, _alternatives(addresses, hosts), days, key, issuer=issuer)


def _alternatives(addresses: Names, hosts: Names) -> list[x509.GeneralName]:
    if isinstance(addresses, str) or isinstance(hosts, str):
        raise TypeError("the addresses and the DNS names must be lists")
    return [
        *(x509.DNSName(host) for host in hosts or ()),
        *(x509.IPAddress(ipaddress.ip_address(address)) for address in addresses or ()),
    ]


def _issue(
    name: str,
    alternatives: list[x509.GeneralName],
    days: int,
    key_pem: str,
    *,
    issuer: Mapping[str, str] | None,
    is_ca: bool = False,
) -> dict[str, str]:
    key = _load_key(key_pem) if key_pem else rsa.generate_private_key(65537, 2048)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    signer, parent = key, subject
    if issuer is not None:
        signer = _load_key(issuer["Key"])
        parent = x509.load_pem_x509_certificate(issuer["Cert"].encode())
    usage = x509.KeyUsage(
        digital_signature=True,
        key_encipherment=True,
        key_cert_sign=is_ca,
        content_commitment=False,
        data_encipherment=False,
        key_agreement=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    own_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(usage, critical=True)
        .add_extension(x509.BasicConstraints(is_ca, None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(own_id, critical=False)
    )
    if alternatives:
        names = x509.SubjectAlternativeName(alternatives)
        builder = builder.add_extension(names, critical=False)
    pem = sign(builder, signer, parent).public_bytes(serialization.Encoding.PEM)
    return _Certificate(Cert=pem.decode(), Key=_key_pem(key))


def _load_key(pem: str) -> Any:
    return serialization.load_pem_private_key(pem.encode(), None)


def _key_pem(key: Any) -> str:
    layout = serialization.PrivateFormat.TraditionalOpenSSL
    if isinstance(key, ed25519.Ed25519PrivateKey):
        layout = serialization.PrivateFormat.PKCS8
    plain = serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, layout, plain).decode()
