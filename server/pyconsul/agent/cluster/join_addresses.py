"""Expansion of the cloud auto-join entries and DNS names among join addresses."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from pyconsul.agent.join_providers import discover, is_provider
from pyconsul.net.gossip.addresses import (
    AddressError,
    JoinTarget,
    parse_target,
    resolve,
)
from pyconsul.types.errors import ConsulError
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.secrecy import redact_join_entry

log = logging.getLogger("agent")
_SLOW_LOOKUP_S = 1.0
"""Seconds for which other DNS lookups can delay an address that is already known."""


async def discover_addresses(addresses: Sequence[str], where: str) -> list[str]:
    """Return join addresses with each cloud auto-join entry replaced by its results.

    Providers are queried on every call, and their failures are logged. Raise
    ``ConsulError`` if no address remains.
    """
    discovered: list[str] = []
    for text in addresses:
        if not is_provider(text):
            discovered.append(text)
            continue
        shown = redact_join_entry(text)
        try:
            servers = await discover(text)
        except ConsulError as error:
            log.error(
                'Cannot discover address: cluster=%s address="%s" error="%s"',
                where,
                shown,
                error,
            )
            continue
        log.info(
            'Discovered servers: cluster=%s address="%s" servers="%s"',
            where,
            shown,
            " ".join(servers),
        )
        discovered += servers
    if not discovered:
        raise ConsulError("No servers to join")
    return discovered


async def rpc_addresses(
    entries: Sequence[str], port: int, *, has_gossip_ports: bool
) -> list[str]:
    """Return the RPC address of each server that the entries stand for.

    ``port`` is the default port, and also replaces gossip ports. A name follows its
    addresses, because each connection to it sees the current DNS records. Raises
    ``ConsulError``.
    """
    texts = await discover_addresses(entries, "LAN")
    lookups = [asyncio.create_task(several_addresses(text, port)) for text in texts]
    try:
        await asyncio.wait(lookups, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait(lookups, timeout=_SLOW_LOOKUP_S)
        targets = [at for lookup in lookups if lookup.done() for at in lookup.result()]
    finally:
        for lookup in lookups:
            lookup.cancel()
    for text in texts:
        try:
            targets.append(parse_target(text, port))
        except AddressError:
            shown = redact_join_entry(text)
            log.error('Server address is not HOST or HOST:PORT: address="%s"', shown)
    if not targets:
        raise ConsulError("No servers to join")
    addresses = (
        join_host_port(target.host, port if has_gossip_ports else target.port)
        for target in targets
    )
    return [*dict.fromkeys(addresses)]


async def several_addresses(text: str, port: int) -> list[JoinTarget]:
    """Return the addresses of a name that has several, and otherwise none."""
    try:
        targets = await resolve(text, port)
    except AddressError:
        return []  # A connection to the name reports the error.
    return targets if len(targets) > 1 else []
