"""The ports that a start or a reload must not assign to a sidecar proxy."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

from pyconsul.agent.local.records import SIDECAR_SUFFIX
from pyconsul.config.definitions import ServiceDefinition
from pyconsul.types.records import NodeService

log = logging.getLogger("agent")


def defined_ports(definitions: Iterable[ServiceDefinition]) -> dict[str, int]:
    """Return the port of each service and sidecar by ID; an automatic port is 0."""
    ports: dict[str, int] = {}
    for definition in definitions:
        service_id = definition.id or definition.name
        ports[service_id] = definition.port
        if sidecar := definition.connect and definition.connect.sidecar_service:
            ports[service_id + SIDECAR_SUFFIX] = sidecar.port
    return ports


def reserved_ports(
    definitions: Iterable[ServiceDefinition],
    taken: Iterable[int],
    kept: Mapping[str, int],
    automatic: range,
) -> set[int]:
    """Return the ports that the new sidecars in ``definitions`` must avoid.

    ``kept`` has the ports that services already have, by ID. If too few ports would
    remain, none is reserved, because a shared port must not prevent the start.
    """
    defined = defined_ports(definitions)
    reserved = {*taken, *kept.values(), *defined.values()}
    needed = sum(
        key.endswith(SIDECAR_SUFFIX) and not port and key not in kept
        for key, port in defined.items()
    )
    free = len(automatic) - sum(port in automatic for port in reserved)
    return reserved if needed <= free else set()


def warn_of_shared_ports(services: Iterable[NodeService], node_address: str) -> None:
    """Log each address and port that a sidecar shares with another service."""
    users: dict[tuple[str, int], list[str]] = {}
    for service in services:
        address = service.address or node_address
        users.setdefault((address, service.port), []).append(service.id)
    for (_, port), ids in users.items():
        if port and len(ids) > 1 and any(one.endswith(SIDECAR_SUFFIX) for one in ids):
            log.warning(
                "A sidecar proxy has the port of another service; give one of them "
                "another port: port=%d services=%s",
                port,
                ",".join(sorted(ids)),
            )
