"""``pyconsul agent`` and ``pyconsul validate``: settings in, exit status out."""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from pyconsul import CONSUL_VERSION
from pyconsul.agent.host import host_facts, private_ipv4
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import ParsedFlags
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import signs_agents, tls_settings, wants_certificate
from pyconsul.types.errors import ConfigError, ConsulError, os_reason
from pyconsul_client.system.terminal import hint

if TYPE_CHECKING:
    from pyconsul.agent.lifecycle import LoadConfig


def agent_main(flags: ParsedFlags) -> int:
    """Run an agent until it is stopped; return the exit status."""
    if flags.operands:
        return _refuse(f"==> Unexpected extra arguments: [{' '.join(flags.operands)}]")
    host = host_facts()
    try:
        config = build(flags, host)
    except ConfigError as error:
        status = _refuse(f"==> {error}")
        if "data_dir cannot be empty" in str(error):
            hint(
                "'pyconsul agent -dev' keeps everything in memory, to try things; "
                "-data-dir=FOLDER keeps it for good."
            )
        return status
    return _run(config, lambda told: build(flags, host, told))


GC_THRESHOLDS = (10_000, 3, 1500)
"""Allocations before a young pass, and passes before an older one.

A pass looks at 10,000 objects, or at 50,000 that thousands of connections have just
brought: 30 ms. One over all would take 100 with a thousand Envoys, so it is rare.
"""

SWITCH_S = 0.0005
"""What the loop waits for a thread that computes, each time it comes back from the
kernel. With Python's 5 ms it is held up for 50 while a snapshot is read."""


def tune_interpreter() -> None:
    """Set collector and threads as an agent needs them."""
    # Waiters and connections are long-lived and mostly free of cycles: with the
    # default thresholds passes over them dominate a profile of 10,000 blocked queries.
    gc.set_threshold(*GC_THRESHOLDS)
    sys.setswitchinterval(SWITCH_S)


def _run(config: AgentConfig, load_config: LoadConfig) -> int:
    from dataclasses import replace

    from pyconsul.agent.lifecycle import Lifecycle, node_id
    from pyconsul.agent.logs.output import open_logs
    from pyconsul.agent.tls_files import AgentTls
    from pyconsul_client.tool.log_handlers import StandardStream

    try:
        AgentTls(config)
        config = replace(config, node_id=node_id(config))
    except ConsulError as error:
        return _refuse(f"==> {error}")
    stdout = StandardStream(1)
    if not config.log_json:
        stdout.write(banner(config))
    try:
        output = open_logs(config, stdout)
    except OSError as error:
        return _refuse(f"==> Could not open log file: {os_reason(error)}")
    except ValueError as error:
        return _refuse(f"==> {error}")

    async def serve() -> int:
        life = Lifecycle(config, output, load_config)
        # What was built so far lives as long as the process. Imports leave next
        # to no garbage: a collection would find it in 20 ms of the start.
        gc.freeze()
        tune_interpreter()
        return await life.run()

    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            return runner.run(serve())
    except ConsulError as error:
        logging.getLogger("agent").error('Error starting agent: error="%s"', error)
        return _refuse(f"==> Error starting agent: {error}")
    except KeyboardInterrupt:
        return 1
    finally:
        output.close()


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return what makes the event loops of agents: uvloop's, where it is."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop
    return uvloop.new_event_loop


def banner(config: AgentConfig) -> str:
    """Return what an agent prints before its log."""
    ports = config.ports
    bootstrap = "true" if config.bootstrap else "false"
    server = "true" if config.server else "false"
    segment = "<all>" if config.server else config.segment
    clients = " ".join(config.client_addrs)
    encrypted = "true" if config.encrypt else "false"
    tls = tls_settings(config.raw, "internal_rpc")
    auto = wants_certificate(config.raw) or signs_agents(config.raw)
    rows = (
        ("Version", f"'{CONSUL_VERSION}'"),
        ("Node ID", f"'{config.node_id}'"),
        ("Node name", f"'{config.node_name}'"),
        ("Datacenter", f"'{config.datacenter}' (Segment: '{segment}')"),
        ("Server", f"{server} (Bootstrap: {bootstrap})"),
        (
            "Client Addr",
            f"[{clients}] (HTTP: {ports.http}, HTTPS: {ports.https}, "
            f"gRPC: {ports.grpc}, DNS: {ports.dns})",
        ),
        (
            "Cluster Addr",
            f"{config.advertise_addr} (LAN: {ports.serf_lan}, WAN: {ports.serf_wan})",
        ),
        (
            "Encrypt",
            f"Gossip: {encrypted}, TLS-Outgoing: {str(tls.verify_outgoing).lower()}, "
            f"TLS-Incoming: {str(tls.verify_incoming).lower()}, "
            f"Auto-Encrypt-TLS: {str(auto).lower()}",
        ),
    )
    lines = "\n".join(f"{name:>18}: {value}" for name, value in rows)
    return (
        f"==> Starting Consul agent...\n{lines}\n\n"
        "==> Log data will now stream in as it occurs:\n\n"
    )


def validate_main(flags: ParsedFlags) -> int:
    """Check configuration files; return the exit status."""
    from dataclasses import replace

    from pyconsul.agent.preflight import read_startable

    kind = flags.options.get("config_format", "")
    if kind not in ("", "hcl", "json"):
        return _refuse("-config-format must be either 'hcl' or 'json")
    flags.sources += flags.operands
    if not flags.sources:
        return _refuse("Must specify at least one config file or directory")
    # An agent's flags may say more: its address, and whether it runs scripts.
    facts = host_facts()
    facts = HostFacts(
        facts.hostname,
        lambda: private_ipv4()[:1] or ["127.0.0.1"],
        lambda: ["::1"],
        facts.interfaces,
    )
    try:
        config = build(flags, facts)
        said = list(config.warnings)
        read_startable(replace(config, enable_local_script_checks=True), said)
    except ConsulError as error:
        return _refuse(f"Config validation failed: {error}")
    if not flags.options.get("quiet"):
        for text in said:
            print(text, file=sys.stderr)
        print("Configuration is valid!")
    return 0


def _refuse(text: str) -> int:
    print(text, file=sys.stderr)
    return 1
