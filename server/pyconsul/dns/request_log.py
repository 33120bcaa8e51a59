"""The debug log of DNS requests."""

from __future__ import annotations

import logging

from pyconsul.dns import codec
from pyconsul.lib.operations.redaction import hide_uuids

_log = logging.getLogger("pyconsul.dns")

_TYPES: dict[int, str] = {
    getattr(codec, name): name
    for name in ("A", "NS", "CNAME", "SOA", "PTR", "MX", "TXT", "AAAA", "SRV", "ANY")
}
_RCODES = dict(
    enumerate(("NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"))
)


def log_request(
    query: codec.Query, reply: bytes, client: str, latency_ms: float, *, tcp: bool
) -> None:
    """Log a query and the response code of its reply."""
    rcode = int.from_bytes(reply[3:4]) & 0xF
    _log.debug(
        "request served from client: name=%s type=%s rcode=%s latency=%.3fms "
        "client=%s client_network=%s",
        hide_uuids(query.name),  # A prepared query's ID permits executing it.
        _TYPES.get(query.qtype, query.qtype),
        _RCODES.get(rcode, rcode),
        latency_ms,
        client or "grpc",
        "tcp" if tcp else "udp",
    )
