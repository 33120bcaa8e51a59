"""Find what would stop an agent although its configuration files are valid.

These are only warnings, because the agent's flags, host and user can differ from those
of ``pyconsul validate``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator

from pyconsul.agent.local.from_files import explain_service_errors, validate_definitions
from pyconsul.agent.local.persist import registered_ids
from pyconsul.agent.local.records import (
    SIDECAR_SUFFIX,
    sidecar_definition,
    validate_completed_sidecar,
)
from pyconsul.agent.tls_files import AgentTls
from pyconsul.config.model import AgentConfig
from pyconsul.types.errors import ConsulError, StartError
from pyconsul_support.runtime.syslog import FACILITIES


def start_warnings(config: AgentConfig) -> list[str]:
    """Return a warning for each reason why the agent would not start on this host."""
    problems = [*_check_problems(config), *_output_problems(config)]
    steps: list[Callable[[AgentConfig], None]]
    steps = [validate_definitions, _plan_sidecars, _load_tls, _parse_tokens]
    for step in steps:
        try:
            step(config)
        except ConsulError as error:
            problems.append(str(error))
    prefix = "With only these files, the agent would not start on this host"
    return [f"{prefix}: {problem}" for problem in problems]


def _check_problems(config: AgentConfig) -> Iterator[str]:
    unknown = {check.service_id for check in config.checks} - {""}
    for service in config.services:
        unknown.discard(service_id := service.id or service.name)
        if service.connect and service.connect.sidecar_service:
            unknown.discard(service_id + SIDECAR_SUFFIX)
    if unknown and config.data_dir:
        try:
            unknown.difference_update(registered_ids(config.data_dir, "services"))
        except OSError:
            unknown.clear()  # The API might have registered them.
    for check in config.checks:
        name = f'check "{check.key or check.name}"'
        if check.service_id in unknown:
            yield f'{name}: service_id "{check.service_id}" does not exist'
        if check.changes_service:
            yield f"{name}: allowed_tags and allowed_weights need a check in a service"


def _output_problems(config: AgentConfig) -> Iterator[str]:
    if config.enable_syslog and config.syslog_facility.upper() not in FACILITIES:
        yield f'syslog_facility "{config.syslog_facility}" is unknown'
    directory = os.path.dirname(config.pid_file)
    # The agent creates these directories, and a supervisor often creates one in /run.
    created = (f"{config.data_dir}/", config.log_file)
    is_created = any(path.startswith(f"{directory}/") for path in created)
    if directory and not (is_created or directory.startswith(("/run/", "/var/run/"))):
        try:
            os.stat(directory)
        except PermissionError:
            pass
        except OSError as error:
            yield f"pid_file: {directory}: {error.strerror}"


def _plan_sidecars(config: AgentConfig) -> None:
    ports = range(config.ports.sidecar_min_port, config.ports.sidecar_max_port + 1)
    used: set[int] = set()
    for service in {s.id or s.name: s for s in config.services}.values():
        with explain_service_errors(service):
            if sidecar := sidecar_definition(service, used, ports, 0):
                validate_completed_sidecar(sidecar)
                used.add(sidecar.port)
        used.add(service.port)


def _load_tls(config: AgentConfig) -> None:
    try:
        AgentTls(config)
    except StartError as error:
        # A deploy script's user often cannot read the agent's key.
        if "permission denied" not in str(error).lower():
            raise


def _parse_tokens(config: AgentConfig) -> None:
    if config.server:
        from pyconsul.agent.cluster.first_tokens import first_tokens

        list(first_tokens(config))
