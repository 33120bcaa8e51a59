"""``provider=srv name=_consul._tcp.example.com``: finds servers by DNS SRV records.

It queries ``nameserver=IP[:PORT]`` or else the nameservers in ``/etc/resolv.conf``.
Ports come from the records. A target is replaced by its addresses if the response
includes them, and is otherwise resolved during the join.
"""

from __future__ import annotations

import asyncio
from importlib import import_module
from typing import Any

from pyconsul.agent.join_providers import (
    DiscoverError,
    Settings,
    reject_unknown_settings,
    seconds,
)
from pyconsul.dns.exchange import exchange
from pyconsul_client.formats.host_port import join_host_port, split_host_port

RESOLV_CONF = "/etc/resolv.conf"
TIMEOUT_S = 5.0


async def find(settings: Settings) -> list[str]:
    """Return the ``host:port`` addresses in the SRV records.

    Raises ``DiscoverError``.
    """
    reject_unknown_settings("srv", settings, "name", "nameserver", "timeout")
    name = settings.get("name", "")
    if not name:
        raise DiscoverError("discover-srv: name is missing")
    limit = seconds("srv", settings, TIMEOUT_S)
    given = settings.get("nameserver", "")
    servers = (
        [split_host_port(given, 53)] if given else await asyncio.to_thread(_nameservers)
    )
    # dnslib is imported lazily and has no type annotations.
    dnslib: Any = import_module("dnslib")
    problem = "no nameserver is known"
    for host, port in servers:
        try:
            async with asyncio.timeout(limit):
                return await _lookup(dnslib, name, host, port)
        except TimeoutError:
            problem = f"{host}:{port}: i/o timeout"
        except (OSError, dnslib.DNSError, EOFError, ValueError) as error:
            problem = f"{host}:{port}: {error}"
    raise DiscoverError(f"discover-srv: lookup {name}: {problem}")


def _nameservers() -> list[tuple[str, int]]:
    try:
        with open(RESOLV_CONF, encoding="utf-8", errors="replace") as file:
            lines = [line.split() for line in file.read(65536).splitlines()]
    except OSError:
        return []
    return [
        (line[1], 53) for line in lines if len(line) > 1 and line[0] == "nameserver"
    ]


async def _lookup(dnslib: Any, name: str, host: str, port: int) -> list[str]:
    question = bytes(dnslib.DNSRecord.question(name, "SRV").pack())
    reply = await exchange(question, host, port, tcp=False)
    record = dnslib.DNSRecord.parse(reply)
    if record.header.tc:
        reply = await exchange(question, host, port, tcp=True)
        record = dnslib.DNSRecord.parse(reply)
    if record.header.rcode:
        word = {3: "no such host", 2: "server misbehaving"}
        raise ValueError(word.get(record.header.rcode, f"rcode {record.header.rcode}"))
    known: dict[str, list[str]] = {}
    for one in record.ar:
        if one.rtype in (dnslib.QTYPE.A, dnslib.QTYPE.AAAA):
            known.setdefault(_label(one.rname), []).append(str(one.rdata))
    found: list[str] = []
    for one in record.rr:
        if one.rtype != dnslib.QTYPE.SRV:
            continue
        target = _label(one.rdata.target)
        found += (
            join_host_port(address, one.rdata.port)
            for address in known.get(target, [target])
        )
    return found


def _label(name: object) -> str:
    return str(name).rstrip(".").lower()
