"""PEM files with a certificate and its key, as a load balancer loads them."""

import datetime
import ssl

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

PEM = serialization.Encoding.PEM


def _name(text):
    kind = x509.NameOID.COMMON_NAME if text else x509.NameOID.ORGANIZATION_NAME
    return x509.Name([x509.NameAttribute(kind, text or "no host")])


class SiteCa:
    def __init__(self):
        self._key = ec.generate_private_key(ec.SECP256R1())
        constraints = x509.BasicConstraints(ca=True, path_length=None)
        self.pem = self._sign("ca", self._key, constraints)

    def _sign(self, name, key, extension):
        now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
        builder = x509.CertificateBuilder(
            _name("ca"), _name(name), key.public_key(), x509.random_serial_number()
        )
        builder = builder.not_valid_before(now - day).not_valid_after(now + day)
        builder = builder.add_extension(extension, critical=True)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(PEM).decode()

    def issue(self, name="", *more, key=None):
        """Return a new certificate and its private key."""
        key = key or ec.generate_private_key(ec.SECP256R1())
        hosts = [x509.DNSName(host) for host in (name, *more) if host]
        names = x509.SubjectAlternativeName(hosts or [x509.RFC822Name("a@b.test")])
        plain = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        return self._sign(name, key, names), key.private_bytes(PEM, *plain).decode()

    def client_context(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=self.pem)
        return context
