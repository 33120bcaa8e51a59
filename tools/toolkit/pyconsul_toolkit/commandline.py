"""The command line of a companion tool: configuration flags and exit statuses.

Flags are generated from the tool's configuration schema, which supplies their type,
help text and completion.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

import click

from pyconsul_client import go_syntax, help_pages
from pyconsul_client.commandline import (
    BOOL,
    FILE,
    HELP,
    Command,
    Flag,
    Flags,
    Kind,
    one_of,
)
from pyconsul_client.errors import ClientError, FlagError, OptionsError, SettingsError
from pyconsul_support import release
from pyconsul_support.formats.govalues import quoted
from pyconsul_support.runtime import exits
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.secrecy import Secrecy, quote_in_error
from pyconsul_support.secret_values import quotable
from pyconsul_support.settings import schema
from pyconsul_support.settings.values import duration, integer, number

from .common import AGENT, attempt_limit, basic_auth

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from click.shell_completion import CompletionItem

    from pyconsul_support.settings.schema import Key, Schema, Values

GENERAL = "General Options"
STATUS_FORMAT = Flag(
    "format",
    "Output format of the status command: pretty or json.",
    one_of("pretty", "json"),
    "pretty",
    group=GENERAL,
)
"""The ``-format`` flag for tools in which it applies only to the status output."""
_PLACEHOLDERS: dict[object, str] = {
    attempt_limit: "int",
    duration: "duration",
    integer: "int",
    number: "uint",
}
"""Maps each value parser to the placeholder that the help shows for a flag's value."""


class SettingFlag(Flag):
    """A flag that sets the configuration key at the dotted ``path``."""

    def __init__(
        self, name: str, path: str, key: Key, group: str, kind: type[Kind]
    ) -> None:
        self.path = path
        many = key.read is schema.strings
        reader = str if many else key.read
        param_type = kind(
            _PLACEHOLDERS.get(key.read, "value"), reader, offers=key.offers
        )
        if key.read is schema.boolean:
            param_type = BOOL
        super().__init__(name, key.text, param_type, multiple=many, group=group)
        self._secrecy = key.secrecy

    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:
        """Parse the flag's value, which an error quotes only if it is not secret."""
        try:
            return super().type_cast_value(ctx, value)
        except click.BadParameter as error:
            if self._secrecy is Secrecy.PUBLIC:
                raise
            text = error.message
            for given in value:  # Each flag can be repeated.
                shown = quote_in_error(given, self._secrecy)
                text = text.replace(quoted(given), quoted(shown))
            raise click.BadParameter(text, ctx, self) from None


def setting_flags(
    keys: Schema,
    others: Mapping[str, str] | None = None,
    kind: type[Kind] = Kind,
    *,
    aliases: Mapping[str, str] | None = None,
) -> list[Flag]:
    """Return a tool's command-line flags, generated from its configuration schema.

    ``keys`` is the schema, and ``kind`` is the class that parses the flags' values.
    ``others`` defines extra flags: it maps each flag name to the dotted path of the
    configuration key that the flag sets. ``aliases`` does the same, but its help only
    names the key's own flag. The standard flags ``-consul-auth``, ``-config``,
    ``-version`` and ``-v`` are always included.
    """
    rows = list(schema.flagged(keys))
    for name, path in (others or {}).items():
        group = getattr(keys[path.partition(".")[0]], "group", GENERAL)
        rows.append((name, path, schema.key_at(keys, path), group))
    flags = [SettingFlag(*row, kind) for row in rows]
    for name, path in (aliases or {}).items():
        own, _, key, group = next(row for row in rows if row[1] == path)
        flags.append(SettingFlag(name, path, key, group, kind))
        flags[-1].help = f"Alias for -{own}."
    return [
        *flags,
        Flag(
            "consul-auth",
            "HTTP basic authentication credentials, as USER or USER:PASSWORD.",
            group=AGENT,
        ),
        Flag(
            "config",
            "Configuration file or directory.",
            FILE,
            multiple=True,
            group=GENERAL,
        ),
        Flag("version", "Print the version.", BOOL, group=GENERAL),
        Flag("v", "Print the version.", BOOL, group=GENERAL),
    ]


class ToolArguments(Flags):
    """The parsed command line of a companion tool."""

    verb = ""
    """The subcommand, such as ``status``, or ``""`` if none was given."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.journal = ToolLogger()
        """The logger for fatal errors.

        A tool replaces this default logger after it has loaded its configuration.
        """

    def settings(self) -> Values:
        """Return the configuration values that flags have set, as nested dicts."""
        values: Values = {}
        for flag in self.command.params:
            if isinstance(flag, SettingFlag) and flag.label in self.given:
                read = self.many if flag.repeatable else self.value
                schema.put(values, flag.path, read(flag.label))
        if auth := self.text("consul-auth"):
            schema.put(values, "consul.auth", basic_auth(auth))
        return values


class ToolUsageError(click.UsageError, FlagError):
    """A companion tool's command line is invalid."""

    exit_code = exits.BAD_FLAGS

    def show(self, file: Any = None) -> None:
        """Log this usage error with ``Tool.report_error``, like any fatal error."""
        assert isinstance(self.ctx, ToolArguments)
        assert isinstance(self.ctx.command, Tool)
        self.ctx.command.report_error(self.ctx, self.message)


