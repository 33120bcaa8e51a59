"""click commands that use the syntax and error messages of Go's ``flag`` package.

Each flag is a click option, from which click derives parsing, conversion and
completion. ``go_syntax.py`` rewrites the command line for click's parser.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, NoReturn, cast

import click

from pyconsul_support.formats.durations import (
    SECOND,
    format_duration,
    parse_flag_seconds,
)
from pyconsul_support.formats.govalues import (
    HELP_WIDTH,
    OutOfRangeError,
    parse_bool,
    parse_int,
    parse_pair,
    parse_uint,
    quoted,
)

from . import go_syntax
from .errors import FlagError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from click.shell_completion import CompletionItem

    ParamType = click.ParamType[Any]
else:
    ParamType = click.ParamType  # Generic only since click 8.4.

HELP = frozenset(("-h", "-help", "--help"))
COMMAND_GROUP = "Command Options"
HTTP_GROUP = "HTTP API Options"
_SHARED_GROUPS = ("General Options", "Consul Options", HTTP_GROUP)
"""The help sections that many commands share. They come last, in this order."""
_DURATION_NOTE = (
    "A <duration> is a number with a unit, such as 500ms, 30s, 5m, 1h or 7d."
)
_HELP = click.Option(
    ["-help", "--help"],
    is_flag=True,
    expose_value=False,
    help="Show the command's help.",
)


class Kind(ParamType):
    """The type of a flag or argument, which defines its parsing and completion.

    ``read`` parses a value and raises ValueError if it is invalid. If ``explained`` is
    true, the user sees that error's message. Otherwise the user sees only ``parse
    error``, as with some of Consul's flags. ``offers`` is either a tuple of values for
    shell completion to suggest, or the name of a source of suggestions in
    ``completion.py``.
    """

    def __init__(
        self,
        name: str,
        read: Callable[[str], object] = str,
        zero: object = None,
        *,
        explained: bool = True,
        offers: str | tuple[str, ...] = (),
    ) -> None:
        self.name = name
        self.read = read
        self.zero = zero
        self.explained = explained
        self.offers = offers

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> Any:
        """Parse a command-line argument into a value of this type."""
        try:
            return self.read(value)
        except ValueError as error:
            shown = self.explained or isinstance(error, OutOfRangeError)
            reason = str(error) if shown else "parse error"
            if isinstance(param, Flag):
                what = f"boolean value {quoted(value)} for"
                if param.takes_value:
                    what = f"value {quoted(value)} for flag"
                reason = f"invalid {what} -{param.label}: {reason}"
            self.fail(reason, param, ctx)

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        """Return the values that complete the partial argument ``incomplete``."""
        from .completion import suggest

        return suggest(self.offers, ctx, incomplete)


def one_of(*words: str) -> Kind:
    """Return a flag type that accepts only the given words."""

    def read(text: str) -> str:
        if text not in words:
            raise ValueError(f"must be {' or '.join(words)}")
        return text

    return Kind("|".join(words), read, offers=words)


def words(*offers: str) -> Kind:
    """Return a string flag type that accepts any value.

    Shell completion suggests the given values.
    """
    return Kind("value", zero="", offers=offers)


TEXT = Kind("value", zero="")
BOOL = Kind("", parse_bool, False, explained=False)
INT = Kind("int", parse_int, 0, explained=False)
UINT = Kind("uint", parse_uint, 0, explained=False)
DURATION = Kind("duration", parse_flag_seconds, 0.0, explained=False)
PAIR = Kind("key=value", parse_pair)
FILE = Kind("value", zero="", offers="files")
DIRECTORY = Kind("value", zero="", offers="folders")
KEY = Kind("value", zero="", offers="keys")
NODE = Kind("value", zero="", offers="nodes")
SERVICE = Kind("value", zero="", offers="services")
DATACENTER = Kind("value", zero="", offers="datacenters")


def explained(kind: Kind) -> Kind:
    """Return a copy of a flag type that reports why a value is invalid."""
    return Kind(kind.name, kind.read, kind.zero, offers=kind.offers)


class Flag(click.Option):
    """A Go-style command-line flag, written as ``-name`` or ``--name``.

    ``kind`` is the type of the flag's value. If ``default`` is omitted, the default is
    that type's zero value, such as an empty string. If the flag is repeated, the last
    value wins, unless ``multiple`` is set to collect all values in a list. Flags that
    have the same ``dest`` (parameter name) append to one list, in command-line order.
    """

    def __init__(
        self,
        name: str,
        help: str = "",
        kind: Kind = TEXT,
        default: object = None,
        *,
        multiple: bool = False,
        placeholder: str = "",
        group: str = COMMAND_GROUP,
        dest: str = "",
    ) -> None:
        # Go validates every occurrence of a flag, so click has to convert them all.
        super().__init__([f"-{name}", f"--{name}"], type=kind, multiple=True, help=help)
        self.label = name
        self.dest = dest or str(self.name)
        self.takes_value = kind.read is not parse_bool
        self.repeatable = multiple
        self.default_value: object = kind.zero if default is None else default
        if multiple:
            self.default_value = ()
        self.group = group
        self.placeholder = placeholder or kind.name

    def about(self) -> str:
        """Return the flag's help text.

        A repeatable flag gets the suffix "Can be repeated.", and any other flag gets
        its default value, if it has one. Nothing is added if the flag's description
        already says so.
        """
        text = self.help or ""
        lower = text.lower()
        if self.repeatable:
            if "repeat" not in lower and "multiple times" not in lower:
                text += " Can be repeated."
        elif "default" not in lower and (default := self._default_text()):
            text += f" The default is {default}."
        return text.strip()

    def _default_text(self) -> str:
        """Return the default in command-line syntax, or ``""`` for a zero value."""
        default = self.default_value
        if not default or not isinstance(default, str | int | float):
            return ""
        if isinstance(self.type, Kind) and self.type.read is parse_flag_seconds:
            return format_duration(round(float(default) * SECOND))
        return "true" if default is True else str(default)

    def shell_complete(
        self, ctx: click.Context, incomplete: str
    ) -> list[CompletionItem]:
        """Complete the word after the flag, which is an operand after a boolean."""
        if self.takes_value:
            return super().shell_complete(ctx, incomplete)
        for param in ctx.command.params:
            if isinstance(param, click.Argument):
                return param.shell_complete(ctx, incomplete)
        return ctx.command.shell_complete(ctx, incomplete)


CLIENT_FLAGS = (
    Flag(
        "http-addr",
        "Address of the agent's HTTP API: HOST:PORT with an optional http:// or "
        "https:// scheme, or unix:///path for a socket. Can also be set with "
        "CONSUL_HTTP_ADDR. The default is http://127.0.0.1:8500.",
        group=HTTP_GROUP,
        placeholder="address",
    ),
    Flag(
        "token",
        "ACL token to use in the request. Overrides CONSUL_HTTP_TOKEN and "
        "CONSUL_HTTP_TOKEN_FILE. By default, the agent's default token is used.",
        group=HTTP_GROUP,
    ),
    Flag(
        "token-file",
        "File that contains the ACL token. Overrides -token. Can also be set with "
        "CONSUL_HTTP_TOKEN_FILE.",
        FILE,
        group=HTTP_GROUP,
    ),
    Flag(
        "ca-file",
        "File of CA certificates to trust for TLS. Can also be set with CONSUL_CACERT.",
        FILE,
        group=HTTP_GROUP,
    ),
    Flag(
        "ca-path",
        "Directory of CA certificates to trust for TLS. Can also be set with "
        "CONSUL_CAPATH.",
        DIRECTORY,
        group=HTTP_GROUP,
    ),
    Flag(
        "client-cert",
        "Client certificate file, for an agent that requires mTLS. Can also be set "
        "with CONSUL_CLIENT_CERT.",
        FILE,
        group=HTTP_GROUP,
    ),
    Flag(
        "client-key",
        "Client key file, for an agent that requires mTLS. Can also be set with "
        "CONSUL_CLIENT_KEY.",
        FILE,
        group=HTTP_GROUP,
    ),
    Flag(
        "tls-server-name",
        "Server name for SNI and certificate verification. Can also be set with "
        "CONSUL_TLS_SERVER_NAME.",
        group=HTTP_GROUP,
    ),
)
"""The flags of every command that calls the HTTP API."""
SERVER_FLAGS = (
    Flag(
        "datacenter",
        "Name of the datacenter to query. The default is the agent's datacenter.",
        DATACENTER,
        group=HTTP_GROUP,
    ),
    Flag(
        "stale",
        "Allow any server to respond, not only the leader. This lowers latency and "
        "raises throughput, but the data might be stale.",
        explained(BOOL),
        group=HTTP_GROUP,
    ),
)
"""The flags of commands whose requests are forwarded to the servers."""


class Flags(click.Context):
    """A parsed command line: the flag values by name, and the positional arguments."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.given: set[str] = set()
        """The names of the flags that were set on the command line."""

    def store(self, flags: Iterable[Flag], given: Iterable[Flag]) -> None:
        """Replace click's values for every occurrence with each flag's final value.

        ``given`` has one item for each occurrence, in command-line order.
        """
        values = {flag: iter(self.params.pop(str(flag.name)) or ()) for flag in flags}
        self.params |= {flag.dest: flag.default_value for flag in values}
        for flag in given:
            # During shell completion, click leaves invalid values out.
            for value in islice(values[flag], 1):
                earlier = self.params[flag.dest]
                self.params[flag.dest] = (*earlier, value) if flag.repeatable else value
                self.given.add(flag.label)

    @property
    def operands(self) -> list[str]:
        """The positional arguments that follow the flags."""
        return self.args

    def __contains__(self, name: str) -> bool:
        return name.replace("-", "_") in self.params

    def value(self, name: str) -> object:
        """Return the value of any flag."""
        return self.params[name.replace("-", "_")]

    def text(self, name: str) -> str:
        """Return a string flag's value."""
        value = self.value(name)
        assert value is None or isinstance(value, str)
        return value or ""

    def switch(self, name: str) -> bool:
        """Return a boolean flag's value."""
        value = self.value(name)
        assert isinstance(value, bool)
        return value

    def number(self, name: str) -> int:
        """Return a number flag's value."""
        value = self.value(name)
        assert isinstance(value, int)
        return value

    def seconds(self, name: str) -> float:
        """Return a duration flag's value in seconds."""
        value = self.value(name)
        assert isinstance(value, (int, float))
        return float(value)

    def many(self, name: str) -> list[str]:
        """Return a repeatable flag's values in the order given."""
        return list(cast("Iterable[str]", self.value(name)))

    def mapping(self, name: str) -> dict[str, str]:
        """Return the values of a repeatable ``key=value`` flag as a dictionary."""
        return dict(cast("Iterable[tuple[str, str]]", self.value(name)))


