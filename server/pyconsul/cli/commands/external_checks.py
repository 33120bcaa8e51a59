"""``pyconsul external-checks``: run the health checks of nodes without an agent."""

from __future__ import annotations

from pyconsul.cli.base import command, require_arguments
from pyconsul.cli.errors import CommandError
from pyconsul_client.advice import mentions_denial
from pyconsul_client.commandline import (
    BOOL,
    DURATION,
    FILE,
    KEY,
    PAIR,
    UINT,
    Flag,
    Flags,
)
from pyconsul_client.errors import ApiError
from pyconsul_client.options import from_flags


@command(
    "Usage: pyconsul external-checks [options]\n\n"
    "  Runs the health checks of catalog nodes that have no agent, and writes the\n"
    "  results to the catalog. It selects the nodes that have the metadata\n"
    "  external-node=true, and also pings those with external-probe=true. If\n"
    "  several processes run, they share the nodes.\n\n"
    "      $ pyconsul external-checks -token-file=checks.token\n\n"
    "  To pass an ACL token, use -token-file=PATH or set CONSUL_HTTP_TOKEN.",
    Flag(
        "check-ca-file",
        "CA certificates for TLS checks, instead of the system's.",
        FILE,
    ),
    Flag("check-client-cert", "Client certificate file for TLS checks.", FILE),
    Flag("check-client-key", "Client key file for TLS checks.", FILE),
    Flag(
        "deregister-node-after",
        "Deregister a node that has not responded to ping for this long. By default, "
        "nodes are kept.",
        DURATION,
    ),
    Flag(
        "enable-script-checks",
        "Run script checks. Any token that can register a check in the catalog can "
        "then run commands on this machine.",
        BOOL,
    ),
    Flag(
        "failures-before-critical",
        "Consecutive failures that make a check critical.",
        UINT,
        1,
    ),
    Flag(
        "kv-prefix",
        "KV prefix for the list of running processes.",
        KEY,
        "service/external-checks",
    ),
    Flag(
        "node-meta",
        "Metadata that a node must have, instead of external-node=true.",
        PAIR,
        multiple=True,
    ),
    Flag("ping-interval", "Time between the pings of a node.", DURATION, 10.0),
    Flag(
        "status-addr",
        "Address at which to serve /metrics and /ready, as HOST:PORT or unix:PATH.",
        placeholder="address",
    ),
    Flag(
        "success-before-passing",
        "Consecutive successes that make a check passing.",
        UINT,
        1,
    ),
    server=True,
)
def _external_checks(flags: Flags) -> int:
    require_arguments(flags, 0)
    prefix = flags.text("kv-prefix").strip("/")
    if not prefix:
        raise CommandError("-kv-prefix cannot be empty")
    if flags.seconds("deregister-node-after") < 0:
        raise CommandError("-deregister-node-after cannot be negative")
    import logging

    import anyio

    from pyconsul_support.runtime.exits import ToolError
    from pyconsul_support.runtime.reaper import reap_orphans

    # The monitor logs status changes itself, in the format of the other tools.
    logging.getLogger("agent").setLevel(logging.ERROR)
    reap_orphans()
    try:
        anyio.run(_monitor, flags, prefix)
    except ToolError as error:
        raise CommandError(f"Error: -status-addr: {error}") from error
    except ApiError as error:
        text = f"Error: {error}"
        if mentions_denial(error.text):
            text += f'; the token needs key:write on "{prefix}/" and session:write'
        raise CommandError(text) from error
    return 0


async def _monitor(flags: Flags, prefix: str) -> None:
    from pyconsul.agent.checks.dial import ClientTls
    from pyconsul.external.monitor import Monitor, Settings
    from pyconsul_client.client import Client
    from pyconsul_support.runtime.daemon import until_stopped
    from pyconsul_support.runtime.logger import LEVELS, ToolLogger

    tls = ClientTls(
        ca_file=flags.text("check-ca-file"),
        cert_file=flags.text("check-client-cert"),
        key_file=flags.text("check-client-key"),
    )
    if bool(tls.cert_file) != bool(tls.key_file):
        raise CommandError("-check-client-cert and -check-client-key need each other")
    try:
        tls.context(False)  # Otherwise a mistyped path would fail every TLS check.
    except (OSError, ValueError) as error:
        raise CommandError(f"Error loading the -check-* TLS files: {error}") from error
    settings = Settings(
        prefix=prefix,
        node_meta=flags.mapping("node-meta") or {"external-node": "true"},
        enable_scripts=flags.switch("enable-script-checks"),
        ping_interval=flags.seconds("ping-interval"),
        deregister_node_after=flags.seconds("deregister-node-after"),
        success_before_passing=flags.number("success-before-passing"),
        failures_before_critical=flags.number("failures-before-critical"),
        tls=tls,
    )
    async with Client(options=from_flags(flags)) as client:
        logger = ToolLogger(LEVELS["info"], "external-checks")
        monitor = Monitor(client, settings, logger)
        await until_stopped(monitor.run, flags.text("status-addr"), monitor.page)