class Tool(Command):
    """The command-line interface of a companion tool, such as envconsul.

    The constructor's argument ``run`` is the tool's main function, which returns the
    exit status or raises ClientError. The argument ``verbs`` maps each subcommand to
    its description. If the argument ``runs_command`` is true, the words after the flags
    are a command to run as a child process. ``common`` maps the flags for the first
    screen of the help, such as ``-config=PATH``, to their summaries.
    """

    context_class = ToolArguments

    def __init__(
        self,
        usage: str,
        run: Callable[[ToolArguments], int],
        flags: Iterable[Flag],
        *,
        version: str,
        verbs: Mapping[str, str],
        runs_command: bool = False,
        common: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(usage, run, flags)  # pyright: ignore[reportArgumentType]
        self.version = version
        self.verbs = verbs
        self.runs_command = runs_command
        self.common = common or {}
        self.helps_anywhere = not runs_command

    def read(self, argv: Sequence[str]) -> ToolArguments:
        """Parse a command line without running the tool; raises FlagError."""
        call = self.make_context("", list(argv))
        assert isinstance(call, ToolArguments)
        return call

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the optional subcommand and then the flags; return the operands."""
        assert isinstance(ctx, ToolArguments)
        if args and args[0] in self.verbs:
            ctx.verb, *args = args
        if not ctx.resilient_parsing:
            self._show_topic(ctx, args)
        operands = super().parse_args(ctx, args)
        takes_operands = self.runs_command and not ctx.verb
        if operands and not takes_operands and not ctx.resilient_parsing:
            self.refuse(ctx, f"unexpected argument: {quotable(operands[0])}")
        return operands

    def get_help(self, ctx: click.Context) -> str:
        """Return the help's overview."""
        return help_pages.overview(self.usage, self.flags(), self.common)

    def _show_topic(self, ctx: click.Context, args: list[str]) -> None:
        """Print a help page and exit, for ``-help=TOPIC`` or ``-h TOPIC``."""
        if not any(word.partition("=")[0] in HELP for word in args):
            return
        flags = self.flags()
        takes_value = {flag.label: flag.takes_value for flag in flags}
        given = go_syntax.split(args, takes_value | {"h": True, "help": True}).flags
        for topic in (value for name, value in given if f"-{name}" in HELP):
            if text := help_pages.page(topic, self.usage, flags):
                print(text)
                ctx.exit()
            # A separate word after -h can be the child's command.
            is_named = any(f"{flag}={topic}" in args for flag in HELP)
            if is_named and topic not in ("", "true"):
                topics = ", ".join((*help_pages.groups(flags), help_pages.ALL))
                self.refuse(
                    ctx, f'unknown help topic "{topic}"; use a flag or {topics}'
                )

    def unknown(self, name: str) -> tuple[str, str]:
        """Return the error message and hint for an unknown flag.

        If the flag starts with ``-vault`` or ``-nomad`` and the tool has no such flags,
        the message says that Vault or Nomad is not supported.
        """
        owner = name.partition("-")[0]
        has_flags = any(flag.opts[0].startswith(f"-{owner}-") for flag in self.params)
        if owner in ("vault", "nomad") and not has_flags:
            return f"-{name}: {owner.capitalize()} is not supported", ""
        return super().unknown(name)

    def refuse(self, ctx: click.Context, text: str, hint: str = "") -> NoReturn:
        """Raise the usage error for an invalid command line."""
        raise ToolUsageError(text + hint, ctx)

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Run the tool and exit with its status."""
        assert isinstance(ctx, ToolArguments)
        try:
            if ctx.switch("version") or ctx.switch("v"):
                from importlib.metadata import PackageNotFoundError, version

                try:
                    installed = version("pyconsul-suite")
                except PackageNotFoundError:
                    installed = version("pyconsul-testing")
                print(release.version_line or self.version.format(installed))
                ctx.exit()
            super().invoke(ctx)
        except KeyboardInterrupt:
            ctx.exit(exits.STOPPED)
        except ClientError as error:
            self.report_error(ctx, str(error))
            ctx.exit(_status_of(error))

    def report_error(self, call: ToolArguments, text: str) -> None:
        """Log the error that makes the tool exit."""
        call.journal.error(text)

    def shell_complete(
        self, ctx: click.Context, incomplete: str
    ) -> list[CompletionItem]:
        """Complete a flag, a subcommand or an argument of the child command."""
        from click.shell_completion import CompletionItem

        assert isinstance(ctx, ToolArguments)
        if ctx.args:
            return [CompletionItem(incomplete, type="file")]
        items = super().shell_complete(ctx, incomplete)
        if not (ctx.verb or ctx.given or incomplete.startswith("-")):
            items += [
                CompletionItem(verb, help=text)
                for verb, text in self.verbs.items()
                if verb.startswith(incomplete)
            ]
        return items


def _status_of(error: ClientError) -> int:
    if isinstance(error, exits.ToolError):
        return error.status
    if isinstance(error, FlagError):
        return exits.BAD_FLAGS
    if isinstance(error, SettingsError | OptionsError):
        return exits.BAD_CONFIG
    return exits.ERROR
