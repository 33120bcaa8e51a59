"""X.509 operations of the built-in CA: root, intermediate and leaf certificates.

Extensions, names and ID formats match Consul 1.10.11. Times are nanoseconds since the
Unix epoch. Keys and certificates are PEM strings.
"""

from __future__ import annotations

import hashlib
import ipaddress
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from random import SystemRandom

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa, types
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from pyconsul.mesh.server_names import COMMON_NAME_MAX, ServerIdentity
from pyconsul.mesh.settings import Settings
from pyconsul.types.durations import HOUR, MINUTE, SECOND
from pyconsul_client.mesh.names import Name
from pyconsul_support.redaction import SecretStr, hide_secrets
from pyconsul_support.system.x509_signing import extensions_of, key_id_of, name_of, sign

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey

CROSS_SIGNED = 7 * 24 * HOUR
"""The lifetime of a cross-signed root certificate, in nanoseconds.

All leaf certificates are renewed within this time.
"""
BACKDATED = MINUTE
"""How far certificates are backdated to tolerate clock skew."""
_CURVES: dict[int, Callable[[], ec.EllipticCurve]] = {
    224: ec.SECP224R1,
    256: ec.SECP256R1,
    384: ec.SECP384R1,
    521: ec.SECP521R1,
}
_LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class CertificateError(ValueError):
    """A key, certificate or certificate signing request is invalid."""


@hide_secrets
@dataclass(frozen=True, slots=True, kw_only=True)
class Issuer:
    """A CA certificate and its private key."""

    certificate: str
    private_key: SecretStr


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateInfo:
    """Metadata extracted from a certificate."""

    id: str
    """The certificate's SHA-1 fingerprint, as colon-separated hex."""
    serial_number: int
    serial_text: str
    """The serial number, as colon-separated hex."""
    key_id: str
    not_before: int
    not_after: int
    key_type: str
    key_bits: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SigningRequest:
    """The fields of a CSR that the CA uses; the subject is ignored."""

    public_key: PublicKey
    uris: tuple[str, ...]
    dns_names: tuple[str, ...]
    addresses: tuple[str, ...]


def _require_pem(text: str) -> None:
    if "-----BEGIN" not in text:
        raise CertificateError("no PEM-encoded data found")


# -- keys


def make_key(settings: Settings) -> str:
    """Generate a private key and return it as PEM.

    Generating an RSA key can take several seconds.
    """
    if settings.key_type == "rsa":
        return key_pem(rsa.generate_private_key(65537, settings.key_bits))
    return key_pem(ec.generate_private_key(_CURVES[settings.key_bits]()))


def key_pem(key: PrivateKey) -> str:
    """Return a private key as unencrypted PEM, in the format that Consul writes."""
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    ).decode("ascii")


def read_any_key(pem: str) -> types.PrivateKeyTypes:
    """Parse a PEM private key of any type; raises ``CertificateError``."""
    _require_pem(pem)
    try:
        return serialization.load_pem_private_key(pem.encode(), password=None)
    except TypeError:
        raise CertificateError("the private key is encrypted") from None
    except ValueError, UnsupportedAlgorithm:
        # The original error could quote the secret key.
        raise CertificateError("the private key cannot be read") from None


def read_key(pem: str) -> PrivateKey:
    """Parse a PEM private key for the service mesh; raises ``CertificateError``."""
    if not isinstance(key := read_any_key(pem), PrivateKey):
        raise CertificateError("the private key is neither EC nor RSA")
    return key


@lru_cache(maxsize=4)
def _issuer_key(pem: str) -> PrivateKey:
    """Parse a CA's PEM private key.

    The result is cached because validating an RSA key takes 100 ms.
    """
    return read_key(pem)


def _key_id(key: PublicKey) -> bytes:
    encoded = key.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return hashlib.sha256(encoded).digest()


# -- certificates


