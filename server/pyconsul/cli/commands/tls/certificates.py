"""Generate the X.509 CA and agent certificates for ``pyconsul tls``.

Subject names and extensions match those that ``consul tls`` generates.
"""

from __future__ import annotations

import contextlib
import ipaddress
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from secrets import randbits

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from pyconsul.mesh.certificates import PrivateKey, key_pem, read_any_key
from pyconsul.net.tls import IssuedCertificate, TlsFiles
from pyconsul_support.system.x509_signing import EdwardsKey, extensions_of, sign

DEFAULT_COMMON_NAME = "Consul Agent CA"
ORGANIZATION = "pyconsul"
_SERIAL_BITS = 127
_LOOPBACK = "127.0.0.1"
_USAGES = {
    "server": (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH),
    "client": (ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH),
    "cli": (),
}


@dataclass(frozen=True, slots=True)
class PemPair:
    """A certificate and its private key, both PEM-encoded."""

    certificate: bytes
    key: bytes


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    """A CA certificate together with its private signing key."""

    certificate: x509.Certificate
    key: PrivateKey | EdwardsKey


def create_ca(
    domain: str,
    days: int,
    *,
    common_name: str = DEFAULT_COMMON_NAME,
    cluster_id: str = "",
    constraints: Sequence[str] = (),
) -> PemPair:
    """Generate a self-signed CA, limited to the DNS names in ``constraints`` if any.

    Raises ``ValueError`` for a name that is not valid in a certificate.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    serial = randbits(_SERIAL_BITS)
    if common_name == DEFAULT_COMMON_NAME:
        common_name = f"{common_name} {serial}"
    subject = _name(common_name)
    builder = _builder(subject, key, serial, days, is_ca=True)
    if cluster_id:
        uri = x509.UniformResourceIdentifier(f"spiffe://{cluster_id}.{domain}")
        builder = builder.add_extension(
            x509.SubjectAlternativeName([uri]), critical=False
        )
    if constraints:
        permitted = [x509.DNSName(name) for name in constraints]
        builder = builder.add_extension(
            x509.NameConstraints(permitted, None), critical=True
        )
    return _pair(sign(builder, key, subject), key)


def load_ca(
    certificate: bytes, key: bytes, paths: tuple[str, str] = ("certificate", "key")
) -> CertificateAuthority:
    """Load a PEM certificate and key; a ``ValueError`` names the one in ``paths``."""
    try:
        parsed = x509.load_pem_x509_certificate(certificate)
    except ValueError:
        raise ValueError(f"{paths[0]}: not a valid PEM certificate") from None
    try:
        private = read_any_key(key.decode("ascii", "replace"))
    except ValueError as error:
        raise ValueError(f"{paths[1]}: {error}") from None
    if not isinstance(private, PrivateKey | EdwardsKey):
        raise ValueError(f"{paths[1]}: the private key is not EC, RSA or EdDSA")
    if private.public_key() != parsed.public_key():
        raise ValueError("the key does not match the certificate")
    return CertificateAuthority(parsed, private)


def issue_certificate(
    authority: CertificateAuthority,
    kind: str,
    datacenter: str,
    domain: str,
    days: int,
    *,
    node: str = "",
    dns_names: Sequence[str] = (),
    addresses: Sequence[str] = (),
) -> PemPair:
    """Issue a certificate of the given ``kind``: server, client or cli.

    Raises ``ValueError`` if a name or address is invalid, or if an agent that trusts
    the CA would reject the certificate.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    name = f"{kind}.{datacenter}.{domain}"
    names = [name, *([f"{node}.{name}"] if node else []), "localhost", *dns_names]
    own = [] if kind == "cli" else [_LOOPBACK]
    ips = [x509.IPAddress(ipaddress.ip_address(text)) for text in (*own, *addresses)]
    alternatives = [*map(x509.DNSName, names), *ips]
    _check_can_sign(authority.certificate, alternatives)
    serial = randbits(_SERIAL_BITS)
    builder = _builder(_name(name), key, serial, days, is_ca=False).add_extension(
        x509.SubjectAlternativeName(alternatives), critical=False
    )
    if _USAGES[kind]:
        builder = builder.add_extension(
            x509.ExtendedKeyUsage(_USAGES[kind]), critical=False
        )
    pair = _pair(sign(builder, authority.key, authority.certificate), key)
    try:
        _handshake(pair, authority.certificate, is_server=kind == "server")
    except OSError as error:
        reason = getattr(error, "verify_message", error)
        raise ValueError(
            f"an agent would reject a certificate of this CA: {reason}"
        ) from None
    return pair


