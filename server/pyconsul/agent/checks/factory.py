"""Creation of check runners from check definitions."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from typing import Any

import msgspec

from pyconsul.acl.authorizer import ALLOW_ALL
from pyconsul.agent.checks.alias import GetAuthorizer, LocalAlias, RemoteAlias
from pyconsul.agent.checks.dial import ClientTls, Context
from pyconsul.agent.checks.docker import DockerProbe
from pyconsul.agent.checks.http import HttpProbe
from pyconsul.agent.checks.http2 import GrpcProbe, PingProbe
from pyconsul.agent.checks.os_service import OsServiceProbe, WindowsServiceProbe
from pyconsul.agent.checks.runner import Probe, ProbeLimiter, Runner, TimedRunner
from pyconsul.agent.checks.script import ScriptProbe
from pyconsul.agent.checks.status import Notify, Thresholds
from pyconsul.agent.checks.tcp import TcpProbe, UdpProbe
from pyconsul.agent.checks.ttl import TtlRunner
from pyconsul.agent.local.state import LocalState
from pyconsul.agent.tls_files import tls_files
from pyconsul.config.definitions import MIN_INTERVAL, CheckDefinition
from pyconsul.config.model import AgentConfig
from pyconsul.net.tls import IssuedCertificate
from pyconsul.types.durations import MINUTE, SECOND, format_duration
from pyconsul.types.messages import Caller
from pyconsul_support.platform.service import HAS_WINDOWS_SERVICES

TIMEOUT_S = 10.0
SCRIPT_TIMEOUT_S = 30.0

log = logging.getLogger("agent")


class RunnerFactory(msgspec.Struct):
    """Creates check runners and holds the dependencies that they share."""

    local: LocalState
    caller: Caller
    random: Random
    gate: ProbeLimiter
    output_max: int
    tls: ClientTls = msgspec.field(default_factory=ClientTls)
    exposed: Mapping[str, tuple[str, int]] = msgspec.field(
        default_factory=dict[str, Any]
    )
    """The proxy host and port of each exposed check, by check ID."""
    get_authorizer: GetAuthorizer = lambda token: ALLOW_ALL

    def make(
        self, check_id: str, definition: CheckDefinition, notify: Notify
    ) -> Runner | TtlRunner | None:
        """Return an object that runs a health check and reports to ``notify``.

        Return ``None`` if the check's type has nothing to run.
        """
        kind = definition.kind
        limit = min(definition.output_max_size or self.output_max, self.output_max)
        _warn(check_id, definition)
        if kind == "ttl":
            return TtlRunner(definition.ttl / SECOND, notify, limit)
        if kind == "alias":
            return self._alias(check_id, definition, notify)
        exposed = partial(self.exposed.get, check_id)
        probe = make_probe(definition, limit, self.tls, exposed)
        if probe is None:
            return None
        return TimedRunner(
            check_id,
            probe,
            max(definition.interval, MIN_INTERVAL) / SECOND,
            Thresholds(
                definition.success_before_passing,
                definition.failures_before_warning,
                definition.failures_before_critical,
            ),
            notify,
            self.gate,
            self.random,
        )

    def _alias(
        self, check_id: str, definition: CheckDefinition, notify: Notify
    ) -> Runner:
        node, service = definition.alias_node, definition.alias_service
        if not node or node == self.local.options.node:
            return LocalAlias(
                check_id, service, self.local, notify, self.get_authorizer
            )
        token = partial(self.local.check_token, check_id)
        return RemoteAlias(
            check_id, node, service, self.caller, notify, token, self.local.on_change
        )


def make_probe(
    definition: CheckDefinition,
    limit: int,
    tls: ClientTls,
    exposed: Callable[[], tuple[str, int] | None],
) -> Probe | None:
    """Return a check's probe, or ``None`` if its type has none.

    ``limit`` is the maximum size of the output. ``exposed`` returns the host and port
    of the mesh proxy that exposes the check, if there is one.
    """
    commands = ("script", "docker", "os_service")
    default = SCRIPT_TIMEOUT_S if definition.kind in commands else TIMEOUT_S
    timeout = max(definition.timeout, 0) / SECOND or default
    server_name = definition.tls_server_name or tls.server_name
    match definition.kind:
        case "http":
            return HttpProbe(
                definition.http,
                timeout,
                limit,
                method=definition.method,
                header=definition.header,
                body=definition.body,
                disable_redirects=definition.disable_redirects,
                tls=tls,
                tls_skip_verify=definition.tls_skip_verify,
                tls_server_name=server_name,
                exposed=exposed,
                expected_status=definition.expected_status or (),
                expected_body=definition.expected_body,
            )
        case "tcp":
            context = _context(tls, definition, definition.tcp_use_tls)
            return TcpProbe(
                definition.tcp, timeout, tls=context, server_name=server_name
            )
        case "udp":
            return UdpProbe(definition.udp, timeout)
        case "script":
            return ScriptProbe(definition.args or [], timeout, limit)
        case "docker":
            container = definition.docker_container_id
            return DockerProbe(container, definition.args or [], timeout, limit)
        case "os_service" if HAS_WINDOWS_SERVICES:
            return WindowsServiceProbe(definition.os_service, timeout)
        case "os_service":
            return OsServiceProbe(definition.os_service, timeout)
        case "grpc":
            context = _context(tls, definition, definition.grpc_use_tls, True)
            return GrpcProbe(definition.grpc, timeout, context, server_name, exposed)
        case "h2ping":
            context = _context(tls, definition, definition.h2ping_use_tls, True)
            return PingProbe(definition.h2ping, timeout, context, server_name)
        case _:
            return None


def _context(
    tls: ClientTls, definition: CheckDefinition, wanted: bool, http2: bool = False
) -> Context | None:
    if not wanted:
        return None
    return partial(tls.context, definition.tls_skip_verify, http2=http2)


def check_tls(config: AgentConfig, made: IssuedCertificate | None = None) -> ClientTls:
    """Return the client TLS settings for health checks.

    If ``enable_agent_tls_for_checks`` is set, checks use the agent's CA and
    certificate. Otherwise they use the system defaults. ``made`` is the agent's
    auto-encrypt certificate, if it has one.
    """
    if not config.raw.get("enable_agent_tls_for_checks"):
        return ClientTls()
    files = tls_files(config)
    return ClientTls(
        files.ca_file,
        files.ca_path,
        files.cert_file,
        files.key_file,
        config.raw.get("server_name", ""),
        made,
    )


def _warn(check_id: str, definition: CheckDefinition) -> None:
    """Warn if a check's interval or ``DeregisterCriticalServiceAfter`` is too short."""
    if 0 < definition.interval < MIN_INTERVAL:
        log.warning(
            "check has interval below minimum: check=%s minimum_interval=%s",
            check_id,
            format_duration(MIN_INTERVAL),
        )
    if 0 < definition.deregister_critical_service_after < MINUTE:
        log.warning(
            "check has deregister interval below minimum: check=%s minimum_interval=%s",
            check_id,
            format_duration(MINUTE),
        )
