"""The child's environment: sources over the parent's, then filters. Pure.

Order: parent (unless pristine), sources as given (later wins), then
``exec.env``: pristine, allowlist, denylist, custom.
"""

from __future__ import annotations

from fnmatch import fnmatchcase

from pyconsul_client.limits import Limit

from .naming import sanitized

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from .sources import Answer, Question, Source

    Variables = dict[bytes, bytes]


VARIABLE_BYTES_MAX = Limit(128 * 1024 - 1, "envconsul_variable_bytes")
"""A variable with its name, as Linux takes it; the command starts without it."""


class Filters:
    """What ``exec.env`` says; patterns are globs of names."""

    __slots__ = ("allow", "custom", "deny", "pristine")

    def __init__(
        self,
        *,
        pristine: bool = False,
        custom: Sequence[str] = (),
        allow: Sequence[str] = (),
        deny: Sequence[str] = (),
    ) -> None:
        self.pristine = pristine
        self.custom = custom
        self.allow = allow
        self.deny = deny

    def __call__(self, variables: Variables) -> Variables:
        """Return what is left of the variables, and the custom ones."""
        names = [] if self.pristine else list(variables)
        if self.allow:
            names = [name for name in names if _matches(name, self.allow)]
        if self.deny:
            names = [name for name in names if not _matches(name, self.deny)]
        kept = {name: variables[name] for name in names}
        for item in self.custom:
            name, _, value = item.partition("=")
            kept[encoded(name)] = encoded(value)
        return kept


def encoded(text: str) -> bytes:
    """Return a text of the command line or the agent as bytes."""
    return text.encode("utf-8", "surrogateescape")


def collect(
    sources: Sequence[Source],
    answers: Mapping[Question, Answer],
    *,
    sanitize: bool,
    upcase: bool,
    dropped: Callable[[str], None],
) -> Variables:
    """Return the variables of all sources; ``dropped`` hears of unusable names.

    An environment cannot hold an empty name, one with ``=``, or a NUL.
    """
    found: Variables = {}
    for source in sources:
        for name, value in source.variables(answers[source.question]):
            if upcase:
                name = name.upper()
            if sanitize:
                name = sanitized(name)
            key = encoded(name)
            if not key or b"=" in key or b"\0" in key:
                dropped(f"no variable can be named {name!r}")
            elif b"\0" in value:
                dropped(f"the value of {name!r} holds a NUL byte")
            else:
                found[key] = value
    return found


def passable(variables: Variables, dropped: Callable[[str], None]) -> Variables:
    """Return what a process can be given; one long value would stop its start."""
    kept: Variables = {}
    for name, value in variables.items():
        if VARIABLE_BYTES_MAX.is_below(len(name) + 1 + len(value)):
            text = name.decode("utf-8", "replace")
            dropped(f"the value of {text!r} is over {VARIABLE_BYTES_MAX} bytes")
        else:
            kept[name] = value
    return kept


def _matches(name: bytes, patterns: Sequence[str]) -> bool:
    text = name.decode("utf-8", "surrogateescape")
    return any(fnmatchcase(text, pattern) for pattern in patterns)