def _handshake(pair: PemPair, ca: x509.Certificate, *, is_server: bool) -> None:
    """Present a certificate to the RPC port's TLS code; raises ``OSError``."""
    files = TlsFiles(
        verify_incoming=True,
        made=IssuedCertificate(pair.certificate.decode(), pair.key.decode()),
        roots=ca.public_bytes(serialization.Encoding.PEM).decode(),
    )
    dialing = files.client_context()
    if not is_server:
        dialing.verify_mode = ssl.CERT_NONE  # Its CA may be limited to clients.
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = dialing.wrap_bio(to_client, to_server)
    server = files.server_context().wrap_bio(to_server, to_client, server_side=True)
    while True:
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        with contextlib.suppress(ssl.SSLWantReadError):
            return server.do_handshake()


def _check_can_sign(
    authority: x509.Certificate, names: Sequence[x509.GeneralName]
) -> None:
    """Raise ``ValueError`` unless the CA is unexpired and can sign for these names."""
    end = authority.not_valid_after_utc
    if end < datetime.now(UTC):
        raise ValueError(f"the CA certificate expired on {end:%Y-%m-%d}")
    values = (extension.value for extension in extensions_of(authority))
    limits = next((x for x in values if isinstance(x, x509.NameConstraints)), None)
    permitted = (limits and limits.permitted_subtrees) or ()
    excluded = (limits and limits.excluded_subtrees) or ()
    for name in names:
        if isinstance(name, x509.DNSName) and not all(name.value.split(".")):
            raise ValueError(f'"{name.value}" is not a valid DNS name')
        if any(_is_within(name, subtree) for subtree in excluded):
            raise ValueError(f'the name constraints of the CA exclude "{name.value}"')
        allowed = [subtree for subtree in permitted if type(subtree) is type(name)]
        if allowed and not any(_is_within(name, subtree) for subtree in allowed):
            known = ", ".join(str(subtree.value) for subtree in allowed)
            raise ValueError(
                f'the name constraints of the CA allow {known}, but not "{name.value}"'
            )


def _is_within(name: x509.GeneralName, subtree: x509.GeneralName) -> bool:
    if not (isinstance(name, x509.DNSName) and isinstance(subtree, x509.DNSName)):
        return type(subtree) is type(name) and name.value in subtree.value
    # A leading dot matches only subdomains, and an empty subtree matches every name.
    text, suffix = name.value.lower(), subtree.value.lower()
    return text == suffix or not suffix or text.endswith(f".{suffix.lstrip('.')}")


def _name(common_name: str) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, ORGANIZATION),
            x509.NameAttribute(NameOID.COMMON_NAME, common_name),
        ]
    )


def _builder(
    subject: x509.Name, key: PrivateKey, serial: int, days: int, *, is_ca: bool
) -> x509.CertificateBuilder:
    public, now = key.public_key(), datetime.now(UTC)
    try:
        until = now + timedelta(days=days)
    except OverflowError:
        raise ValueError(f"a validity of {days} days is too long") from None
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(public)
        .serial_number(serial or 1)
        .not_valid_before(now)
        .not_valid_after(until)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
        .add_extension(_key_usage(signs=is_ca), critical=True)
        .add_extension(
            x509.SubjectKeyIdentifier.from_public_key(public), critical=False
        )
    )


def _key_usage(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=not signs,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs,
        crl_sign=signs,
        encipher_only=False,
        decipher_only=False,
    )


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> PemPair:
    return PemPair(
        certificate.public_bytes(serialization.Encoding.PEM),
        key_pem(key).encode("ascii"),
    )
