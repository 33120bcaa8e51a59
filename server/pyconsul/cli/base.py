"""What a command of ``pyconsul`` is: its help, its flags, the function that runs it."""

from __future__ import annotations

import click

from pyconsul_client import commandline
from pyconsul_client.commandline import (
    CLIENT_FLAGS,
    HTTP_GROUP,
    SERVER_FLAGS,
    Flag,
    words,
)
from pyconsul_client.errors import ClientError
from pyconsul_client.system.terminal import hint

from .errors import CommandError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import NoReturn

    from pyconsul_client.commandline import Flags, Kind

_NAMESPACE = Flag("namespace", "Namespace to work in.", group=HTTP_GROUP)
_FORMAT = Flag(
    "format",
    "How to print: pretty, or json as the HTTP API has it.",
    words("pretty", "json"),
    default="pretty",
)


class Command(commandline.Command):
    """A command of the agent's API, or of none (``client=False``).

    ``server`` commands have ``-datacenter`` and ``-stale``, ``namespaced`` ones
    ``-namespace``. ``listing`` ones have ``-format`` and ask :func:`wants_json`.
    """

    def __init__(
        self,
        usage: str,
        run: Callable[[Flags], int],
        flags: Iterable[Flag] = (),
        *,
        operand: Kind | None = None,
        client: bool = True,
        server: bool = False,
        namespaced: bool = False,
        listing: bool = False,
    ) -> None:
        every = [*flags]
        if client:
            every += CLIENT_FLAGS
        if server:
            every += SERVER_FLAGS
        if namespaced:
            every.append(_NAMESPACE)
        if listing:
            every.append(_FORMAT)
        super().__init__(usage, run, every, operand=operand)

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Run the command; what went wrong becomes a text and an exit status."""
        try:
            super().invoke(ctx)
        except click.exceptions.Exit:
            # A key may have the value "-cas", but few mean it.
            if advice := self._misplaced(ctx):
                hint(advice)
            raise
        except CommandError as error:
            error.advice = error.advice or self._misplaced(ctx)
            raise
        except (BrokenPipeError, click.ClickException):
            raise  # click knows what these mean.
        except ClientError as error:
            raise CommandError(str(error)) from error
        except OSError as error:
            from pyconsul.types.errors import os_reason

            raise CommandError(os_reason(error)) from error
        except KeyboardInterrupt:
            ctx.exit(1)

    def _misplaced(self, ctx: click.Context) -> str:
        """Return what to say of a flag that stands where it is none."""
        known = {f"-{flag.label}" for flag in self.flags()}
        for word in ctx.args:
            flag = word.removeprefix("-" * word.startswith("--")).partition("=")[0]
            if flag in known:
                return f"{word} counts as an argument here: flags come before those."
        return ""


def wants_json(flags: Flags, failing: str = "") -> bool:
    """Tell whether to print JSON, in which the API's records are as they came."""
    form = flags.text("format")
    if form not in ("pretty", "json"):
        raise CommandError(f"{failing}Unknown format: {form}")
    return form == "json"


def exactly(flags: Flags, count: int, missing: str = "") -> list[str]:
    """Return the operands, of which there have to be ``count``."""
    operands = flags.operands
    if len(operands) > count:
        raise CommandError(
            f"Too many arguments (expected {count}, got {len(operands)})"
        )
    if len(operands) < count:
        raise CommandError(missing)
    return operands
