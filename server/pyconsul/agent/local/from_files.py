"""Validation of the services and checks that configuration files define.

Startup, reload and ``pyconsul validate`` all use this module, so they report the same
errors.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator

from msgspec.structs import replace

from pyconsul.agent.local.records import (
    validate_check,
    validate_file_check,
    validate_service,
)
from pyconsul.config.definitions import CheckDefinition, ServiceDefinition
from pyconsul.config.model import AgentConfig
from pyconsul.types.errors import ConsulError, StartError

_SCRIPTS_DISABLED = (
    "Scripts are disabled on this agent; to enable, configure "
    "'enable_script_checks' or 'enable_local_script_checks' to true"
)


def validate_definitions(config: AgentConfig) -> None:
    """Raise ``StartError`` for the first invalid configured service or check."""
    scripts = config.enable_local_script_checks or config.enable_script_checks
    for service in config.services:
        with explain_service_errors(service):
            if not scripts and any(check.args for check in service.all_checks):
                raise ConsulError(_SCRIPTS_DISABLED)
            validate_service(service)
    for check in config.checks:
        with explain_check_errors(check):
            validate_file_check(check)
            if not scripts and check.args:
                raise ConsulError(_SCRIPTS_DISABLED)
            validate_check(check)


def with_token[D: (ServiceDefinition, CheckDefinition)](definition: D, token: str) -> D:
    """Return a service or check definition with its ACL token defaulted to ``token``.

    A definition that already has a token is returned unchanged.
    """
    if definition.token or not token:
        return definition
    return replace(definition, token=token)


@contextlib.contextmanager
def explain_service_errors(service: ServiceDefinition) -> Generator[None]:
    """Return a context manager that converts a ``ConsulError`` to a ``StartError``.

    The new error message includes the name of ``service``.
    """
    try:
        yield
    except ConsulError as error:
        text = str(error)
        if text == "Missing service name":
            text = "Service name missing"
        if text.startswith("Invalid check: "):
            reason = text.removeprefix("Invalid check: ")
            text = f'Failed to validate checks for service "{service.name}": {reason}'
        else:
            text = f'Failed to register service "{service.name}": {text}'
        raise StartError(text) from None


@contextlib.contextmanager
def explain_check_errors(check: CheckDefinition) -> Generator[None]:
    """Return a context manager that converts a ``ConsulError`` to a ``StartError``.

    The new error message includes the name of the health check ``check``.
    """
    try:
        yield
    except ConsulError as error:
        text = f"Failed to register check '{check.name}': {error}"
        raise StartError(text) from None
