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
    issuer: x509.Certificate | x509.Name,
    key_id: bytes = b"",
) -> x509.Certificate:
    """Sign as ``issuer``, which is the CA, or the subject of a self-signed certificate.

    Tools derive key identifiers differently, and OpenSSL rejects a mismatch, so the
    CA's is copied. Without one, ``key_id`` or else the key's SHA-1 hash is used.
    """
    if not isinstance(issuer, x509.Name):
        issuer, key_id = issuer.subject, key_id_of(issuer) or key_id
    derived = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
    authority = x509.AuthorityKeyIdentifier(key_id or derived, None, None)
    digest = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    return builder.issuer_name(issuer).add_extension(authority, False).sign(key, digest)
