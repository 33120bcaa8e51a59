"""Commands on click, with the grammar and the messages of Go's ``flag`` package.

``-name`` and ``--name`` are one flag; ``-name=value`` and ``-name value`` both
give a value; a boolean takes one only with ``=``. Parsing stops at the first
operand, a lone ``-`` is an operand, and ``--`` ends the flags and is dropped.
Observed: Consul 1.10.11 command line. Everything else is click's: contexts,
groups, errors, exit statuses, completion.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any, NoReturn, cast

from ._click import ParameterSource, click
from .errors import FlagError
from .formats.durations import parse_seconds
from .formats.govalues import (
    HELP_WIDTH,
    OutOfRangeError,
    parse_bool,
    parse_int,
    parse_pair,
    parse_uint,
    quoted,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from click.shell_completion import CompletionItem

    ParamType = click.ParamType[Any]
else:
    ParamType = click.ParamType  # Generic only since click 8.4.

HELP = frozenset(("-h", "-help", "--help"))
COMMAND_GROUP = "Command Options"
HTTP_GROUP = "HTTP API Options"
_HELP = click.Option(["-help", "--help"], is_flag=True, expose_value=False)
# Set here, and not left to click, which loads ``inspect`` and ``locale`` for it.
_HELP.help = "Show the help of the command."


class Kind(ParamType):
    """What a flag or operand holds: how it is read, and what completes it.

    ``read`` raises ValueError; its text is shown if ``explained``. Observed: only
    some of Consul's flags explain themselves, others say ``parse error``.
    ``offers`` is one of the names in ``completion.py``, or the words to choose
    from.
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
        """Return what a word says."""
        try:
            return self.read(value)
        except ValueError as error:
            shown = self.explained or isinstance(error, OutOfRangeError)
            self.fail(str(error) if shown else "parse error", param, ctx)

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        """Return the values that begin like this."""
        from .completion import suggest

        return suggest(self.offers, ctx, incomplete)


def one_of(*words: str) -> Kind:
    """Return the kind of a flag that takes one of these words."""

    def read(text: str) -> str:
        if text not in words:
            raise ValueError(f"must be {' or '.join(words)}")
        return text

    return Kind("|".join(words), read, offers=words)


def words(*offers: str) -> Kind:
    """Return the kind of a text for which these words are usual."""
    return Kind("value", zero="", offers=offers)


TEXT = Kind("value", zero="")
BOOL = Kind("", parse_bool, False, explained=False)
INT = Kind("int", parse_int, 0, explained=False)
UINT = Kind("uint", parse_uint, 0, explained=False)
DURATION = Kind("duration", parse_seconds, 0.0, explained=False)
PAIR = Kind("key=value", parse_pair)
FILE = Kind("value", zero="", offers="files")
FOLDER = Kind("value", zero="", offers="folders")
KEY = Kind("value", zero="", offers="keys")
NODE = Kind("value", zero="", offers="nodes")
SERVICE = Kind("value", zero="", offers="services")
DATACENTER = Kind("value", zero="", offers="datacenters")


def explained(kind: Kind) -> Kind:
    """Return the kind of flags that say why a value is none."""
    return Kind(kind.name, kind.read, kind.zero, offers=kind.offers)


