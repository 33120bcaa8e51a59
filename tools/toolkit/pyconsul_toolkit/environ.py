"""The environment variables that a tool passes to its child."""

from __future__ import annotations

import os
from fnmatch import fnmatch
from typing import TYPE_CHECKING, NamedTuple

from pyconsul_support.platform.processes import environment_bytes
from pyconsul_support.platform.service import restore_locale_variable

if TYPE_CHECKING:
    from collections.abc import Mapping

_TOKEN = "CONSUL_HTTP_TOKEN"
_TOKEN_FILES = ("CONSUL_HTTP_TOKEN_FILE", "CONSUL_TOKEN_FILE")


def inherited_environment() -> dict[bytes, bytes]:
    """Return this process's environment without an ``LC_CTYPE`` added by Python."""
    restore_locale_variable()
    return environment_bytes()


def with_variables[S: (str, bytes)](
    inherited: Mapping[S, S], own: Mapping[S, S]
) -> dict[S, S]:
    """Add variables to an environment, so that no token file overrides their token."""
    if _TOKEN in map(os.fsdecode, own):
        inherited = _without_token_files(inherited)
    return {**inherited, **own}


def _without_token_files[S: (str, bytes)](variables: Mapping[S, S]) -> dict[S, S]:
    return {k: v for k, v in variables.items() if os.fsdecode(k) not in _TOKEN_FILES}


class EnvironmentFilter(NamedTuple):
    """The rules that select the environment variables of a command or child process.

    A variable is passed on if its name matches a glob in ``allowed`` and no glob in
    ``denied``. An empty ``allowed`` permits every name. If ``pristine`` is set, no
    variable is passed on. The ``NAME=value`` entries in ``custom`` are always added.
    Denying or setting ``CONSUL_HTTP_TOKEN`` also withholds the path of a token file.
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
        if _matches(_TOKEN, self.denied):
            kept = _without_token_files(kept)
        pairs = (item.partition("=") for item in self.custom)
        return with_variables(kept, {name: value for name, _, value in pairs})


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    # This ignores case on Windows, as the names of variables do.
    return any(fnmatch(name, pattern) for pattern in patterns)
