"""Sign X.509 certificates with a CA that any tool may have created."""

from __future__ import annotations

from typing import Any

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, types
from cryptography.hazmat.primitives.serialization import Encoding

EdwardsKey = ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey
_AUTHORITY_ID = bytes.fromhex("0603551d23")
_RSA_PSS = bytes.fromhex("06092a864886f70d01010a")
_PSS_PADDING = padding.PSS(padding.MGF1(hashes.SHA256()), 32)


def name_of(certificate: x509.Certificate) -> x509.Name:
    """Return the subject, or an empty name if it has Latin-1 in a T61String."""
    try:
        return certificate.subject
    except ValueError:
        return x509.Name([])


def extensions_of(certificate: x509.Certificate) -> x509.Extensions:
    """Return the extensions, without an authority key identifier with such a name."""
    try:
        return certificate.extensions
    except ValueError:
        body, *signature = _items(certificate.public_bytes(Encoding.DER))
    *fields, extensions = _items(body)
    kept = (x for x in _items(_items(extensions)[0]) if _items(x)[0] != _AUTHORITY_ID)
    body = _element(*fields, _element(_element(*kept), tag=0xA3))
    return x509.load_der_x509_certificate(_element(body, *signature)).extensions


def key_id_of(certificate: x509.Certificate) -> bytes:
    """Return a certificate's subject key identifier, which is empty if it has none."""
    values = (extension.value for extension in extensions_of(certificate))
    found = (one.digest for one in values if isinstance(one, x509.SubjectKeyIdentifier))
    return next(found, b"")


def sign(
    builder: x509.CertificateBuilder,
    key: types.CertificateIssuerPrivateKeyTypes,
    issuer: x509.Certificate | x509.Name,
    key_id: bytes = b"",
    original: x509.Certificate | None = None,
) -> x509.Certificate:
    """Sign as ``issuer``, which is the CA, or the subject of a self-signed certificate.

    Tools derive key identifiers differently, and OpenSSL rejects a mismatch, so the
    CA's is copied. Without one, ``key_id`` or else the key's SHA-1 hash is used.
    A cross-signed certificate gets the subject of its ``original``.
    """
    if not isinstance(issuer, x509.Name):
        key_id = key_id_of(issuer) or key_id
    derived = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
    authority = x509.AuthorityKeyIdentifier(key_id or derived, None, None)
    builder = builder.add_extension(authority, False)
    digest = None if isinstance(key, EdwardsKey) else hashes.SHA256()
    if isinstance(issuer, x509.Name):
        return builder.issuer_name(issuer).sign(key, digest)
    name, key_info = _subject_and_key(issuer)
    algorithm = _items(key_info)[0]
    kind, *limits = _items(algorithm)
    pss = _PSS_PADDING if kind == _RSA_PSS else None
    draft = builder.issuer_name(name_of(issuer)).sign(key, digest, rsa_padding=pss)
    # cryptography cannot write all names, and ignores the limits of an RSA-PSS key.
    fields = _items(draft.tbs_certificate_bytes)
    fields[2:4] = algorithm if pss and limits else fields[2], name
    fields[5] = _subject_and_key(original or draft)[0]
    return (
        draft
        if _element(*fields) == draft.tbs_certificate_bytes
        else _sign(fields, key)
    )


def _sign(
    fields: list[bytes], key: types.CertificateIssuerPrivateKeyTypes
) -> x509.Certificate:
    def assemble(signature: bytes) -> x509.Certificate:
        bits = _element(b"\0", signature, tag=3)
        return x509.load_der_x509_certificate(_element(body, fields[2], bits))

    body = _element(*fields)
    try:
        arguments: list[Any] = [assemble(b"").signature_algorithm_parameters]
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            arguments.append(assemble(b"").signature_hash_algorithm)
        if isinstance(arguments[-1], hashes.SHA1):
            raise UnsupportedAlgorithm("TLS peers reject a signature with SHA-1")
    except UnsupportedAlgorithm:
        raise ValueError(
            "the CA's key is limited to an unsupported hash; it must allow SHA-256"
        ) from None
    return assemble(key.sign(body, *filter(None, arguments)))


def _subject_and_key(certificate: x509.Certificate) -> list[bytes]:
    fields = _items(certificate.tbs_certificate_bytes)
    return fields[4:6] if certificate.version is x509.Version.v1 else fields[5:7]


def _items(sequence: bytes) -> list[bytes]:
    """Split a DER sequence, which cryptography has validated, into its elements."""
    items: list[bytes] = []
    start, last = _content(sequence, 0)
    while start < last:
        end = _content(sequence, start)[1]
        items.append(sequence[start:end])
        start = end
    return items


def _content(der: bytes, at: int) -> tuple[int, int]:
    size, start = der[at + 1], at + 2
    if size > 127:
        start += size - 128
        size = int.from_bytes(der[at + 2 : start], "big")
    return start, start + size


def _element(*parts: bytes, tag: int = 0x30) -> bytes:
    content = b"".join(parts)
    size = len(content).to_bytes((len(content).bit_length() + 7) // 8, "big")
    prefix = b"" if len(content) < 128 else bytes([128 + len(size)])
    return bytes([tag]) + prefix + size + content
