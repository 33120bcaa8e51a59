"""The entry points of ``pyconsul agent`` and ``pyconsul validate``."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from pyconsul import __version__
from pyconsul.agent.default_data_dir import must_stay, record_choice
from pyconsul.agent.host import host_facts, private_ipv4
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import ParsedFlags
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import (
    issues_agent_certificates,
    tls_settings,
    wants_certificate,
)
from pyconsul.lib.garbage import CollectionPacer
from pyconsul.types.errors import ConfigError, ConsulError, format_os_error
from pyconsul_support.platform import event_loop
from pyconsul_support.platform import host as platform_host
from pyconsul_support.secret_values import quotable
from pyconsul_support.system.journal import print_error
from pyconsul_support.system.terminal import hint

if TYPE_CHECKING:
    from pyconsul.agent.lifecycle import LoadConfig
    from pyconsul.agent.restart.program import Program
    from pyconsul.agent.restart.successor import Successor


def agent_main(flags: ParsedFlags) -> int:
    """Run an agent until it is stopped; return the exit status."""
    from pyconsul.agent.restart.program import VARIABLE, Program
    from pyconsul.agent.restart.successor import Successor

    handover = os.environ.pop(VARIABLE, "")
    bridge_format = flags.options.get("handover_format", "")
    if bridge_format and not handover:
        return _fail("==> -handover-format is only for 'pyconsul restart'; remove it")
    program = Program()
    successor = Successor(program, handover, bridge_format) if handover else None
    status = _start(flags, program, successor)
    if successor is not None:
        successor.report_exit(status)
    return status


def _start(flags: ParsedFlags, program: Program, successor: Successor | None) -> int:
    if flags.operands:
        extra = " ".join(map(quotable, flags.operands))
        return _fail(f"==> Unexpected extra arguments: [{extra}]")
    host = host_facts()
    try:
        config = build(flags, host)
    except ConfigError as error:
        status = _fail_start(str(error), successor)
        if "data_dir cannot be empty" in str(error):
            hint(
                "Use 'pyconsul agent -dev' to try it in memory, or "
                "-data-dir=DIRECTORY to store data on disk."
            )
        return status
    default = flags.options.get("default_data_dir", "")
    if config.dev_mode or "data_dir" in flags.scalars:
        default = ""
    if default and must_stay(default, config.data_dir):
        warning = (
            f'data_dir "{config.data_dir}" is not used, because the agent\'s state is '
            f'in "{default}". To change that, stop the agent and move all those files. '
            'See "Move the data to another disk" in the manual.'
        )
        config = replace(config, data_dir=default, warnings=(*config.warnings, warning))
        flags.scalars["data_dir"] = default
    return _run(
        config,
        lambda auto_config: build(flags, host, auto_config),
        default,
        program,
        successor,
    )


GC_THRESHOLDS = (4000, 1, 6000)
"""The garbage collector's generation thresholds.

A collection of the middle generation scans about 12,000 objects, which takes up to
10 ms. A full collection takes 100 ms with a thousand Envoys, so the last threshold is
high to make full collections rare. ``CollectionPacer`` enforces these sizes.
"""

OPEN_FILES = 1 << 16
"""The soft limit on open files that a server sets, if its hard limit permits.

Each client agent has two connections, and the usual soft limit is 1,024.
"""

SWITCH_S = 0.0005
"""Python's thread switch interval, in seconds.