class WrongUsageError(click.UsageError, FlagError):
    """A command was used incorrectly; the error is shown with the command's help."""

    exit_code = 1
    separator = "\n\n"
    """The separator between the error message and the help text."""

    def __init__(
        self, message: str, ctx: click.Context | None = None, hint: str = ""
    ) -> None:
        super().__init__(message, ctx)
        self.hint = hint

    def show(self, file: Any = None) -> None:
        """Print the error message, the help text, and the message again with a hint.

        The first copy of the message matches Consul's output, for scripts. The second
        copy is for users at a terminal, who see only the end of the output.
        """
        shown = self.ctx.get_help() if self.ctx else ""
        if self.message:
            shown = (
                f"{self.message}{self.separator}{shown}\n\n{self.message}{self.hint}"
            )
        print(shown, file=file or sys.stderr)


class BadFlagError(WrongUsageError):
    """A flag is unknown or has an invalid value; the message matches Go's."""

    separator = "\n"


class Command(click.Command):
    """A command with Go-style flags, implemented by the function ``run``.

    ``run`` returns the exit status. ``usage`` is the start of the help text.
    ``operand`` is the type used to complete positional arguments.
    """

    context_class = Flags
    helps_anywhere = True
    """Whether ``-help`` also works after a positional argument, as in Consul."""

    def __init__(
        self,
        usage: str,
        run: Callable[[Flags], int],
        flags: Iterable[Flag] = (),
        *,
        operand: Kind | None = None,
    ) -> None:
        params: list[click.Parameter] = [*flags, _HELP]
        if operand:
            params.append(click.Argument(["operands"], nargs=-1, type=operand))
        super().__init__(None, None, run, params, usage, add_help_option=False)
        self.usage = usage
        self.run = run

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the flags in ``args`` and return the positional arguments."""
        assert isinstance(ctx, Flags)
        end = args.index("--") if "--" in args else len(args)
        if self.helps_anywhere and any(word in HELP for word in args[:end]):
            self._show_help(ctx)
        flags = {flag.label: flag for flag in self.flags()}
        takes_value = {name: flag.takes_value for name, flag in flags.items()}
        arguments = go_syntax.split(args, takes_value)
        ctx.params.clear()  # click does not replace the values of an earlier parse.
        try:
            super().parse_args(ctx, arguments.for_click())
        except click.BadParameter as error:
            self.refuse(ctx, error.message)
        ctx.store(flags.values(), [flags[name] for name, _ in arguments.flags])
        if not ctx.resilient_parsing:
            if arguments.unknown in ("h", "help"):
                self._show_help(ctx)
            if arguments.unknown:
                self.refuse(ctx, *self.unknown(arguments.unknown))
            if arguments.error:
                self.refuse(ctx, arguments.error)
        ctx.args = arguments.operands
        return ctx.args

    def unknown(self, name: str) -> tuple[str, str]:
        """Return the error message for an unknown flag, and a "did you mean" hint."""
        known = {flag.label: f"-{flag.label}" for flag in self.flags()}
        text = f"flag provided but not defined: -{name}"
        # The tools prefix the connection flags of Consul's own commands.
        prefixed = f"consul-{name}"
        return text, did_you_mean(prefixed if prefixed in known else name, known)

    def refuse(self, ctx: click.Context, text: str, hint: str = "") -> NoReturn:
        """Raise the usage error for an invalid command line."""
        raise BadFlagError(text, ctx, hint)

    def flags(self) -> list[Flag]:
        """Return the flags, sorted by name."""
        flags = [param for param in self.params if isinstance(param, Flag)]
        return sorted(flags, key=lambda flag: flag.label)

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Run the command and exit with the status that it returns."""
        try:
            status = ctx.invoke(self.run, ctx)
            sys.stdout.flush()
        except BrokenPipeError:
            _die_of_sigpipe()
            raise
        ctx.exit(status)

    def _show_help(self, ctx: click.Context) -> None:
        if not ctx.resilient_parsing:
            print(ctx.get_help())
            ctx.exit()

    def get_help(self, ctx: click.Context) -> str:
        """Return the help text: the usage, then the flags by group and name."""
        return help_text(self.usage, self.flags())

    def shell_complete(
        self, ctx: click.Context, incomplete: str
    ) -> list[CompletionItem]:
        """Complete a flag name; suggest ``--`` forms only if ``--`` was typed."""
        assert isinstance(ctx, Flags)
        items = super().shell_complete(ctx, incomplete)
        for item in items:
            item.help = (item.help or "").partition(". ")[0].rstrip(".")
        used = ctx.given - {flag.label for flag in self.flags() if flag.repeatable}
        return [
            item
            for item in items
            if item.value.startswith("--") == incomplete.startswith("--")
            and item.value.lstrip("-") not in used
        ]


