"""``pyconsul snapshot agent``: take backups on a schedule, or once."""

from __future__ import annotations

from collections.abc import Iterator
from types import NoneType
from typing import TYPE_CHECKING

from pyconsul.backup.config import Config
from pyconsul.cli.base import command, require_arguments
from pyconsul.cli.commands.snapshot_source import CONFIG_FLAGS, load_config
from pyconsul_client.commandline import (
    BOOL,
    COMMAND_GROUP,
    DURATION,
    INT,
    PAIR,
    Flag,
    Flags,
    Kind,
)
from pyconsul_client.errors import SettingsError
from pyconsul_client.options import Options
from pyconsul_support.settings import schema

if TYPE_CHECKING:
    from pyconsul_support.runtime.logger import ToolLogger

_PREFIXES = {
    "log": "log-",
    "login": "login-",
    "local_storage": "local-",
    "aws_storage": "aws-",
    "azure_blob_storage": "azure-blob-",
    "google_storage": "gcs-",
}
"""The start of the flag names of each configuration section that has one."""
_KINDS: dict[type, Kind] = {bool: BOOL, int: INT, float: DURATION, NoneType: PAIR}
"""The flag type for each type of default, except strings."""
_GROUPS = {
    "aws_storage": "Amazon S3 Options",
    "azure_blob_storage": "Azure Blob Storage Options",
    "google_storage": "Google Cloud Storage Options",
}


def _setting_flags() -> Iterator[tuple[str, Flag]]:
    """Yield the path and the flag of each configuration key that has a description."""
    for _, path, key, _ in schema.flagged(Config.keys):
        if not key.text:
            continue
        section, _, name = path.rpartition(".")
        label = key.flag or _PREFIXES.get(section, "") + name.replace("_", "-")
        kind = _KINDS.get(type(key.default), Kind("value", zero="", offers=key.offers))
        group = _GROUPS.get(section, COMMAND_GROUP)
        yield path, Flag(label, key.text, kind, multiple=kind is PAIR, group=group)
    group = _GROUPS["google_storage"]
    yield (
        "google_storage.bucket",
        Flag("google-bucket", "Same as -gcs-bucket.", group=group),
    )


_FLAGS = list(_setting_flags())
KEYS = {
    "http-addr": "http_addr",
    "token": "token",
    "token-file": "token_file",
    "datacenter": "datacenter",
    "ca-file": "ca_file",
    "ca-path": "ca_path",
    "client-cert": "cert_file",
    "client-key": "key_file",
    "tls-server-name": "tls_server_name",
    "stale": "snapshot.stale",
} | {flag.label: path for path, flag in _FLAGS}
"""The configuration key that each flag overrides."""


def configuration(flags: Flags) -> Config:
    """Merge the configuration files and the flags; raise SettingsError if invalid."""
    overrides: dict[str, object] = {}
    for flag in sorted(flags.given & KEYS.keys()):
        value = flags.mapping(flag) if flag == "login-meta" else flags.value(flag)
        # An unset shell variable must not send the backups to the working directory.
        if value == "" and flag.endswith(("-bucket", "-container-name", "local-path")):
            raise SettingsError(f"-{flag}: must not be empty")
        overrides[KEYS[flag]] = value
    return load_config(flags, overrides)


@command(
    "Usage: pyconsul snapshot agent [options]\n\n"
    "  Saves verified snapshots to directories, S3, Azure Blob Storage or Google\n"
    "  Cloud Storage, and deletes old ones. If you run several instances, they\n"
    "  elect a leader to take the backups. Each instance reports its health in the\n"
    "  catalog. With -interval=0, the command takes one backup and exits.\n\n"
    "      $ pyconsul snapshot agent -local-path=/var/backups/consul -retain=48\n\n"
    "  To pass an ACL token, use -token-file=PATH or set CONSUL_HTTP_TOKEN.",
    *CONFIG_FLAGS,
    *(flag for _, flag in _FLAGS),
    server=True,
)
def _run(flags: Flags) -> int:
    import asyncio

    from pyconsul.backup.daemon import run

    require_arguments(flags, 0)
    config = configuration(flags)
    log = _logger(config)
    if config.local_storage.path and config.destinations()[0].key != "local_storage":
        log.warn(  # noqa: G010 (this is not the logging module)
            "local_storage is not used, because remote storage is configured; "
            "list both in backup_destinations to use both"
        )
    return asyncio.run(run(config, _options(config), log))


def _logger(config: Config) -> ToolLogger:
    from pyconsul_support.runtime.logger import ToolLogger, level_of

    try:
        log = ToolLogger(level_of(config.log.level), "snapshot")
    except ValueError as error:
        raise SettingsError(f"log.level: {error}") from error
    try:
        if config.log.enable_syslog:
            log.to_syslog("consul-snapshot", config.log.syslog_facility)
    except ValueError as error:
        raise SettingsError(f"log.syslog_facility: {error}") from error
    return log


def _options(config: Config) -> Options:
    from pyconsul_client.options import resolve

    options = resolve(
        address=config.http_addr,
        token=config.token,
        token_file=config.token_file,
        datacenter=config.datacenter,
        stale=config.snapshot.stale,
        ca_file=config.ca_file,
        ca_path=config.ca_path,
        client_cert=config.cert_file,
        client_key=config.key_file,
        server_name=config.tls_server_name,
    )
    if options.tls:
        options.ssl_context()  # Report unreadable files at startup.
    return options