class Flag(click.Option):
    """An option as Go has them: ``-name``, of which ``--name`` is another form.

    ``default`` is the kind's zero unless given. ``multiple`` flags may be given
    several times, of others the last one wins. Flags with the same ``dest`` are
    kept in one list, in their order on the command line.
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
        attributes: dict[str, Any] = {"multiple": True}
        if not multiple:
            attributes = {"default": kind.zero if default is None else default}
        super().__init__(
            [f"-{name}", f"--{name}", *([dest] if dest else [])],
            type=kind,
            is_flag=kind.read is parse_bool,
            **attributes,
        )
        self.label = name
        self.group = group
        self.placeholder = placeholder or kind.name
        # Set here, as click would load ``inspect`` to clean what is clean.
        self.help = help

    def about(self) -> str:
        """Return what the help of the command says of it."""
        return self.help or ""

    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:
        """Return a default as it is: only words are read, by :class:`Command`."""
        return () if self.multiple and value is None else value


CLIENT_FLAGS = (
    Flag(
        "http-addr",
        "The `address` and port of the agent: an IP or DNS name, or "
        "unix:///path for a socket, with http:// or https:// before it if wanted. "
        "Also CONSUL_HTTP_ADDR. The default is http://127.0.0.1:8500.",
        group=HTTP_GROUP,
        placeholder="address",
    ),
    Flag(
        "token",
        "ACL token to use in the request. Also CONSUL_HTTP_TOKEN. If unspecified, "
        "the token of the agent at the HTTP address is used.",
        group=HTTP_GROUP,
    ),
    Flag(
        "token-file",
        "File with the ACL token; wins over -token. Also CONSUL_HTTP_TOKEN_FILE.",
        FILE,
        group=HTTP_GROUP,
    ),
    Flag(
        "ca-file",
        "File with the CA certificates to trust for TLS. Also CONSUL_CACERT.",
        FILE,
        group=HTTP_GROUP,
    ),
    Flag(
        "ca-path",
        "Directory of CA certificates to trust for TLS. Also CONSUL_CAPATH.",
        FOLDER,
        group=HTTP_GROUP,
    ),
    Flag(
        "client-cert",
        "Client certificate file for TLS when the agent verifies clients. Also "
        "CONSUL_CLIENT_CERT.",
        FILE,
        group=HTTP_GROUP,
    ),
    Flag(
        "client-key",
        "Client key file for TLS when the agent verifies clients. Also "
        "CONSUL_CLIENT_KEY.",
        FILE,
        group=HTTP_GROUP,
    ),
    Flag(
        "tls-server-name",
        "Server name for SNI and verification. Also CONSUL_TLS_SERVER_NAME.",
        group=HTTP_GROUP,
    ),
)
"""The flags of every command that calls the HTTP API."""
SERVER_FLAGS = (
    Flag(
        "datacenter",
        "Name of the datacenter to query. If unspecified, this will default to "
        "the datacenter of the queried agent.",
        DATACENTER,
        group=HTTP_GROUP,
    ),
    Flag(
        "stale",
        "Permit any server to answer, not only the leader. This allows for "
        "lower latency and higher throughput, but may give older data.",
        explained(BOOL),
        group=HTTP_GROUP,
    ),
)
"""The flags of commands that servers answer."""


class Flags(click.Context):
    """What a command line says: its flags by name, and its operands."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.given: set[str] = set()
        """Names that the command line set."""

    @property
    def operands(self) -> list[str]:
        """What follows the flags."""
        return self.args

    def __contains__(self, name: str) -> bool:
        return name.replace("-", "_") in self.params

    def value(self, name: str) -> object:
        """Return the value of any flag."""
        return self.params[name.replace("-", "_")]

    def text(self, name: str) -> str:
        """Return a text flag's value."""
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
        """Return the pairs of a ``key=value`` flag."""
        return dict(cast("Iterable[tuple[str, str]]", self.value(name)))


class WrongUsageError(click.UsageError, FlagError):
    """A command was called wrongly, in a way that its help explains."""

    exit_code = 1
    between = "\n\n"
    """What stands between the text and the help."""

    def __init__(
        self, message: str, ctx: click.Context | None = None, hint: str = ""
    ) -> None:
        super().__init__(message, ctx)
        self.hint = hint

    def show(self, file: Any = None) -> None:
        """Print the text, the help of the command, and the text with its hint.

        What stands first is Consul's, for programs; people see the end.
        """
        shown = self.ctx.get_help() if self.ctx else ""
        if self.message:
            shown = f"{self.message}{self.between}{shown}\n\n{self.message}{self.hint}"
        print(shown, file=file or sys.stderr)


class BadFlagError(WrongUsageError):
    """A flag is unknown, or its value cannot be read; the text is Go's."""

    between = "\n"


