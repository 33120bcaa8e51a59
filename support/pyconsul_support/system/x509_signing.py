"""Sign X.509 certificates with a CA that any tool may have created."""

from __future__ import annotations

from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, types

EdwardsKey = ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey
_RSA_PSS = bytes.fromhex("06092a864886f70d01010a")
_PSS_PADDING = padding.PSS(padding.MGF1(hashes.SHA256()), 32)


def key_id_of(certificate: x509.Certificate) -> bytes:
    """Return a certificate's subject key identifier, which is empty if it has none."""
    values = (extension.value for extension in certificate.extensions)
    found = (one.digest for one in values if isinstance(one, x509.SubjectKeyIdentifier))
    return next(found, b"")


def sign(
    builder: x509.CertificateBuilder,
    key: types.CertificateIssuerPrivateKeyTypes,
    issuer: x509.Certificate | x509.Name,
    key_id: bytes = b"",
) -> x509.Certificate:
    """Sign as ``issuer``, which is the CA, or the subject of a self-signed certificate.

    Tools derive key identifiers differently, and OpenSSL rejects a mismatch, so the
    CA's is copied. Without one, ``key_id`` or else the key's SHA-1 hash is used.
    """
    if not isinstance(issuer, x509.Name):
        key_id = key_id_of(issuer) or key_id
    derived = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
    authority = x509.AuthorityKeyIdentifier(key_id or derived, None, None)
    builder = builder.add_extension(authority, False)
    digest = None if isinstance(key, EdwardsKey) else hashes.SHA256()
    if isinstance(issuer, x509.Name):
        return builder.issuer_name(issuer).sign(key, digest)
    subject, key_info = _subject_and_key(issuer)
    algorithm = _items(key_info)[0]
    kind, *limits = _items(algorithm)
    pss = _PSS_PADDING if kind == _RSA_PSS else None
    required = algorithm if pss and limits else b""
    # cryptography ignores an RSA-PSS key's limits, and rejects Latin-1 in a T61String.
    try:
        name = issuer.subject
    except ValueError:
        name = x509.Name([])
    signed = builder.issuer_name(name).sign(key, digest, rsa_padding=pss)
    return signed if name and not required else _amend(signed, subject, required, key)


def _amend(
    draft: x509.Certificate,
    issuer: bytes,
    algorithm: bytes,
    key: types.CertificateIssuerPrivateKeyTypes,
) -> x509.Certificate:
    """Sign again with a DER-encoded issuer and an optional DER-encoded algorithm."""
    version, serial, drafted, _, *rest = _items(draft.tbs_certificate_bytes)
    algorithm = algorithm or drafted
    body = _element(b"".join([version, serial, algorithm, issuer, *rest]))

    def assemble(signature: bytes) -> x509.Certificate:
        bits = _element(b"\0" + signature, tag=3)
        return x509.load_der_x509_certificate(_element(body + algorithm + bits))

    unsigned = assemble(b"")
    arguments: list[Any] = [unsigned.signature_algorithm_parameters]
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        arguments.append(unsigned.signature_hash_algorithm)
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


def _element(content: bytes, tag: int = 0x30) -> bytes:
    size = len(content).to_bytes((len(content).bit_length() + 7) // 8, "big")
    prefix = b"" if len(content) < 128 else bytes([128 + len(size)])
    return bytes([tag]) + prefix + size + content
