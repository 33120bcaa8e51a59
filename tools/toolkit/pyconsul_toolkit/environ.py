"""The environment variables that a tool passes to its child."""

from __future__ import annotations

from fnmatch import fnmatch
from typing import TYPE_CHECKING, NamedTuple

from pyconsul_support.platform.processes import environment_bytes
from pyconsul_support.platform.service import restore_locale_variable

if TYPE_CHECKING:
    from collections.abc import Mapping


def inherited_environment() -> dict[bytes, bytes]:
    """Return this process's environment without an ``LC_CTYPE`` added by Python."""
    restore_locale_variable()
    return environment_bytes()


class EnvironmentFilter(NamedTuple):
    """The rules that select the environment variables of a command or child process.

    A variable is passed on if its name matches a glob in ``allowed`` and no glob in
    ``denied``. An empty ``allowed`` permits every name. If ``pristine`` is set, no
    variable is passed on. The ``NAME=value`` entries in ``custom`` are always added.
    """

    pristine: bool = False
    custom: tuple[str, ...] = ()
    allowed: tuple[str, ...] = ()
    denied: tuple[str, ...] = ()

    def __call__(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Return the filtered environment, with the custom variables added."""
        names = [] if self.pristine else list(variables)
        if self.allowed:
            names = [name for name in names if _matches(name, self.allowed)]
        if self.denied:
            names = [name for name in names if not _matches(name, self.denied)]
        kept = {name: variables[name] for name in names}
        for item in self.custom:
            name, _, value = item.partition("=")
            kept[name] = value
        return kept


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    # This ignores case on Windows, as the names of variables do.
    return any(fnmatch(name, pattern) for pattern in patterns)
