"""Check the ``auto_config`` settings of a server, and the saved file of a client."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from pyconsul.agent.cluster.auto_config import authorization_options
from pyconsul.agent.cluster.auto_config_client import has_unconfigured_cas
from pyconsul.agent.cluster.auto_config_file import FILE, Form, read_file
from pyconsul.agent.main import validated_config
from pyconsul.cli.commands.migrate.finding import Finding, Severity
from pyconsul.config.flags import ParsedFlags
from pyconsul.config.model import AgentConfig
from pyconsul.types.errors import ConsulError, StartError


def with_auto_config(
    flags: ParsedFlags, config: AgentConfig
) -> tuple[AgentConfig, list[Finding]]:
    """Return the configuration including the saved settings, and the findings."""
    path = Path(config.data_dir, FILE)
    try:
        authorization_options(config)
        is_enabled = config.raw.get("auto_config", {}).get("enabled")
        if not is_enabled or (saved := read_file(path)) is None:
            return config, []
        config, _ = validated_config(flags, saved.settings())
    except ConsulError as error:
        text = f"The agent would not start with auto_config: {error}"
        return config, [Finding(Severity.BLOCKER, text)]
    if saved.signed is None or not has_unconfigured_cas(config, saved.signed):
        return config, []
    text = (
        f"{path} has a CA certificate of the servers that this agent's ca_file and "
        "ca_path lack. pyconsul does not trust it at startup, so add it there if it "
        "has signed the servers' certificates"
    )
    return config, [Finding(Severity.WARNING, text)]


def check_saved_file(data_dir: str, *, is_for_consul: bool) -> Iterator[Finding]:
    """Report a running agent's ``auto-config.json`` if the next program rejects it."""
    path = Path(data_dir, FILE)
    try:
        saved = read_file(path)
    except StartError as error:
        text = f"An agent that runs as this user would not start: {error}"
        yield Finding(Severity.BLOCKER, text)
        return
    if is_for_consul and saved is not None and saved.signed is None:
        is_old = saved.form is Form.SETTINGS_ONLY
        reason = (
            "pyconsul 0.11 or earlier wrote it" if is_old else "it has no certificate"
        )
        yield Finding(
            Severity.BLOCKER,
            f"Consul cannot read {path}, because {reason}. Delete it before you start "
            "Consul, and give the agent a valid intro token for auto_config",
        )