class Command(click.Command):
    """A command whose flags are Go's; ``run`` returns the exit status.

    ``usage`` is the beginning of its help. ``operand`` says what completes the
    words after the flags.
    """

    context_class = Flags
    helps_anywhere = True
    """Whether ``-help`` counts among the operands, too, as it does in Consul."""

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
        """Read the words; click itself fills in what they do not say."""
        assert isinstance(ctx, Flags)
        super().parse_args(ctx, [])
        end = args.index("--") if "--" in args else len(args)
        if self.helps_anywhere and any(word in HELP for word in args[:end]):
            self._show_help(ctx)
        known = {flag.label: flag for flag in self.flags()}
        at = 0
        while at < len(args) and len(args[at]) > 1 and args[at][0] == "-":
            at += 1
            if args[at - 1] == "--":
                break
            try:
                at += self._take(ctx, known, args[at - 1], args[at : at + 1])
            except click.UsageError:
                if not ctx.resilient_parsing:
                    raise
        ctx.args = args[at:]
        return ctx.args

    def _take(
        self, ctx: Flags, known: Mapping[str, Flag], word: str, after: list[str]
    ) -> int:
        """Note what a word sets; return how many of those after it are its value."""
        name = word[2:] if word[1] == "-" else word[1:]
        if not name or name[0] in "-=":
            self.refuse(ctx, f"bad flag syntax: {word}")
        name, equals, value = name.partition("=")
        flag = known.get(name)
        if flag is None:
            if name in ("h", "help"):
                self._show_help(ctx)
            self.refuse(ctx, *self.unknown(name))
        taken = 0
        if not equals and flag.is_flag:
            value = "true"
        elif not equals:
            if not after:
                self.refuse(ctx, f"flag needs an argument: -{name}")
            value, taken = after[0], 1
        try:
            read = flag.type.convert(value, flag, ctx)
        except click.BadParameter as error:
            what = (
                f"boolean value {quoted(value)} for"
                if flag.is_flag
                else (f"value {quoted(value)} for flag")
            )
            self.refuse(ctx, f"invalid {what} -{name}: {error.message}")
        dest = flag.name
        ctx.params[dest] = (*ctx.params[dest], read) if flag.multiple else read
        ctx.set_parameter_source(dest, ParameterSource.COMMANDLINE)
        ctx.given.add(name)
        return taken

    def unknown(self, name: str) -> tuple[str, str]:
        """Return what is said of a flag that there is not, and which may be meant."""
        known = {flag.label: f"-{flag.label}" for flag in self.flags()}
        text = f"flag provided but not defined: -{name}"
        return text, did_you_mean(name, known)

    def refuse(self, ctx: click.Context, text: str, hint: str = "") -> NoReturn:
        """Raise the error for a command line that makes no sense."""
        raise BadFlagError(text, ctx, hint)

    def flags(self) -> list[Flag]:
        """Return the flags, sorted by name."""
        flags = [param for param in self.params if isinstance(param, Flag)]
        return sorted(flags, key=lambda flag: flag.label)

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Run the command and end with its status."""
        try:
            status = ctx.invoke(self.run, ctx)
            sys.stdout.flush()
        except BrokenPipeError:
            _end_of_readers()
            raise
        ctx.exit(status)

    def _show_help(self, ctx: click.Context) -> None:
        if not ctx.resilient_parsing:
            print(ctx.get_help())
            ctx.exit()

    def get_help(self, ctx: click.Context) -> str:
        """Return the usage, then the flags by group and name."""
        return help_text(self.usage, self.flags())

    def shell_complete(
        self, ctx: click.Context, incomplete: str
    ) -> list[CompletionItem]:
        """Return the flags that begin like this, with ``--`` only when asked for."""
        found = super().shell_complete(ctx, incomplete)
        for item in found:
            item.help = (item.help or "").partition(". ")[0].rstrip(".")
        is_long = incomplete.startswith("--")
        return [item for item in found if item.value.startswith("--") == is_long]


class Group(click.Group):
    """Commands that are imported when they are called.

    ``places`` has module and name of each (``module:NAME``), by what is typed for
    it: ``kv get`` is the command ``get`` of the group ``kv``.
    """

    def __init__(self, places: Mapping[str, str], path: str = "") -> None:
        super().__init__(path or None, add_help_option=False, no_args_is_help=False)
        self.places = places
        self.path = path

    def below(self, name: str) -> str:
        """Return what is typed for a command of this group."""
        return f"{self.path} {name}" if self.path else name

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of the commands and groups directly below."""
        start = self.below("")
        at = len(start)
        found = (place[at:] for place in self.places if place.startswith(start))
        return sorted({name.partition(" ")[0] for name in found})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a command, or return the group of that name."""
        name = self.below(cmd_name)
        if name in self.places:
            module, _, attribute = self.places[name].partition(":")
            return getattr(import_module(module), attribute)
        if any(place.startswith(name + " ") for place in self.places):
            return type(self)(self.places, name)
        return None


def did_you_mean(word: str, known: Mapping[str, str]) -> str:
    """Return a question: what ``known`` has for the word that is nearest, if any is."""
    from difflib import get_close_matches

    near = get_close_matches(word, known, 1)
    return "".join(f". Did you mean {known[one]}?" for one in near)


def help_text(usage: str, flags: Iterable[Flag]) -> str:
    """Return a help text: ``usage``, then the flags by group."""
    from textwrap import wrap

    groups: dict[str, list[str]] = {}
    for flag in flags:
        value = "" if flag.is_flag else f"=<{flag.placeholder}>"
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
    for title in sorted(groups, key=lambda title: title == COMMAND_GROUP):
        parts += [title, *groups[title]]
    return "\n\n".join(parts)


def _end_of_readers() -> None:
    """End as programs do whose output nobody reads any more: by SIGPIPE."""
    import signal

    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGPIPE,))
    os.kill(os.getpid(), signal.SIGPIPE)


def end(status: int) -> NoReturn:
    """End the process as the interpreter does, but for taking itself apart.

    That would be a sixth of the time of a short command.
    """
    import atexit
    import threading

    # The interpreter has no public names for these.
    threading._shutdown()  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]
    atexit._run_exitfuncs()  # pyright: ignore[reportPrivateUsage]
    for stream in (sys.stdout, sys.stderr):
        # Commands have reported what they could not write.
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()
    os._exit(status)


def run(command: click.Command, name: str, argv: Sequence[str] | None = None) -> int:
    """Run a command with these words, or the process's; return its exit status."""
    if f"_{name.replace('-', '_').upper()}_COMPLETE" in os.environ:
        from .completion import keep_flags

        keep_flags()
    if None in (sys.stdin, sys.stdout, sys.stderr):
        from .tool.standard_streams import open_closed_streams

        open_closed_streams()
    try:
        command.main(argv, name)
    except SystemExit as end:
        return cast("int", end.code)
