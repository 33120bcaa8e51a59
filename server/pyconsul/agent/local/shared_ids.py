"""Warnings about services that share a check ID, so that only one has the check."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from pyconsul.agent.local.records import planned_records
from pyconsul.agent.local.state import LocalState
from pyconsul.config.model import AgentConfig
from pyconsul.types.records import HealthCheck

log = logging.getLogger("agent")


def shared_check_ids(config: AgentConfig) -> Iterator[str]:
    """Yield a warning for each check ID that the files give to several owners."""
    claims = [
        (record.check_id, record.service_id)
        for service in {s.id or s.name: s for s in config.services}.values()
        for record, _ in planned_records(service, config.node_name)
        if isinstance(record, HealthCheck)
    ]
    claims += ((check.key or check.name, check.service_id) for check in config.checks)
    owners: dict[str, str] = {}
    for check_id, owner in claims:
        if (first := owners.setdefault(check_id.lower(), owner)) != owner:
            yield _warning(check_id, first, owner)


def warn_if_shared(local: LocalState, lost: HealthCheck, kept: HealthCheck) -> None:
    """Log a warning if a check replaces that of another service, or of the node."""
    owner = lost.service_id
    if owner != kept.service_id and (not owner or local.service(owner)):
        log.warning("%s", _warning(kept.check_id, owner, kept.service_id))


def _warning(check_id: str, *owners: str) -> str:
    first, second = (f'service "{one}"' if one else "the node" for one in owners)
    return (
        f'The check ID "{check_id}" is used by both {first} and {second}. Only one '
        "keeps its check, so the other can pass while it is down. Give each check a "
        "unique ID."
    )
