"""Report the saved services and checks that do not carry over to Consul."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from pyconsul.agent.data_dir import read_node_id
from pyconsul.agent.local.persist import (
    StoredCheck,
    StoredService,
    has_both_ports,
    saved_records,
)
from pyconsul.cli.commands.migrate.datacenter import CONSUL, Datacenter
from pyconsul.cli.commands.migrate.finding import Finding, Severity, listed
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.types.errors import StartError
from pyconsul.types.records import NodeService
from pyconsul_support.platform.service import HAS_WINDOWS_SERVICES

_PORTS_SINCE = (1, 22)


def check_for_consul(datacenter: Datacenter) -> Iterator[Finding]:
    """Check the queried agent's files, unless they are on another machine."""
    about = datacenter.about
    has_old_consul = any(
        server.program == CONSUL and server.version < _PORTS_SINCE
        for server in datacenter.servers
    )
    data_dir = as_map(about.get("DebugConfig")).get("DataDir")
    node_id = as_map(about.get("Config")).get("NodeID")
    with contextlib.suppress(StartError):
        if data_dir and read_node_id(Path(data_dir, "node-id")) == node_id:
            yield from _check_files(data_dir, has_old_consul=has_old_consul)


def _check_files(data_dir: str, *, has_old_consul: bool) -> Iterator[Finding]:
    services = [*saved_records(data_dir, "services", StoredService)]
    checks = [*saved_records(data_dir, "checks", StoredCheck)]
    yield from _finding(
        Severity.WARNING,
        "Consul would not start, because pyconsul 0.11 or earlier has saved these "
        "services with both Port and Ports. Restart the agent once as pyconsul 0.12 "
        "or later, which rewrites their files",
        [one.service.id for one in services if has_both_ports(data_dir, one)],
    )
    yield from _finding(
        Severity.NOTE,
        "Consul drops a service that has Proxy.MutualTLSMode. First set the mode in "
        "service-defaults, and register these services without it",
        [one.service.id for one in services if _has_tls_mode(one.service)],
    )
    yield from _finding(
        Severity.WARNING if has_old_consul else Severity.NOTE,
        "Consul before 1.22 ignores Ports, and loads these services without a port. "
        "For such a version, first register them with Port",
        [one.service.id for one in services if one.service.ports],
    )
    yield from _finding(
        Severity.NOTE,
        "Consul drops a check that has allowed_tags or allowed_weights. First "
        "register these checks without them",
        [one.check.check_id for one in checks if one.definition.changes_service],
    )
    if not HAS_WINDOWS_SERVICES:
        yield from _finding(
            Severity.NOTE,
            "Consul drops an OSService check, except on Windows. First replace these "
            "checks, for example with script checks",
            [one.check.check_id for one in checks if one.definition.os_service],
        )


def _has_tls_mode(service: NodeService) -> bool:
    return "MutualTLSMode" in (service.proxy or ())


def _finding(severity: Severity, text: str, ids: list[str]) -> Iterator[Finding]:
    if ids:
        yield Finding(severity, f"{text}: {listed(ids, 20)}")
