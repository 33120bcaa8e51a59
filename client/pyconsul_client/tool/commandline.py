"""The command line of a companion tool: its settings as flags, and how it ends.

Every key of the tool's schema that has a flag is one here, with the type, the text
and the completion that the schema gives it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

from .._click import click
from ..commandline import BOOL, FILE, Command, Flag, Flags, Kind, one_of
from ..errors import ClientError, FlagError, OptionsError, SettingsError
from . import exits, schema
from .common import AGENT, basic_auth
from .logger import ToolLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from click.shell_completion import CompletionItem

    from .schema import Key, Schema, Values

GENERAL = "General Options"
STATUS_FORMAT = Flag(
    "format",
    "How status is printed: pretty or json.",
    one_of("pretty", "json"),
    "pretty",
    group=GENERAL,
)
"""For tools that print nothing else."""
_UNSUPPORTED = ("vault", "nomad")


class SettingFlag(Flag):
    """The flag of a key; ``path`` is where the key is."""

    def __init__(
        self, name: str, path: str, key: Key, group: str, kind: type[Kind]
    ) -> None:
        self.path = path
        many = key.read is schema.strings
        reader = str if many else key.read
        found = kind("value", reader, offers=key.offers)
        if key.read is schema.boolean:
            found = BOOL
        super().__init__(name, key.text, found, multiple=many, group=group)


def setting_flags(
    keys: Schema,
    others: Mapping[str, str] | None = None,
    kind: type[Kind] = Kind,
) -> list[Flag]:
    """Return the flags of a schema, and those that every tool has besides.

    ``others`` has more names, for the paths of keys. ``kind`` reads the values.
    """
    rows = list(schema.flagged(keys))
    for name, path in (others or {}).items():
        group = getattr(keys[path.partition(".")[0]], "group", GENERAL)
        rows.append((name, path, schema.key_at(keys, path), group))
    return [
        *(SettingFlag(*row, kind) for row in rows),
        Flag("consul-auth", "USER or USER:PASSWORD.", group=AGENT),
        Flag(
            "config",
            "Settings file or folder; may be repeated.",
            FILE,
            multiple=True,
            group=GENERAL,
        ),
        Flag("version", "Print the version.", BOOL, group=GENERAL),
        Flag("v", "Print the version.", BOOL, group=GENERAL),
    ]


class Call(Flags):
    """What the command line of a tool says."""

    verb = ""
    """The first word, if it is one that the tool knows."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.journal = ToolLogger()
        """Told why the tool ends; the settings may say a better one."""

    def settings(self) -> Values:
        """Return what the flags set, at the paths of their keys."""
        values: Values = {}
        for flag in self.command.params:
            if isinstance(flag, SettingFlag) and flag.label in self.given:
                found = self.value(flag.label)
                found = [*self.many(flag.label)] if flag.multiple else found
                schema.put(values, flag.path, found)
        if "consul-auth" in self.given:
            schema.put(values, "consul.auth", basic_auth(self.text("consul-auth")))
        return values


class WrongCallError(click.UsageError, FlagError):
    """The command line makes no sense."""

    exit_code = exits.BAD_FLAGS

    def show(self, file: Any = None) -> None:
        """Tell the text as the tool tells everything."""
        assert isinstance(self.ctx, Call)
        assert isinstance(self.ctx.command, Tool)
        self.ctx.command.tell(self.ctx, self.message)


class Tool(Command):
    """A companion tool; ``run`` returns the exit status, or raises ClientError.

    ``verbs`` are first words with a meaning of their own, and what they do. With
    ``runs_command`` the words after the flags are a command to run.
    """

    context_class = Call

    def __init__(
        self,
        usage: str,
        run: Callable[[Call], int],
        flags: Iterable[Flag],
        *,
        version: str,
        verbs: Mapping[str, str],
        runs_command: bool = False,
    ) -> None:
        super().__init__(usage, run, flags)  # pyright: ignore[reportArgumentType]
        self.version = version
        self.verbs = verbs
        self.runs_command = runs_command
        self.helps_anywhere = not runs_command

    def read(self, argv: Sequence[str]) -> Call:
        """Return what the words say; raises FlagError."""
        call = self.make_context("", list(argv))
        assert isinstance(call, Call)
        return call

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Read the words, a verb first."""
        assert isinstance(ctx, Call)
        if args and args[0] in self.verbs:
            ctx.verb, *args = args
        operands = super().parse_args(ctx, args)
        takes_operands = self.runs_command and not ctx.verb
        if operands and not takes_operands and not ctx.resilient_parsing:
            self.refuse(ctx, f"unexpected argument: {operands[0]}")
        return operands

    def unknown(self, name: str) -> tuple[str, str]:
        """Return what is said of a flag that there is not, and which may be meant."""
        owner = name.partition("-")[0]
        if owner in _UNSUPPORTED:
            return f"-{name}: {owner.capitalize()} is not supported", ""
        return super().unknown(name)

    def refuse(self, ctx: click.Context, text: str, hint: str = "") -> NoReturn:
        """Raise the error for a command line that makes no sense."""
        raise WrongCallError(text + hint, ctx)

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Run the tool and end with its status."""
        assert isinstance(ctx, Call)
        try:
            if ctx.switch("version") or ctx.switch("v"):
                from importlib.metadata import version

                print(self.version.format(version("pyconsul-suite")))
                ctx.exit()
            super().invoke(ctx)
        except KeyboardInterrupt:
            ctx.exit(exits.STOPPED)
        except ClientError as error:
            self.tell(ctx, str(error))
            ctx.exit(_status_of(error))

    def tell(self, call: Call, text: str) -> None:
        """Say why the tool ends."""
        call.journal.error(text)

    def shell_complete(
        self, ctx: click.Context, incomplete: str
    ) -> list[CompletionItem]:
        """Return flags, verbs and commands that begin like this."""
        from click.shell_completion import CompletionItem

        assert isinstance(ctx, Call)
        if ctx.args:
            return [CompletionItem(incomplete, type="file")]
        found = super().shell_complete(ctx, incomplete)
        if not (ctx.verb or ctx.given or incomplete.startswith("-")):
            found += [
                CompletionItem(verb, help=text)
                for verb, text in self.verbs.items()
                if verb.startswith(incomplete)
            ]
        return found


def _status_of(error: ClientError) -> int:
    if isinstance(error, exits.ToolError):
        return error.status
    if isinstance(error, FlagError):
        return exits.BAD_FLAGS
    if isinstance(error, SettingsError | OptionsError):
        return exits.BAD_CONFIG
    return exits.ERROR
