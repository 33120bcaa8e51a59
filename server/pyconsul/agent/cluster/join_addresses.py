"""Expansion of the cloud auto-join entries among an agent's join addresses."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from pyconsul.agent.join_providers import discover, is_provider
from pyconsul.types.errors import ConsulError
from pyconsul_support.secrecy import redact_join_entry

log = logging.getLogger("agent")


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
