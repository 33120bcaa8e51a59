"""The ``inline-certificate`` config entry."""

from __future__ import annotations

from typing import ClassVar

from pyconsul.entry_kinds.base import Entry, Role
from pyconsul.types.errors import ConsulError
from pyconsul.types.wire_fields import Plain, Shown
from pyconsul_support.redaction import SecretStr, hide_secrets

_RSA_BITS_MIN = 2048
_CURVES = ("secp256r1", "secp384r1", "secp521r1")


@hide_secrets
class InlineCertificate(Entry, frozen=True, kw_only=True):
    """Holds a [certificate](how-to/mesh/api-gateway.md#tls-certificates) for API
    gateways, with its private key.
    """

    KIND = "inline-certificate"
    PURPOSE = "a certificate and key for API gateways"
    EXAMPLE: ClassVar[Plain] = {"Certificate": "", "PrivateKey": ""}
    READ_PERMISSION = "mesh"
    ROLES = Role.API_GATEWAY
    WRITE_ORDER = 8
    SECRET_FIELDS = ("PrivateKey",)

    name: Shown[str] = ""
    """Required. The name that listeners refer to."""
    certificate: Shown[str] = ""
    """Required. The certificate and its intermediates, in PEM format."""
    private_key: Shown[SecretStr] = ""
    """Required. An unencrypted ECDSA key, or an RSA key of at least 2048 bits, in PEM
    format. Every token with `mesh:read` can read it.
    """

    def validate(self) -> None:
        """Validate that Envoy can use the key, and that it matches the certificate."""
        # The import takes too long for every start of the CLI.
        from cryptography import x509
        from cryptography.exceptions import UnsupportedAlgorithm
        from cryptography.hazmat.primitives.asymmetric import ec, rsa
        from cryptography.hazmat.primitives.serialization import load_pem_private_key

        super().validate()
        try:
            # Validating an RSA key would block the event loop, and it is not used here.
            key = load_pem_private_key(
                self.private_key.encode(), None, unsafe_skip_rsa_key_validation=True
            )
        except ValueError, TypeError, UnsupportedAlgorithm:
            raise ConsulError("failed to parse private key PEM") from None
        try:
            chain = x509.load_pem_x509_certificates(self.certificate.encode())
            public_key = chain[0].public_key()
        except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
            raise ConsulError("failed to parse certificate PEM") from None
        if public_key != key.public_key():
            raise ConsulError("private key does not match the certificate's public key")
        is_rsa = isinstance(key, rsa.RSAPrivateKey) and key.key_size >= _RSA_BITS_MIN
        is_ec = (
            isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name in _CURVES
        )
        if not (is_rsa or is_ec):
            raise ConsulError(
                f"key length must be at least {_RSA_BITS_MIN} bits for RSA, and other "
                "keys must be ECDSA with P-256, P-384 or P-521"
            )
