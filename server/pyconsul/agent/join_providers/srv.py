"""``provider=srv name=_consul._tcp.example.com``: finds servers by DNS SRV records.

It queries ``nameserver=IP[:PORT]`` or else the nameservers in ``/etc/resolv.conf``.
Ports come from the records. A target is replaced by its addresses if the response
includes them, and is otherwise resolved during the join.
"""

from __future__ import annotations

import asyncio

from pyconsul.agent.join_providers import (
    DiscoverError,
    Settings,
    read_timeout_s,
    reject_unknown_settings,
)
from pyconsul.dns.codec import dnslib
from pyconsul.dns.exchange import exchange
from pyconsul_support.formats.host_port import join_host_port, split_host_port
from pyconsul_support.platform.host import nameservers

RESOLV_CONF = "/etc/resolv.conf"
TIMEOUT_S = 5.0


def validate(settings: Settings) -> None:
    """Raise ``DiscoverError`` if the settings are invalid."""
    reject_unknown_settings("srv", settings, "name", "nameserver", "timeout")
    if not settings.get("name"):
        raise DiscoverError("discover-srv: name is missing")


async def find(settings: Settings) -> list[str]:
    """Return the ``host:port`` addresses in the SRV records.

    Raises ``DiscoverError``.
    """
    name = settings["name"]
    limit = read_timeout_s("srv", settings, TIMEOUT_S)
    given = settings.get("nameserver", "")
    servers = (
        [split_host_port(given, 53)] if given else await asyncio.to_thread(_nameservers)
    )
    problem = "no nameserver is known"
    for host, port in servers:
        try:
            async with asyncio.timeout(limit):
                return await _lookup(name, host, port)
        except TimeoutError:
            problem = f"{host}:{port}: i/o timeout"
        except (OSError, dnslib.DNSError, EOFError, ValueError) as error:
            problem = f"{host}:{port}: {error}"
    raise DiscoverError(f"discover-srv: lookup {name}: {problem}")


def _nameservers() -> list[tuple[str, int]]:
    return [(address, 53) for address in nameservers(RESOLV_CONF)]


async def _lookup(name: str, host: str, port: int) -> list[str]:
    question = bytes(dnslib.DNSRecord.question(name, "SRV").pack())
    reply = await exchange(question, host, port, tcp=False)
    message = dnslib.DNSRecord.parse(reply)
    if message.header.tc:
        reply = await exchange(question, host, port, tcp=True)
        message = dnslib.DNSRecord.parse(reply)
    if message.header.rcode:
        word = {3: "no such host", 2: "server misbehaving"}
        raise ValueError(
            word.get(message.header.rcode, f"rcode {message.header.rcode}")
        )
    known: dict[str, list[str]] = {}
    for record in message.ar:
        if record.rtype in (dnslib.QTYPE.A, dnslib.QTYPE.AAAA):
            known.setdefault(_label(record.rname), []).append(str(record.rdata))
    addresses: list[str] = []
    for record in message.rr:
        if record.rtype != dnslib.QTYPE.SRV:
            continue
        target = _label(record.rdata.target)
        addresses += (
            join_host_port(address, record.rdata.port)
            for address in known.get(target, [target])
        )
    return addresses


def _label(name: object) -> str:
    return str(name).rstrip(".").lower()
