"""The flags, output and exit statuses of ``pyconsul doctor``."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from typing import NoReturn

import click

from pyconsul.cli.base import Command, command, require_arguments, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul.doctor.checks import CHECKS, run_checks
from pyconsul.doctor.cluster import TIMEOUT_S, Cluster, Response, UnavailableError
from pyconsul.doctor.findings import DEFAULT_EXPIRY_S, Finding, Severity, Thresholds
from pyconsul_client.commandline import DURATION, Flag, Flags
from pyconsul_client.errors import ClientError
from pyconsul_client.oneshot import ConnectionPool, request
from pyconsul_client.options import Options, from_flags
from pyconsul_support.system.terminal import printable

_EXIT_STATUS: dict[Severity, int] = {"critical": 2, "warning": 1, "unknown": 3, "ok": 0}
"""The Nagios exit statuses, from the most to the least severe."""


@contextmanager
def _errors_are_unknown() -> Generator[None]:
    try:
        yield
    except click.ClickException as error:
        error.show()
        raise click.exceptions.Exit(_EXIT_STATUS["unknown"]) from None


class _NagiosCommand(Command):
    """A command that exits with status 3 (UNKNOWN in Nagios) if the command itself
    fails.

    The usual error status, 1, would mean WARNING to Nagios.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        with _errors_are_unknown():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> NoReturn:
        with _errors_are_unknown():
            super().invoke(ctx)


@command(
    "Usage: pyconsul doctor [options]\n\n"
    "  Checks the agent's datacenter, and prints each problem with its fix.\n"
    "  The exit status is 0 if all checks pass, 1 for a warning and 2 for a\n"
    "  critical problem. It is 3 if a check could not run and the other checks\n"
    "  found no problem. Rollouts that ACLs hide entirely do not change it.\n\n"
    "      $ pyconsul doctor\n"
    "      $ pyconsul doctor -format=json -skip=backup",
    Flag(
        "expiry-warning",
        "Warn of certificates and ACL tokens that expire within this time.",
        DURATION,
        default=DEFAULT_EXPIRY_S,
    ),
    Flag(
        "max-backup-age",
        "Warn if the last backup is older than this. The default is twice the snapshot "
        "agent's interval plus one minute.",
        DURATION,
    ),
    Flag(
        "skip",
        f"Comma-separated checks to omit: {', '.join(CHECKS)}.",
        multiple=True,
    ),
    cls=_NagiosCommand,
    listing=True,
)
def _doctor(flags: Flags) -> int:
    require_arguments(flags, 0)
    as_json = wants_json(flags)
    skipped = {name.strip() for text in flags.many("skip") for name in text.split(",")}
    if unknown := sorted(skipped - CHECKS.keys()):
        raise CommandError(
            f'-skip: unknown check "{unknown[0]}"; use one of: {", ".join(CHECKS)}'
        )
    for name in ("expiry-warning", "max-backup-age"):
        if flags.seconds(name) < 0:
            raise CommandError(f"-{name}: the duration must not be negative")
    thresholds = Thresholds(
        now=time.time(),
        expiry_s=flags.seconds("expiry-warning"),
        backup_age_s=flags.seconds("max-backup-age"),
    )
    cluster = cluster_of(flags)
    try:
        _ = cluster.leader
    except UnavailableError as error:
        fix = "Start the agent, or set -http-addr and the TLS flags."
        results = {
            "agent": [Finding("unknown", f"Cannot query the agent: {error}", fix)]
        }
    else:
        results = run_checks(cluster, thresholds, skipped)
    status = _worst(
        [f for found in results.values() for f in found if f.affects_status]
    )
    if as_json:
        _print_json(status, results)
    else:
        _print_text(status, results)
    return _EXIT_STATUS[status]


def cluster_of(flags: Flags) -> Cluster:
    """Return a reader of the cluster that the flags and the environment select."""
    return Cluster(partial(_get, from_flags(flags, os.environ), ConnectionPool()))


def _get(options: Options, pool: ConnectionPool, path: str) -> Response:
    try:
        return request("GET", path, options=options, timeout=TIMEOUT_S, pool=pool)
    except ClientError as error:
        return 0, {}, str(error).encode()


def _worst(findings: list[Finding]) -> Severity:
    present = {finding.severity for finding in findings}
    for severity in _EXIT_STATUS:
        if severity in present:
            return severity
    return "ok"


def _print_json(status: Severity, results: dict[str, list[Finding]]) -> None:
    checks = {
        name: {
            "Status": _worst(findings),
            "Findings": [
                {
                    "Severity": finding.severity,
                    "Message": finding.message,
                    "Fix": finding.fix,
                    "Nodes": list(finding.nodes),
                }
                for finding in findings
            ],
        }
        for name, findings in results.items()
    }
    print_json({"Status": status, "Checks": checks})


def _print_text(status: Severity, results: dict[str, list[Finding]]) -> None:
    # Nagios shows only the first line.
    counts = Counter(map(_worst, results.values()))
    summary = ", ".join(
        f"{counts[severity]} {severity}"
        for severity in _EXIT_STATUS
        if counts[severity]
    )
    line(f"{status.upper()}: {summary or 'no checks selected'}")
    for name, findings in results.items():
        line(f"[{_worst(findings)}] {name}")
        for finding in findings:
            line(printable(f"    {finding.message}"))
            if finding.fix:
                line(printable(f"    Fix: {finding.fix}"))
