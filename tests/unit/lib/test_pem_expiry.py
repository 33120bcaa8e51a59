"""Certificate expiry times, compared with the certificates' own."""

from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from pyconsul.lib.pem_expiry import earliest_expiry


def certificate(year):
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=a,O=" + "o" * 60 + ",OU=" + "u" * 60)
    end = datetime(year, 12, 31, 23, 58, 57, tzinfo=UTC)
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, datetime(1990, 1, 1, tzinfo=UTC), end
    )
    return builder.sign(key, hashes.SHA256()).public_bytes(
        Encoding.PEM
    ), end.timestamp()


@pytest.mark.parametrize("year", [1999, 2027, 2049, 2050, 9999])
def test_both_time_formats_are_read(year):
    pem, end = certificate(year)
    assert earliest_expiry(pem) == end


def test_a_bundle_expires_with_its_first_certificate():
    (late, _), (early, end) = certificate(2060), certificate(2030)
    bundle = b"# comment\n" + late + early.replace(b"\n", b"\r\n") + late
    assert earliest_expiry(bundle) == end


@pytest.mark.parametrize("body", [None, b"", b"MAA=", b"MAIwAA==", b"MIIB", b"A"])
def test_a_malformed_file_is_an_error(body):
    pem = b"-----BEGIN CERTIFICATE-----%b-----END CERTIFICATE-----"
    with pytest.raises(ValueError):  # noqa: PT011
        earliest_expiry(b"no certificate" if body is None else pem % body)
