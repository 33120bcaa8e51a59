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
from pyconsul.cli.agent_client import Record
from pyconsul.cli.commands.migrate.finding import Finding, Severity, listed
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.types.errors import StartError
from pyconsul.types.records import NodeService


def check_for_consul(about: Record) -> Iterator[Finding]:
    """Check the files of the agent whose response to ``/v1/agent/self`` is ``about``.

    Nothing is reported for an agent of another machine.
    """
    data_dir = as_map(about.get("DebugConfig")).get("DataDir")
    node_id = as_map(about.get("Config")).get("NodeID")
    with contextlib.suppress(StartError):
        if data_dir and read_node_id(Path(data_dir, "node-id")) == node_id:
            yield from _check_files(data_dir)


def _check_files(data_dir: str) -> Iterator[Finding]:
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
        Severity.NOTE,
        "Consul before 1.22 ignores Ports, and loads these services without a port",
        [one.service.id for one in services if one.service.ports],
    )
    yield from _finding(
        Severity.NOTE,
        "Consul drops a check that has allowed_tags or allowed_weights. First "
        "register these checks without them",
        [one.check.check_id for one in checks if one.definition.changes_service],
    )


def _has_tls_mode(service: NodeService) -> bool:
    return "MutualTLSMode" in (service.proxy or ())


def _finding(severity: Severity, text: str, ids: list[str]) -> Iterator[Finding]:
    if ids:
        yield Finding(severity, f"{text}: {listed(ids, 20)}")
