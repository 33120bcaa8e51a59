"""``pyconsul connect proxy``: the built-in proxy of the mesh."""

from __future__ import annotations

import os
import sys
from typing import cast

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import Command, exactly
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line
from pyconsul_client.commandline import BOOL, SERVICE, Flag, Kind, words

from .proxy_lookup import sidecar_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pyconsul.proxy.config import Plan, UpstreamListener
    from pyconsul_client.commandline import Flags

_LEVELS = ("TRACE", "DEBUG", "INFO", "WARN", "ERR", "ERROR")


def _read_upstream(text: str) -> tuple[str, str, int]:
    """Return name, host and port of ``name:[host:]port``."""
    name, colon, place = text.partition(":")
    host, _, port = place.rpartition(":")
    is_port = port.isascii() and port.isdecimal() and 0 < int(port) < 65536
    if not (name and colon and is_port):
        raise ValueError(f'Upstream value should be name:addr in "{text}"')
    return name, host.strip("[]"), int(port)


_UPSTREAM = Kind("name:addr", _read_upstream)


def _proxy(flags: Flags) -> int:
    exactly(flags, 0)
    level = flags.text("log-level").upper()
    if level not in _LEVELS:
        known = " ".join(_LEVELS)
        raise CommandError(
            f"==> Invalid log level: {flags.text('log-level')}."
            f" Valid log levels are: [{known}]"
        )
    line("==> Consul Connect proxy starting...")
    plan = _plan(flags)
    if flags.switch("register") and (isinstance(plan, str) or plan.public is None):
        raise CommandError(
            "==> Failed initializing registration: "
            "-register may only be specified with -service and -listen"
        )
    line("")
    line("==> Log data will now stream in as it occurs:")
    line("")
    sys.stdout.flush()
    from pyconsul.proxy.main import run

    run(flags, plan, level)
    line("==> Consul Connect proxy shutdown")
    return 0


def _plan(flags: Flags) -> Plan | str:
    """Return what the flags say, or the id of the proxy that the agent knows."""
    sidecar_for = flags.text("sidecar-for") or os.environ.get("CONNECT_SIDECAR_FOR", "")
    proxy_id = flags.text("proxy-id") or os.environ.get("CONNECT_PROXY_ID", "")
    if flags.text("service"):
        return _by_flags(flags)
    if sidecar_for:
        try:
            proxy_id = sidecar_of(AgentClient(flags), sidecar_for)
        except CommandError as error:
            raise _unprepared(error.message, error.advice) from None
    if not proxy_id:
        raise _unprepared(
            "-service or -proxy-id must be specified so that proxy can configure"
            " itself."
        )
    _say("Configuration mode", "Agent API")
    if sidecar_for:
        _say("Sidecar for ID", sidecar_for)
    _say("Proxy ID", proxy_id)
    return proxy_id


def _by_flags(flags: Flags) -> Plan:
    from pyconsul.proxy.config import LOOPBACK, Plan, Public, UpstreamListener
    from pyconsul_client.formats.host_port import split_host_port

    service = flags.text("service")
    _say("Configuration mode", "Flags")
    _say("Service", service)
    entrances: list[UpstreamListener] = []
    for name, host, port in cast("list[tuple[str, str, int]]", flags.value("upstream")):
        _say("Upstream", f"{name} => {host}:{port}")
        entrances.append(
            UpstreamListener(host=host or LOOPBACK, port=port, service=name)
        )
    public, listen, address = None, flags.text("listen"), flags.text("service-addr")
    if listen:
        if not address:
            raise _unprepared(
                "-service-addr must be specified with -listen so the proxy knows the"
                " backend service address."
            )
        try:
            host, port = split_host_port(listen)
            local_host, local_port = split_host_port(address)
        except ValueError as error:
            raise _unprepared(str(error)) from None
        public = Public(
            # No host is every address for Consul: who wants that says 0.0.0.0.
            host=host or LOOPBACK,
            port=port,
            service_host=local_host or LOOPBACK,
            service_port=local_port,
        )
    _say("Public listener", f"{listen} => {address}" if public else "Disabled")
    return Plan(service=service, public=public, entrances=tuple(entrances))


def _say(label: str, value: str) -> None:
    line(f"{label:>22}: {value}")


def _unprepared(text: str, advice: str = "") -> CommandError:
    return CommandError(f"==> Error preparing configuration: {text}", advice)


PROXY = Command(
    "Usage: pyconsul connect proxy [options]\n\n"
    "  Runs the built-in proxy of the mesh. It takes connections by mutual TLS for a\n"
    "  service, if the intentions allow them, and leads the service to others.\n\n"
    "      $ pyconsul connect proxy -sidecar-for web",
    _proxy,
    (
        Flag("listen", "HOST:PORT to take connections at, with -service."),
        Flag("log-json", "Log JSON.", BOOL),
        Flag("log-level", "Least level of what is logged.", words(*_LEVELS), "INFO"),
        Flag("metrics-addr", "HOST:PORT to serve /metrics at, for Prometheus."),
        Flag("pprof-addr", "Taken, as Consul takes it; this proxy has no profiles."),
        Flag("proxy-id", "ID of the proxy, as the agent knows it.", SERVICE),
        Flag("register", "Register the proxy; with -service and -listen.", BOOL),
        Flag("register-id", "What the ID of the registered proxy ends in."),
        Flag("service", "Name of the service, for a proxy told by flags.", SERVICE),
        Flag("service-addr", "HOST:PORT of the service itself, with -listen."),
        Flag("sidecar-for", "ID of the service whose sidecar to be.", SERVICE),
        Flag(
            "upstream",
            "NAME:[HOST:]PORT at which to lead to a service. May be repeated.",
            _UPSTREAM,
            multiple=True,
        ),
    ),
    server=True,
)
