"""Define the command-line flags, and merge them with the other settings.

Flags override environment variables, which override configuration files. An invalid
flag value is reported as a configuration error, like an invalid value in a file.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pyconsul_client.commandline import BOOL, FILE, Flag, Kind
from pyconsul_support.runtime import exits
from pyconsul_support.settings import schema
from pyconsul_support.settings.schema import integer, number
from pyconsul_template.errors import ConfigError
from pyconsul_template.settings.build import build, parse_template_flag
from pyconsul_template.settings.files import KEYS, all_files, normalize_values
from pyconsul_template.settings.plans import Settings
from pyconsul_template.settings.schema import TemplateBlock
from pyconsul_toolkit import common
from pyconsul_toolkit.commandline import (
    STATUS_FORMAT,
    ToolArguments,
    ToolUsageError,
    setting_flags,
)

if TYPE_CHECKING:
    import click

    from pyconsul_support.settings.schema import Values


class _WrongValueError(ToolUsageError):
    exit_code = exits.BAD_CONFIG


class _Value(Kind):
    """A flag type whose invalid values are reported as configuration errors.

    Integer flags are an exception: their invalid values are reported as usage errors.
    """

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> Any:
        """Parse the flag's value."""
        if self.read in (integer, number, common.attempt_limit):
            return super().convert(value, param, ctx)
        try:
            return self.read(value)
        except ValueError as error:
            name = param.opts[0] if param else "flag"
            raise _WrongValueError(f"{name}: {error}", ctx) from error


FLAGS = [
    *setting_flags(
        KEYS,
        {"retry": "consul.retry.backoff"},
        _Value,
        aliases={"http-addr": "status_addr"},
    ),
    STATUS_FORMAT,
    Flag(
        "template",
        "Template to render, as IN[:OUT[:COMMAND]]. Can be repeated.",
        FILE,
        multiple=True,
    ),
    Flag(
        "template-error-fatal",
        "Exit if a template has an error. By default, the tool exits only before "
        "the template's first output.",
        BOOL,
    ),
    Flag("command-error-fatal", "Alias for -on-command-error=exit.", BOOL),
    Flag(
        "data",
        "Render once with the data in this file instead of querying an agent.",
        FILE,
    ),
    Flag(
        "record",
        "Save the data that the templates use in this file, for -data. Implies -once "
        "and -dry.",
        FILE,
    ),
    Flag("record-secrets", "Include the values of secrets in the -record file.", BOOL),
    Flag(
        "dry",
        "Print what would be written, without writing files or running commands.",
        BOOL,
    ),
    Flag(
        "explain",
        "List every query that the templates depend on, with its index, its age and "
        "the templates that use it.",
        BOOL,
    ),
    Flag("parse-only", "Parse configuration and templates, and exit.", BOOL),
    Flag(
        "reap",
        "Reap orphaned processes. This is the default when running as PID 1.",
        BOOL,
    ),
]


def settings_of(
    call: ToolArguments,
    environ: Mapping[str, str] | None = None,
    *,
    needs_template: bool = True,
) -> Settings:
    """Read the configuration files and merge them with the environment and flags.

    Raises ``ConfigError`` if the settings are invalid. If ``needs_template`` is set, a
    configuration with nothing to render or run is also invalid.
    """
    environ = os.environ if environ is None else environ
    paths = call.many("config")
    warnings: list[str] = []
    values = common.load(
        all_files(paths, warnings.append),
        environ,
        _flag_values(call),
        KEYS,
        partial(normalize_values, warn=warnings.append),
    )
    fatal = "template-error-fatal" in call.given
    settings = build(
        values,
        needs_template=needs_template,
        environ=environ,
        dry=call.switch("dry") or bool(call.text("record")),
        explain=call.switch("explain"),
        error_fatal=call.switch("template-error-fatal") if fatal else None,
    )
    settings.config_paths = tuple(paths)
    settings.warnings = (*dict.fromkeys(warnings), *settings.warnings)
    if data := call.text("data"):
        settings.data = Path(data)
    settings.records_secrets = call.switch("record-secrets")
    if record := call.text("record"):
        settings.record = Path(record)
    elif settings.records_secrets:
        raise ConfigError("-record-secrets needs -record=FILE")
    if settings.explain or settings.data or (settings.dry and settings.once):
        # These runs often use the configuration of an instance that is running.
        if "pid-file" not in call.given:
            settings.pid_file = ""
        if "status-addr" not in call.given and "http-addr" not in call.given:
            settings.status_addr = ""
    return settings


def _flag_values(call: ToolArguments) -> Values:
    values = call.settings()
    blocks = [parse_template_flag(text) for text in call.many("template")]
    values["template"] = [
        schema.check(block, TemplateBlock.keys, "-template") for block in blocks
    ]
    if call.text("data") or call.text("record"):
        # Both flags use the data of one moment, and must not wait for a missing key.
        values["once"] = values["err_on_failed_lookup"] = True
    if call.switch("command-error-fatal"):
        values["on_command_error"] = "exit"
    return values
