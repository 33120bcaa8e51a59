"""Sign X.509 certificates with a CA that any tool may have created."""

from __future__ import annotations

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ed25519, types


def key_id_of(certificate: x509.Certificate) -> bytes:
    """Return a certificate's subject key identifier, which is empty if it has none."""
    values = (extension.value for extension in certificate.extensions)
    found = (one.digest for one in values if isinstance(one, x509.SubjectKeyIdentifier))
    return next(found, b"")


def sign(
    builder: x509.CertificateBuilder,
    key: types.CertificateIssuerPrivateKeyTypes,
    issuer: x509.Certificate | None,
    default_id: bytes = b"",
) -> x509.Certificate:
    """Sign with a CA's key; ``issuer`` is ``None`` for a self-signed certificate.

    Tools derive key identifiers differently, and OpenSSL rejects a mismatch, so the
    CA's is copied. Without one, ``default_id`` or the key's SHA-1 hash is used.
    """
    derived = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
    key_id = (issuer and key_id_of(issuer)) or default_id or derived
    authority = x509.AuthorityKeyIdentifier(key_id, None, None)
    digest = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    return builder.add_extension(authority, critical=False).sign(key, digest)