def did_you_mean(word: str, known: Mapping[str, str], cutoff: float = 0.6) -> str:
    """Return a "Did you mean" hint for a mistyped ``word``, or ``""``.

    ``known`` maps each valid word to the text that the hint shows for it. ``cutoff``
    is the similarity, from 0 to 1, that a word needs to be suggested.
    """
    from difflib import get_close_matches

    near = get_close_matches(word, known, 1, cutoff)
    return "".join(f". Did you mean {known[match]}?" for match in near)


def help_text(usage: str, flags: Iterable[Flag]) -> str:
    """Return a help text: ``usage``, the command's own flags, then shared flags."""
    from textwrap import wrap

    groups: dict[str, list[str]] = {}
    has_durations = False
    for flag in flags:
        has_durations |= flag.placeholder == DURATION.name
        value = f"=<{flag.placeholder}>" if flag.takes_value else ""
        lines = wrap(
            flag.about(),
            HELP_WIDTH,
            initial_indent="     ",
            subsequent_indent="     ",
            break_on_hyphens=False,
            break_long_words=False,
        )
        text = "\n".join([f"  -{flag.label}{value}", *lines])
        groups.setdefault(flag.group, []).append(text)
    parts = [usage.strip()]
    for title in sorted(groups, key=lambda title: (_group_rank(title), title)):
        parts += [title, *groups[title]]
    if has_durations:
        parts.append(_DURATION_NOTE)
    return "\n\n".join(parts)