def read_certificate(pem: str) -> x509.Certificate:
    """Parse the first certificate in a PEM string; raises ``CertificateError``."""
    _require_pem(pem)
    try:
        return x509.load_pem_x509_certificate(pem.encode())
    except ValueError as error:
        raise CertificateError(f"the certificate cannot be read: {error}") from None


def read_certificates(pem: str) -> list[x509.Certificate]:
    """Parse all certificates in a PEM string; raises ``CertificateError``."""
    _require_pem(pem)
    try:
        return x509.load_pem_x509_certificates(pem.encode())
    except (ValueError, x509.InvalidVersion) as error:
        raise CertificateError(f"the certificate cannot be read: {error}") from None


def certificate_info(pem: str) -> CertificateInfo:
    """Return the metadata of a PEM certificate; raises ``CertificateError``."""
    certificate = read_certificate(pem)
    key = _public(certificate.public_key())
    return CertificateInfo(
        id=certificate.fingerprint(hashes.SHA1()).hex(":"),
        serial_number=certificate.serial_number,
        serial_text=_bytes_of(certificate.serial_number).hex(":"),
        key_id=(key_id_of(certificate) or _key_id(key)).hex(":"),
        not_before=_nanoseconds(certificate.not_valid_before_utc),
        not_after=_nanoseconds(certificate.not_valid_after_utc),
        key_type="rsa" if isinstance(key, rsa.RSAPublicKey) else "ec",
        key_bits=key.key_size,
    )


def _public(key: object) -> PublicKey:
    if not isinstance(key, PublicKey):
        raise CertificateError(f"invalid key type: {type(key).__name__}: not EC or RSA")
    return key


def _bytes_of(number: int) -> bytes:
    return number.to_bytes((number.bit_length() + 7) // 8, "big")


def _nanoseconds(at: datetime) -> int:
    return int((at - _EPOCH).total_seconds()) * SECOND


def _date(nanoseconds: int) -> datetime:
    return _EPOCH + timedelta(seconds=nanoseconds // SECOND)


# -- CA certificates


def configured_root(settings: Settings) -> Issuer:
    """Validate and return the root certificate and key that the operator configured.

    Raises ``CertificateError``.
    """
    key = read_key(settings.private_key)
    root = read_certificate(settings.root_cert)
    if key.public_key() != root.public_key():
        raise CertificateError("the private key does not match the root certificate")
    if not _is_ca(root):
        raise CertificateError(
            "the root certificate cannot sign certificates: not a CA"
        )
    # An RSA-PSS key may be unable to sign, which must fail before the rotation.
    _signed(_builder(x509.Name([]), key.public_key(), 1, 0, 0), key, root)
    return Issuer(certificate=settings.root_cert, private_key=settings.private_key)


def _is_ca(certificate: x509.Certificate) -> bool:
    extensions = extensions_of(certificate)
    try:
        return bool(extensions.get_extension_for_class(x509.BasicConstraints).value.ca)
    except x509.ExtensionNotFound:
        return False


def make_root(
    trust_domain: str, settings: Settings, serial_number: int, now: int
) -> Issuer:
    """Create a self-signed root CA certificate for a service mesh trust domain.

    The private key in ``settings`` is used if there is one; otherwise a key is
    generated. Raises ``CertificateError`` if the key is invalid.
    """
    pem = settings.private_key or make_key(settings)
    key = read_key(pem)
    suffix = "".join(SystemRandom().choices(_LETTERS, k=7))
    name = _subject(f"pri-{suffix}.consul.ca.{trust_domain[:8]}.consul")
    public = key.public_key()
    builder = _with_ca_extensions(
        _builder(name, public, serial_number, now, now + settings.root_ttl),
        path_length=None,
    ).add_extension(_subject_alt_names([f"spiffe://{trust_domain}"]), critical=False)
    return Issuer(certificate=_signed(builder, key, name), private_key=pem)


def cross_sign(old: Issuer, new: str, serial_number: int, now: int) -> str:
    """Return the new root certificate, cross-signed by the old root.

    With the cross-signed certificate, peers that trust only the old root can verify
    certificates issued by the new root.
    """
    by, root = read_certificate(old.certificate), read_certificate(new)
    public = _public(root.public_key())
    since = now - BACKDATED
    until = since + CROSS_SIGNED
    builder = (
        x509.CertificateBuilder()
        .subject_name(name_of(root))
        .public_key(public)
        .serial_number(serial_number)
        .not_valid_before(_date(since))
        .not_valid_after(_date(until))
    )
    for extension in extensions_of(root):
        if not isinstance(extension.value, x509.AuthorityKeyIdentifier):
            builder = builder.add_extension(extension.value, extension.critical)
    key = _issuer_key(old.private_key)
    signed = sign(builder, key, by, _key_id(key.public_key()), root)
    return signed.public_bytes(serialization.Encoding.PEM).decode("ascii")


def sign_intermediate(
    by: Issuer,
    request: SigningRequest,
    domain: str,
    serial_number: int,
    now: int,
    ttl: int,
) -> str:
    """Sign an intermediate CA certificate for a secondary datacenter.

    ``by`` is the CA that signs, and ``request`` is the datacenter's CSR. The
    intermediate cannot sign further CAs. Raises ``CertificateError`` unless the CSR's
    only URI is the SPIFFE URI of the trust domain ``domain``.
    """
    if request.uris != (f"spiffe://{domain}",):
        raise CertificateError(
            f"a CA certificate must have the single URI spiffe://{domain}, not "
            f"{', '.join(request.uris) or 'none'}"
        )
    issuer = read_certificate(by.certificate)
    name = _subject(f"sec-{_key_id(request.public_key).hex()[:7]}.consul.ca.{domain}")
    since = now - BACKDATED
    until = min(since + ttl, certificate_info(by.certificate).not_after)
    builder = _with_ca_extensions(
        _builder(name, request.public_key, serial_number, since, until),
        path_length=0,
    ).add_extension(_subject_alt_names(request.uris), critical=False)
    return _signed(builder, _issuer_key(by.private_key), issuer)


def _subject(common_name: str) -> x509.Name:
    try:
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    except ValueError:
        # Verifiers use the URI, so truncating is safe.
        short = common_name.encode("utf-8")[:COMMON_NAME_MAX].decode("utf-8", "ignore")
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, short)])


