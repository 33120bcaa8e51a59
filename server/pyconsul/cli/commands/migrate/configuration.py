"""Check the configuration files of a Consul agent."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from pyconsul.agent.main import validated_config
from pyconsul.cli.commands.migrate.finding import Finding, Severity
from pyconsul.config.flags import ParsedFlags
from pyconsul.config.unsupported import unsupported_key_warnings
from pyconsul.net.raft.startup import find_consul_log
from pyconsul.types.errors import ConsulError

_UNSET_DATA_DIR = "/nonexistent"
"""A placeholder ``data_dir`` for validating configuration files that do not set one.

The real agent can get its directory from the ``-data-dir`` flag.
"""


def check_configuration(flags: ParsedFlags) -> Iterator[Finding]:
    """Load configuration files as ``pyconsul validate`` does, and report the result."""
    flags.lists["data_dir"] = _UNSET_DATA_DIR  # The files override ``lists``.
    try:
        config, warnings = validated_config(flags)
    except ConsulError as error:
        yield Finding(Severity.BLOCKER, f"The agent would not start: {error}")
        return
    losses = set(unsupported_key_warnings(config.raw))
    for text in warnings:
        yield Finding(Severity.WARNING if text in losses else Severity.NOTE, text)
    if config.server and (log := find_consul_log(Path(config.data_dir) / "raft")):
        yield Finding(
            Severity.NOTE,
            f"pyconsul cannot read {log}. Give the server an empty data_dir",
        )
