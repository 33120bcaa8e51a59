"""``FlagSet``: flags declared one by one, for programs of your own.

The commands here declare theirs at once, see ``commandline.py``, which reads both.
The readers of values in ``formats/govalues.py`` can be had from here, too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from .commandline import (
    BOOL,
    CLIENT_FLAGS,
    COMMAND_GROUP,
    DURATION,
    INT,
    PAIR,
    SERVER_FLAGS,
    TEXT,
    UINT,
    Command,
    Flag,
    Flags,
    Kind,
    explained,
    help_text,
)
from .errors import FlagError, HelpRequested
from .formats.durations import parse_seconds
from .formats.govalues import parse_bool as parse_bool
from .formats.govalues import quoted as quoted

parse_duration = parse_seconds

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


class FlagSet(Flags):
    """The flags of one command: declare, :meth:`parse`, then read by name."""

    def __init__(self) -> None:
        self._command = Command("", lambda _: 0)
        super().__init__(self._command)

    def add(self, *flags: Flag) -> None:
        """Declare flags."""
        self._command.params += flags
        for flag in flags:
            self.params[str(flag.name)] = () if flag.multiple else flag.default

    def add_client(self) -> None:
        """Declare the flags of every command that calls the HTTP API."""
        self.add(*CLIENT_FLAGS)

    def add_server(self) -> None:
        """Declare ``-datacenter`` and ``-stale``."""
        self.add(*SERVER_FLAGS)

    def string(
        self,
        name: str,
        default: str = "",
        text: str = "",
        *,
        placeholder: str = "value",
        group: str = COMMAND_GROUP,
    ) -> None:
        """Declare a text flag; the last one given wins."""
        self.add(Flag(name, text, TEXT, default, placeholder=placeholder, group=group))

    def strings(
        self,
        name: str,
        text: str = "",
        *,
        placeholder: str = "value",
        group: str = COMMAND_GROUP,
    ) -> None:
        """Declare a repeatable text flag."""
        self.add(Flag(name, text, multiple=True, placeholder=placeholder, group=group))

    def pairs(self, name: str, text: str = "", *, group: str = COMMAND_GROUP) -> None:
        """Declare a repeatable ``key=value`` flag."""
        self.add(Flag(name, text, PAIR, multiple=True, group=group))

    def boolean(
        self,
        name: str,
        default: bool = False,
        text: str = "",
        *,
        group: str = COMMAND_GROUP,
        explained: bool = False,
    ) -> None:
        """Declare a switch; ``explained`` ones say why a value is none."""
        self._one(name, text, BOOL, default, group, explained)

    def integer(
        self,
        name: str,
        default: int = 0,
        text: str = "",
        *,
        unsigned: bool = False,
        group: str = COMMAND_GROUP,
        explained: bool = False,
    ) -> None:
        """Declare a 64-bit number flag (decimal, or with Go's 0x, 0o, 0b)."""
        self._one(name, text, UINT if unsigned else INT, default, group, explained)

    def duration(
        self,
        name: str,
        default: float = 0.0,
        text: str = "",
        *,
        group: str = COMMAND_GROUP,
        explained: bool = False,
    ) -> None:
        """Declare a flag of a Go duration, read in seconds."""
        self._one(name, text, DURATION, default, group, explained)

    def custom(
        self,
        name: str,
        default: object,
        parse: Callable[[str], object],
        text: str = "",
        *,
        placeholder: str = "value",
        group: str = COMMAND_GROUP,
    ) -> None:
        """Declare a flag read by ``parse``, whose FlagError text is shown."""

        def read(word: str) -> object:
            try:
                return parse(word)
            except FlagError as error:
                raise ValueError(str(error)) from None
            except ValueError:
                raise ValueError("parse error") from None

        kind = Kind(placeholder, read)
        self.add(Flag(name, text, kind, default, group=group))

    def _one(
        self, name: str, text: str, kind: Kind, default: object, group: str, says: bool
    ) -> None:
        kind = explained(kind) if says else kind
        self.add(Flag(name, text, kind, default, group=group))

    def listed(self) -> list[tuple[str, bool, str]]:
        """Return name, whether it takes a value, and text of every flag, sorted."""
        flags = self._command.flags()
        return [(flag.label, not flag.is_flag, flag.help or "") for flag in flags]

    def parse(self, argv: Sequence[str]) -> None:
        """Read ``argv``; raises FlagError, or HelpRequested for ``-h``."""
        self._command.parse_args(self, list(argv))

    def get_help(self) -> NoReturn:
        """Tell :meth:`parse`'s caller, who has the usage, that help is wanted."""
        raise HelpRequested

    def help(self, usage: str) -> str:
        """Return the help text: ``usage``, then the options by group and name."""
        return help_text(usage, self._command.flags()) + "\n"