def _builder(
    subject: x509.Name, key: PublicKey, serial_number: int, since: int, until: int
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(serial_number)
        .not_valid_before(_date(since))
        .not_valid_after(_date(until))
        .add_extension(x509.SubjectKeyIdentifier(_key_id(key)), critical=False)
    )


def _with_ca_extensions(
    builder: x509.CertificateBuilder, *, path_length: int | None
) -> x509.CertificateBuilder:
    """Add the extensions that make a certificate a CA."""
    basic = x509.BasicConstraints(ca=True, path_length=path_length)
    builder = builder.add_extension(basic, critical=True)
    return builder.add_extension(_usage(signs=True), critical=True)


def _usage(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=not signs,
        data_encipherment=not signs,
        key_agreement=not signs,
        key_cert_sign=signs,
        crl_sign=signs,
        encipher_only=False,
        decipher_only=False,
    )


def _subject_alt_names(
    uris: Sequence[str], dns_names: Sequence[str] = (), addresses: Sequence[str] = ()
) -> x509.SubjectAlternativeName:
    names: list[x509.GeneralName] = [x509.DNSName(text) for text in dns_names]
    names += [x509.IPAddress(ipaddress.ip_address(text)) for text in addresses]
    names += [x509.UniformResourceIdentifier(text) for text in uris]
    return x509.SubjectAlternativeName(names)


def _signed(
    builder: x509.CertificateBuilder, key: PrivateKey, by: x509.Certificate | x509.Name
) -> str:
    certificate = sign(builder, key, by, _key_id(key.public_key()))
    return certificate.public_bytes(serialization.Encoding.PEM).decode("ascii")


# -- requests


