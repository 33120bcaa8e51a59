"""Replies of a recursor that lack the question."""

import asyncio

import pytest
from dnslib import DNSRecord

from pyconsul.dns.exchange import _matches
from pyconsul.dns.recursor import Recursor

QUERY = bytes(DNSRecord.question("example.test").pack())


class Server(asyncio.DatagramProtocol):
    def __init__(self, after_id):
        self.after_id = after_id

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, addr):
        self.transport.sendto(data[:2] + self.after_id, addr)


def test_the_next_recursor_is_tried_without_waiting_for_the_timeout():
    refused, missing = b"\x81\x05" + bytes(8), b"\x81\x83" + QUERY[4:]

    async def main():
        listen = asyncio.get_running_loop().create_datagram_endpoint
        servers = [
            (await listen(lambda r=reply: Server(r), ("127.0.0.1", 0)))[0]
            for reply in (refused, missing)
        ]
        recursor = Recursor([s.get_extra_info("sockname") for s in servers], 3600)
        try:
            return await asyncio.wait_for(recursor.forward(QUERY, tcp=False), 30)
        finally:
            recursor.close()
            for server in servers:
                server.close()

    assert asyncio.run(main()) == QUERY[:2] + missing


@pytest.mark.parametrize("flags", [b"\x81\x80", b"\x81\x83", b"\x83\x05", b"\x01\x05"])
def test_a_reply_without_the_question_is_never_forwarded(flags):
    assert not _matches(QUERY[:2] + flags + bytes(8), QUERY)
