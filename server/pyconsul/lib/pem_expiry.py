"""Read the validity period of PEM certificates.

Importing ``cryptography.x509`` for this one field would block the event loop for 40 ms
and add 3 MiB to every client agent.
"""

from __future__ import annotations

import base64
import re
from datetime import UTC, datetime
from typing import NamedTuple

_CERTIFICATE = re.compile(
    rb"-----BEGIN (?:X509 )?CERTIFICATE-----([^-]*)-----END (?:X509 )?CERTIFICATE-----"
)
_VERSION_TAG = 0xA0
_UTC_TIME_TAG = 0x17
_NOT_BEFORE, _NOT_AFTER = 0, 1


class Certificate(NamedTuple):
    """A certificate whose expiry is monitored. Times are Unix seconds."""

    subtype: str
    """``file``, ``auto_encrypt``, ``root``, ``signing`` or ``service``."""
    name: str
    expires_at: float
    renewed_by: float = 0.0
    """When an automatic renewal is overdue. Until then, the thresholds do not apply,
    because such a certificate's whole lifetime can be below them.
    """


def earliest_expiry(pem: bytes) -> float:
    """Return the earliest ``notAfter`` of the certificates in ``pem``, in Unix seconds.

    Raises ``ValueError`` if there is no certificate or one is malformed.
    """
    return min(_validity(block, _NOT_AFTER) for block in _CERTIFICATE.findall(pem))


def issued_at(pem: bytes) -> float:
    """Return the latest ``notBefore`` in ``pem``; raises ``ValueError``."""
    return max(_validity(block, _NOT_BEFORE) for block in _CERTIFICATE.findall(pem))


def _validity(block: bytes, bound: int) -> float:
    der = base64.b64decode(block)
    # RFC 5280 §4.1: an optional version, serial number, signature, issuer, validity.
    fields = _elements(_elements(_elements(der, 1)[0][1], 1)[0][1], 5)
    validity = fields[4 if fields[0][0] == _VERSION_TAG else 3][1]
    tag, value = _elements(validity, 2)[bound]
    text = value.decode("ascii")
    if tag == _UTC_TIME_TAG:
        text = ("19" if text >= "50" else "20") + text
    year, rest = int(text[:4]), [int(text[at : at + 2]) for at in range(4, 14, 2)]
    month, day, hour, minute, second = rest
    return datetime(year, month, day, hour, minute, second, tzinfo=UTC).timestamp()


def _elements(der: bytes, count: int) -> list[tuple[int, bytes]]:
    """Return the tag and content of the first ``count`` DER elements."""
    elements: list[tuple[int, bytes]] = []
    for _ in range(count):
        tag, size = der[:2]
        start = 2
        if size & 0x80:
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        if start + size > len(der):
            raise ValueError("truncated certificate")
        elements.append((tag, der[start : start + size]))
        der = der[start + size :]
    return elements