def make_intermediate_request(settings: Settings, trust_domain: str) -> tuple[str, str]:
    """Return a new private key and a CSR for an intermediate CA with that key."""
    pem = make_key(settings)
    # Consul's Vault provider takes the common name from the CSR and requires one.
    name = f"sec-{_key_id(read_key(pem).public_key()).hex()[:7]}.consul.ca"
    name = f"{name}.{trust_domain[:8]}.consul"
    return pem, make_request(pem, f"spiffe://{trust_domain}", common_name=name)


def make_request(
    private_key: str,
    uri: str,
    dns_names: Sequence[str] = (),
    addresses: Sequence[str] = (),
    common_name: str = "",
) -> str:
    """Create a certificate signing request (CSR); raises ``CertificateError``."""
    try:
        names = _subject_alt_names([uri], dns_names, addresses)
    except ValueError as error:
        raise CertificateError(f"invalid subject alternative name: {error}") from None
    subject = _subject(common_name) if common_name else x509.Name([])
    builder = x509.CertificateSigningRequestBuilder(subject)
    signed = builder.add_extension(names, critical=False).sign(
        read_key(private_key), hashes.SHA256()
    )
    return signed.public_bytes(serialization.Encoding.PEM).decode("ascii")


def read_request(pem: str) -> SigningRequest:
    """Parse a PEM CSR and verify its signature; raises ``CertificateError``."""
    _require_pem(pem)
    try:
        request = x509.load_pem_x509_csr(pem.encode())
        is_valid = request.is_signature_valid
    except (ValueError, UnsupportedAlgorithm, InvalidSignature) as error:
        problem = f"the certificate signing request cannot be read: {error}"
        raise CertificateError(problem) from None
    if not is_valid:
        raise CertificateError(
            "the certificate signing request has an invalid signature"
        )
    uris, dns_names, addresses = alternative_names_of(request.extensions)
    return SigningRequest(
        public_key=_public(request.public_key()),
        uris=uris,
        dns_names=dns_names,
        addresses=addresses,
    )


def alternative_names_of(
    extensions: x509.Extensions,
) -> tuple[tuple[str, ...], tuple[str, ...], tuple[str, ...]]:
    """Return the URIs, DNS names and IP addresses of a certificate or CSR."""
    names: list[x509.GeneralName] = []
    for extension in extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            names += extension.value
    return (
        _of_kind(names, x509.UniformResourceIdentifier),
        _of_kind(names, x509.DNSName),
        _of_kind(names, x509.IPAddress),
    )


def _of_kind(
    names: Iterable[x509.GeneralName], kind: type[x509.GeneralName]
) -> tuple[str, ...]:
    return tuple(str(name.value) for name in names if isinstance(name, kind))


def make_server_leaf(
    issuer: Issuer, name: ServerIdentity, dns_name: str, now: int, ttl: int
) -> tuple[str, str]:
    """Return a server's certificate for cluster peering, and its new private key."""
    key = ec.generate_private_key(ec.SECP256R1())
    request = SigningRequest(
        public_key=key.public_key(),
        uris=(name.uri,),
        dns_names=(dns_name,),
        addresses=(),
    )
    serial = x509.random_serial_number()
    return sign_leaf(issuer, request, name, serial, now, ttl), key_pem(key)


def sign_leaf(
    issuer: Issuer,
    request: SigningRequest,
    name: Name | ServerIdentity,
    serial_number: int,
    now: int,
    ttl: int,
) -> str:
    """Sign and return a leaf certificate for a service or an agent."""
    by, key = read_certificate(issuer.certificate), _issuer_key(issuer.private_key)
    subject, since = _subject(name.common_name), now - BACKDATED
    basic = x509.BasicConstraints(ca=False, path_length=None)
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    builder = (
        _builder(subject, request.public_key, serial_number, since, since + ttl)
        .add_extension(_usage(signs=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(basic, critical=True)
        .add_extension(
            _subject_alt_names([name.uri], request.dns_names, request.addresses),
            critical=False,
        )
    )
    return _signed(builder, key, by)
