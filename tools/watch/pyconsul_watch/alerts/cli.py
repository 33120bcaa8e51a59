"""The ``pyconsul watch alerts`` command."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from pyconsul_client.advice import mentions_denial
from pyconsul_client.commandline import (
    CLIENT_FLAGS,
    DURATION,
    KEY,
    PAIR,
    SERVER_FLAGS,
    SERVICE,
    Command,
    Flag,
    Flags,
    WrongUsageError,
    one_of,
)
from pyconsul_client.errors import ClientError
from pyconsul_client.options import from_flags

from ..messages import fail, fail_with_advice

if TYPE_CHECKING:
    from pathlib import Path

    from pyconsul_client.options import Options

    from .health_rules import HealthRules
    from .receivers import Receiver

USAGE = """\
Usage: pyconsul watch alerts [options] [command...]

  Sends an alert when a service or node has failing checks, when a service has
  too few healthy instances, when a rollout fails, when the cluster is
  unavailable, and when each of these recovers. Each message goes to all
  webhooks and Alertmanagers, and as JSON to the command's standard input. If
  several processes run, they elect one sender.

      $ pyconsul watch alerts -for=1m -webhook=@slack-url.txt
      $ pyconsul watch alerts -alertmanager=http://localhost:9093
      $ pyconsul watch alerts -min-healthy=50% -min-healthy=db=2 ./notify.sh

  To pass an ACL token, use -token-file=PATH or set CONSUL_HTTP_TOKEN."""
_URL_FLAGS = ("alertmanager", "webhook")
_FLAGS = (
    Flag(
        "alertmanager",
        "URL of a Prometheus Alertmanager, or @FILE to read the URL from a file.",
        multiple=True,
        placeholder="url",
    ),
    Flag(
        "for",
        "How long a failure or a recovery must last before it is reported.",
        DURATION,
        30.0,
    ),
    Flag(
        "forget-after",
        "Resolve the alert of a service that has had no instances for this long, "
        "unless a flag names the service. Use 0 to keep the alert.",
        DURATION,
        86400.0,
    ),
    Flag("group-wait", "How long to collect changes for one message.", DURATION, 5.0),
    Flag(
        "kv-prefix",
        "KV prefix for the election and the sent alerts. Processes with different "
        "settings need different prefixes.",
        KEY,
        "service/alerts",
    ),
    Flag("label", "Label to add to every alert.", PAIR, multiple=True),
    Flag(
        "min-healthy",
        "Healthy instances that a service needs, as a number or a percentage, such as "
        "2, 50% or web=3. Without a name, it applies to all other services.",
        multiple=True,
        placeholder="[service=]count",
    ),
    Flag(
        "rollout",
        "KV prefix of a rollout to report. Without -rollout and -service, all rollouts "
        "are reported.",
        KEY,
        multiple=True,
    ),
    Flag(
        "service",
        "Service to report, which must exist. By default, all services and nodes are "
        "reported.",
        SERVICE,
        multiple=True,
    ),
    Flag(
        "severity",
        "Lowest check status to report.",
        one_of("warning", "critical"),
        "warning",
    ),
    Flag(
        "state-dir",
        "Directory that records the sent alerts about cluster outages. The default is "
        "pyconsul/alerts in $XDG_STATE_HOME or ~/.local/state.",
        placeholder="path",
    ),
    Flag(
        "status-addr",
        "Address at which to serve /metrics and /ready, as HOST:PORT or unix:PATH.",
        placeholder="address",
    ),
    Flag(
        "webhook",
        "URL to which each message is posted, or @FILE to read the URL from a file.",
        multiple=True,
        placeholder="url",
    ),
    *CLIENT_FLAGS,
    *SERVER_FLAGS,
)


def _check(flags: Flags) -> None:
    if not (flags.operands or any(map(flags.many, _URL_FLAGS))):
        raise WrongUsageError("Specify -webhook, -alertmanager or a command")
    for name in ("for", "forget-after", "group-wait"):
        if flags.seconds(name) < 0:
            raise WrongUsageError(f"-{name} cannot be negative")
    if not flags.text("kv-prefix").strip("/"):
        raise WrongUsageError("-kv-prefix cannot be empty")
    if not all(prefix.strip("/") for prefix in flags.many("rollout")):
        raise WrongUsageError("-rollout cannot be empty")
    for name in flags.mapping("label"):
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
            raise WrongUsageError(f'-label: "{name}" is not a Prometheus label name')


def _run(flags: Flags) -> int:
    _check(flags)
    import shutil

    if flags.operands and shutil.which(flags.operands[0]) is None:
        # Otherwise the mistake would show only when the first alert is lost.
        return fail(f"Error: {flags.operands[0]} is not an executable program")
    import anyio

    from pyconsul_support.runtime.exits import ToolError
    from pyconsul_support.runtime.reaper import reap_orphans

    rules, targets = _health_rules(flags), _receivers(flags)
    reap_orphans()
    try:
        anyio.run(_send_alerts, flags, rules, targets)
    except ToolError as error:
        return fail(f"Error: -status-addr: {error}")
    except ClientError as error:
        text, prefix = f"Error: {error}", flags.text("kv-prefix").strip("/")
        if mentions_denial(text):
            text += f'; the token needs key:write on "{prefix}/" and session:write'
        return fail_with_advice(text, error)
    except KeyboardInterrupt:
        pass
    return 0


def _health_rules(flags: Flags) -> HealthRules:
    from .health_rules import HealthRules, parse_minimums

    try:
        minimums = parse_minimums(flags.many("min-healthy"))
    except ValueError as error:
        raise WrongUsageError(f"-min-healthy: {error}") from error
    return HealthRules(
        services=frozenset(filter(None, flags.many("service"))),
        statuses=("critical", flags.text("severity")),
        minimums=minimums,
        forget_after=flags.seconds("forget-after"),
    )


def _receivers(flags: Flags) -> list[Receiver]:
    from . import receivers

    targets = [
        receivers.http(name, url) for name in _URL_FLAGS for url in flags.many(name)
    ]
    if flags.operands:
        targets.append(receivers.command(flags.operands))
    # URLs that differ only in their query must not share a record.
    seen: dict[str, int] = {}
    for target in targets:
        seen[target.id] = count = seen.get(target.id, 0) + 1
        target.id += f"-{count}"
    return targets


def _state_file(flags: Flags, options: Options, receiver: Receiver) -> Path:
    """Return the file of one agent address, datacenter, prefix and receiver."""
    import hashlib
    import os
    from pathlib import Path

    from pyconsul_toolkit.state_directory import user_state_path

    directory = flags.text("state-dir") or user_state_path(os.environ, "alerts")
    prefix = flags.text("kv-prefix").strip("/")
    target = "\0".join((options.socket_path, options.url, options.datacenter, prefix))
    digest = hashlib.sha256(target.encode(errors="replace")).hexdigest()[:16]
    return Path(directory, f"{digest}-{receiver.id}.json")


async def _send_alerts(
    flags: Flags, rules: HealthRules, targets: list[Receiver]
) -> None:
    from pyconsul_client.client import Client
    from pyconsul_support.runtime.daemon import until_stopped
    from pyconsul_support.runtime.logger import LEVELS, ToolLogger

    from .delivery import FileStore
    from .health import HealthSource
    from .rollouts import RolloutSource
    from .sender import Sender, Settings

    options, logger = from_flags(flags), ToolLogger(LEVELS["info"], "alerts")
    options.confirms_not_found = True
    settings = Settings(
        prefix=flags.text("kv-prefix").strip("/"),
        duration=flags.seconds("for"),
        group_wait=flags.seconds("group-wait"),
        labels=flags.mapping("label"),
        receivers=targets,
        local_store=lambda target: FileStore(_state_file(flags, options, target)),
    )
    async with Client(options=options) as client:
        named = {prefix.strip("/") for prefix in flags.many("rollout")}
        discovers = not (named or rules.services)
        sources = [
            HealthSource(client, rules, settings.duration, logger.warn),
            RolloutSource(
                client, named, settings.duration, logger.warn, discovers=discovers
            ),
        ]
        sender = Sender(client, settings, sources, logger)
        try:
            await until_stopped(sender.run, flags.text("status-addr"), sender.page)
        finally:
            for target in targets:
                await target.handler.aclose()


ALERTS = Command(USAGE, _run, _FLAGS)