It is how long the event loop can wait for the GIL after a system call. With the default
of 5 ms, reading a snapshot stalls the loop for 50 ms.
"""


def tune_interpreter() -> None:
    """Enable and tune the garbage collector, the threads and the recursion depth."""
    # Waiters and connections are long-lived and mostly free of cycles: with the
    # default thresholds passes over them dominate a profile of 10,000 blocked queries.
    gc.set_threshold(*GC_THRESHOLDS)
    gc.enable()
    sys.setswitchinterval(SWITCH_S)
    platform_host.bound_recursion()  # A test agent has no program's entry point.
    platform_host.bound_thread_stacks()


def raise_open_files_limit() -> None:
    """Raise the soft limit on open files toward ``OPEN_FILES``; never lower it."""
    platform_host.raise_open_files_limit(OPEN_FILES)


def _run(
    config: AgentConfig,
    load_config: LoadConfig,
    default_data_dir: str,
    program: Program,
    successor: Successor | None,
) -> int:
    from pyconsul.agent.lifecycle import Lifecycle, node_id
    from pyconsul.agent.logs.output import open_logs
    from pyconsul.agent.preflight import validate_platform
    from pyconsul.agent.tls_files import AgentTls
    from pyconsul_support.runtime.log_handlers import StandardStream

    try:
        if successor is not None:
            config = successor.greet(config)
        validate_platform(config)  # Before any file is created.
        AgentTls(config)
        config = replace(config, node_id=node_id(config))
    except ConsulError as error:
        return _fail_start(str(error), successor)
    if default_data_dir:
        record_choice(default_data_dir, config.data_dir)
    stdout = StandardStream(1)
    if not (config.log_json or successor):
        stdout.write(banner(config))
    try:
        output = open_logs(config, stdout, continues=successor is not None)
    except OSError as error:
        return _fail_start(
            f"Could not open log file: {format_os_error(error)}", successor
        )
    except ValueError as error:
        return _fail_start(str(error), successor)

    if config.server:
        raise_open_files_limit()

    async def serve() -> int:
        life = Lifecycle(
            config, output, load_config, program=program, successor=successor
        )
        # Everything built so far lives as long as the process. Imports leave almost no
        # garbage, so collecting first would only add 20 ms to startup.
        gc.freeze()
        tune_interpreter()
        with contextlib.closing(CollectionPacer()):
            return await life.run()

    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            return runner.run(serve())
    except ConsulError as error:
        logging.getLogger("agent").error('Error starting agent: error="%s"', error)
        return _fail_start(f"Error starting agent: {error}", successor)
    except KeyboardInterrupt:
        return 1
    finally:
        output.close()


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return the event loop factory of this system, and import its library."""
    return event_loop.loop_factory()


def banner(config: AgentConfig) -> str:
    """Return the startup banner that an agent prints before its log."""
    ports = config.ports
    bootstrap = "true" if config.bootstrap else "false"
    server = "true" if config.server else "false"
    segment = "<all>" if config.server else config.segment
    clients = " ".join(config.client_addrs)
    encrypted = "true" if config.encrypt else "false"
    tls = tls_settings(config.raw, "internal_rpc")
    auto = wants_certificate(config.raw) or issues_agent_certificates(config.raw)
    rows = (
        ("Version", f"'{config.version}'"),
        ("pyconsul", f"'{__version__}'"),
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
    kind = flags.options.get("config_format", "")
    if kind not in ("", "hcl", "json"):
        return _fail("-config-format must be either 'hcl' or 'json")
    flags.sources += flags.operands
    if not flags.sources:
        return _fail("Must specify at least one config file or directory")
    try:
        config, warning_texts = validated_config(flags)
    except ConsulError as error:
        return _fail(f"Config validation failed: {error}")
    from pyconsul.agent.local.shared_ids import shared_check_ids
    from pyconsul.agent.start_warnings import start_warnings

    warning_texts += [*shared_check_ids(config), *start_warnings(config)]
    if config.server and config.data_dir:
        from pyconsul.agent.takeover.preview import preview_import

        # A deploy script's user often cannot read data_dir, and needs no warning.
        if (preview := preview_import(config.data_dir)) and preview.is_readable:
            # The configuration is valid for a server whose data is moved away first.
            warning_texts.append(preview.message)
    if not flags.options.get("quiet"):
        for text in warning_texts:
            print(text, file=sys.stderr)
        print("Configuration is valid!")
    return 0


def validated_config(
    flags: ParsedFlags, auto_config: Mapping[str, Any] | None = None
) -> tuple[AgentConfig, list[str]]:
    """Return a configuration and its warnings; raises ``ConsulError`` if invalid."""
    from pyconsul.agent.preflight import validate_config, validate_join_entries

    # Flags of the real agent might enable scripts, so be lenient.
    config = build(flags, lenient_host_facts(), auto_config)
    warning_texts = list(config.warnings)
    validate_config(replace(config, enable_local_script_checks=True), warning_texts)
    return config, warning_texts + validate_join_entries(config)


def lenient_host_facts() -> HostFacts:
    """Return facts with exactly one address, because the agent's flags might set it."""
    facts = host_facts()
    return HostFacts(
        facts.hostname,
        lambda: private_ipv4()[:1] or ["127.0.0.1"],
        lambda: ["::1"],
        facts.interfaces,
    )


def _fail_start(reason: str, successor: Successor | None) -> int:
    status = _fail(f"==> {reason}")
    if successor is not None:
        successor.report_failure(reason)
    return status


def _fail(text: str) -> int:
    print_error(text)
    return 1
