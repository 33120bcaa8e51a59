"""The base class of ``pyconsul`` commands, and helpers for common arguments."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NoReturn

import click

from pyconsul_client import commandline
from pyconsul_client.commandline import (
    CLIENT_FLAGS,
    HTTP_GROUP,
    SERVER_FLAGS,
    Flag,
    Flags,
    Kind,
    words,
)
from pyconsul_client.errors import ClientError
from pyconsul_support.system.terminal import hint

from .errors import CommandError

NAMESPACE_FLAG = Flag(
    "namespace",
    "Consul Enterprise namespace. A pyconsul agent rejects a request that has one. "
    "Can also be set with CONSUL_NAMESPACE.",
    group=HTTP_GROUP,
)
FORMAT_FLAG = Flag(
    "format",
    "Output format: pretty, or json for the HTTP API's format.",
    words("pretty", "json"),
    default="pretty",
)


class Command(commandline.Command):
    """A ``pyconsul`` command, with optional sets of shared flags.

    - ``client`` adds the HTTP address, token and TLS flags.
    - ``server`` adds ``-datacenter`` and ``-stale``.
    - ``namespaced`` adds ``-namespace``.
    - ``listing`` adds ``-format``, which the command reads with :func:`wants_json`.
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
        all_flags = [*flags]
        if client:
            all_flags += CLIENT_FLAGS
        if server:
            all_flags += SERVER_FLAGS
        if namespaced:
            all_flags.append(NAMESPACE_FLAG)
        if listing:
            all_flags.append(FORMAT_FLAG)
        super().__init__(usage, run, all_flags, operand=operand)

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Run the command, converting errors into a message and an exit status."""
        try:
            super().invoke(ctx)
        except click.exceptions.Exit:
            # "-cas" is a valid KV value, but it is usually a misplaced flag.
            if advice := self._misplaced_flag_hint(ctx):
                hint(advice)
            raise
        except CommandError as error:
            error.advice = error.advice or self._misplaced_flag_hint(ctx)
            raise
        except BrokenPipeError, click.ClickException:
            raise  # click handles these exceptions.
        except ClientError as error:
            raise CommandError(str(error)) from error
        except OSError as error:
            from pyconsul.types.errors import format_os_error

            raise CommandError(format_os_error(error)) from error
        except KeyboardInterrupt:
            ctx.exit(1)

    def unknown(self, name: str) -> tuple[str, str]:
        """Return the error for an unknown flag, with the reason if Consul has it."""
        from .suggestions import UNSUPPORTED_FLAGS

        text, advice = super().unknown(name)
        if feature := UNSUPPORTED_FLAGS.get(name):
            advice = f". pyconsul does not support {feature}."
        return text, advice

    def _misplaced_flag_hint(self, ctx: click.Context) -> str:
        """Return a hint if a flag follows a positional argument, or else ``""``."""
        known = {f"-{flag.label}" for flag in self.flags()}
        for word in ctx.args:
            flag = word.removeprefix("-" * word.startswith("--")).partition("=")[0]
            if flag in known:
                return (
                    f"{word} is treated as an argument here. Put flags before "
                    "arguments."
                )
        return ""


def command(
    usage: str,
    *flags: Flag,
    operand: Kind | None = None,
    cls: type[Command] = Command,
    **shared_flags: bool,
) -> Callable[[Callable[[Flags], int]], Command]:
    """Return a decorator that turns a function into a :class:`Command`."""
    return lambda run: cls(usage, run, flags, operand=operand, **shared_flags)


def wants_json(flags: Flags, failing: str = "") -> bool:
    """Return whether the command was run with ``-format=json``.

    An unknown format raises ``CommandError``. ``failing`` is the prefix of the error
    message.
    """
    form = flags.text("format")
    if form not in ("pretty", "json"):
        raise CommandError(f"{failing}Unknown format: {form}")
    return form == "json"


def require_arguments(flags: Flags, count: int, missing: str = "") -> list[str]:
    """Return the positional arguments, of which there must be exactly ``count``.

    Otherwise raise ``CommandError``. ``missing`` is the error message if there are too
    few.
    """
    operands = flags.operands
    if len(operands) > count:
        raise CommandError(
            f"Too many arguments (expected {count}, got {len(operands)})"
        )
    if len(operands) < count:
        raise CommandError(missing)
    return operands


def required_flag(flags: Flags, name: str) -> str:
    """Return the value of a string flag; raise ``CommandError`` if it is empty."""
    if not (value := flags.text(name)):
        raise CommandError(f"Missing the required -{name} flag")
    return value


def optional_argument(flags: Flags) -> str:
    """Return the only positional argument, or ``""`` if there is none."""
    return require_arguments(flags, 1)[0] if flags.operands else ""


def query_of(flags: Flags, *names: str) -> dict[str, str | list[str]]:
    """Return a query parameter for each of the named string flags that is not empty."""
    return {name: flags.text(name) for name in names if flags.text(name)}
