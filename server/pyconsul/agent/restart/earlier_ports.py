"""The automatic sidecar ports of version 0.10, whose handover omits them."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Mapping

from pyconsul.agent.checks.status import CheckState
from pyconsul.agent.local.identities import Identity
from pyconsul.agent.local.records import SIDECAR_SUFFIX
from pyconsul.agent.local.tokens import AgentTokens
from pyconsul.config.definitions import ServiceDefinition
from pyconsul.config.model import AgentConfig
from pyconsul.net.rpc.forwarder import CallPool
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import NodeSpecificRequest, record_of
from pyconsul.types.records import NodeServices

READ_S = 10.0
"""Seconds for all reads of the catalog."""
_DIALED = re.compile(r"(?:TCP connect|dial tcp) \S+:(\d+): ")


async def read_from_catalog(
    pool: CallPool, address: str, config: AgentConfig, tokens: AgentTokens
) -> dict[str, int]:
    """Return the ports that a server has for the sidecars in the files, by ID.

    ACLs can hide a sidecar from the agent's token, so its own token is also tried.
    """
    ports: dict[str, int] = {}
    tried: set[str] = set()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(READ_S):
            for sidecar_id, (parent, sidecar) in _automatic(config).items():
                own = sidecar.token or parent.token
                own = own or tokens.secret(Identity.FILE_DEFINITION)
                for token in (
                    tokens.secret(Identity.NODE),
                    tokens.secret(Identity.REGISTRATION, own),
                ):
                    if sidecar_id not in ports and token not in tried:
                        tried.add(token)
                        ports |= await _read(pool, address, config, token)
    return {key: port for key, port in ports.items() if key.endswith(SIDECAR_SUFFIX)}


def read_from_checks(
    config: AgentConfig, checks: Mapping[str, CheckState]
) -> dict[str, int]:
    """Return the ports that the sidecars' default TCP checks have dialed, by ID."""
    return {
        sidecar_id: int(dialed[1])
        for sidecar_id, (_, sidecar) in _automatic(config).items()
        if not sidecar.all_checks
        and (check := checks.get(f"service:{sidecar_id}:1"))
        and (dialed := _DIALED.match(check.output))
    }


def _automatic(
    config: AgentConfig,
) -> dict[str, tuple[ServiceDefinition, ServiceDefinition]]:
    """Return each service whose sidecar sets no port, and that sidecar, by its ID."""
    return {
        (parent.id or parent.name) + SIDECAR_SUFFIX: (parent, sidecar)
        for parent in config.services
        if (sidecar := parent.connect and parent.connect.sidecar_service)
        and not sidecar.port
    }


async def _read(
    pool: CallPool, address: str, config: AgentConfig, token: str
) -> dict[str, int]:
    args = NodeSpecificRequest(
        node=config.node_name,
        datacenter=config.datacenter,
        token=token,
        allow_stale=True,
    )
    try:
        reply = await pool.call(address, "Catalog.NodeServices", args, timeout_s=READ_S)
    except ConsulError:
        return {}
    node: NodeServices | None = record_of(reply.value)
    return {service.id: service.port for service in node.services} if node else {}