def _group_rank(title: str) -> int:
    """Return a help section's sort key: the command's own flags come first."""
    if title in _SHARED_GROUPS:
        return 2 + _SHARED_GROUPS.index(title)
    return 0 if title == COMMAND_GROUP else 1


def _die_of_sigpipe() -> None:
    """Terminate with SIGPIPE, as Unix programs do when their output is closed."""
    from pyconsul_support.platform.signals import die_of_sigpipe

    die_of_sigpipe()


def exit_process(status: int) -> NoReturn:
    """Exit the process with ``status``, skipping the Python interpreter's teardown.

    Teardown would take a sixth of a short command's run time.
    """
    import atexit
    import threading

    # The interpreter has no public names for these.
    threading._shutdown()  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]
    atexit._run_exitfuncs()  # pyright: ignore[reportPrivateUsage]
    for stream in (sys.stdout, sys.stderr):
        # The commands have already reported any write errors.
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()
    os._exit(status)


def run(command: click.Command, name: str, argv: Sequence[str] | None = None) -> int:
    """Run a command with ``argv`` (default: ``sys.argv``); return its exit status."""
    if f"_{name.replace('-', '_').upper()}_COMPLETE" in os.environ:
        from .completion import register_completion_classes

        register_completion_classes()
    if None in (sys.stdin, sys.stdout, sys.stderr):
        from pyconsul_support.system.standard_streams import open_closed_streams

        open_closed_streams()
    try:
        # On Windows, click would expand globs and variables in keys and values.
        command.main(argv, name, windows_expand_args=False)
    except SystemExit as end:
        status = cast("int", end.code)
        # A child's exit status has 32 bits on Windows, and Python exits with a C int.
        return (
            status - (1 << 32) if type(status) is int and status >= 1 << 31 else status
        )
