"""The report that each agent returns to the Serf query behind ``pyconsul doctor``.

The field names are both the MessagePack keys between agents and the JSON keys of
``/v1/operator/diagnostics``. Consul agents ignore the query.
"""

from __future__ import annotations

from collections.abc import Iterable
from zlib import crc32

import msgspec
from msgspec.structs import replace

QUERY_NAME = "pyconsul:diagnostics"
REPORT_BYTES = 800
"""The maximum size of a report; Serf's response limit is 1,024 bytes in total."""


class AgentReport(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The facts about one agent that are not visible in the catalog or in gossip."""

    acl: str = msgspec.field(name="ACL")
    """``disabled``, or the default policy: ``allow`` or ``deny``."""
    gossip: str
    """``encrypted``, ``optional`` while plaintext is still used, or ``plaintext``."""
    tls_missing: list[str] = msgspec.field(name="TLSMissing")
    """The missing TLS settings, such as ``verify_outgoing``."""
    cert_expiry: int | None
    """The Unix time at which the first of the certificate and CA files expires."""
    limits: dict[str, tuple[int, int]]
    """The usage and the maximum of the limits that are closest to being reached."""
    suspected: list[str]
    """The members that recently failed this agent's probes, most recent first."""
    entries: bytes | None
    """The fingerprints of the local services and checks, or ``None`` if omitted."""


def fingerprint(kind: str, entry_id: str) -> bytes:
    """Return a two-byte hash (fingerprint) of a service ID or check ID.

    ``kind`` is ``service`` or ``check``. Agents report fingerprints because their full
    IDs would not fit in a Serf query response. A hash collision can make a missing
    service or check appear to be registered, but never the reverse.
    """
    text = f"{kind}:{entry_id}".encode("utf-8", "surrogatepass")
    return (crc32(text) & 0xFFFF).to_bytes(2, "big")


def join_fingerprints(services: Iterable[str], checks: Iterable[str]) -> bytes:
    """Return the concatenated two-byte hashes of the given service and check IDs.

    The result is the value for ``AgentReport.entries``.
    """
    found = {fingerprint("service", one) for one in services}
    return b"".join(sorted(found | {fingerprint("check", one) for one in checks}))


def split_fingerprints(entries: bytes) -> set[bytes]:
    """Split ``AgentReport.entries`` into two-byte hashes of service and check IDs."""
    return {entries[at : at + 2] for at in range(0, len(entries), 2)}


def encode_report(report: AgentReport) -> bytes:
    """Encode a report, and shorten it to ``REPORT_BYTES`` if necessary."""
    while len(data := msgspec.msgpack.encode(report)) > REPORT_BYTES:
        if len(report.suspected) > 3 or not report.entries:
            assert report.suspected, "the fixed fields must fit"
            report = replace(report, suspected=report.suspected[:-1])
        else:
            report = replace(report, entries=None)
    return data


def decode_report(data: bytes) -> AgentReport | None:
    """Decode a report; return ``None`` if it is empty or invalid."""
    try:
        return msgspec.msgpack.decode(data, type=AgentReport)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None
