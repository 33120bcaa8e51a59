"""Records from a recursor for a node whose address is a host name."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import dnslib

from pyconsul.dns.external_names import resolve_external


def test_external_records_keep_their_own_ttl():
    async def forward(question, *, tcp):
        reply = dnslib.DNSRecord.parse(question).reply()
        zone = "www.example. 300 CNAME cdn.example.\ncdn.example. 60 A 192.0.2.1"
        reply.add_answer(*dnslib.RR.fromZone(zone))
        return reply.pack()

    recursor = SimpleNamespace(forward=forward)
    records = asyncio.run(resolve_external(recursor, "www.example"))
    assert [(one.name, one.ttl) for one in records] == [
        ("www.example", 300),
        ("cdn.example", 60),
    ]
