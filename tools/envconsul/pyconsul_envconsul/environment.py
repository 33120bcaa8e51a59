"""Build the child's environment variables. This module does no I/O.

The child inherits envconsul's own environment, unless ``pristine`` is set. The
variables of the configured sources, such as KV prefixes and services, are added in
order, so a later source overrides an earlier one. Finally, the ``exec.env`` settings
are applied in this order: ``pristine``, ``allowlist``, ``denylist`` and ``custom``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from pyconsul_support.limits import Limit

from .naming import sanitized

if TYPE_CHECKING:
    from pyconsul_toolkit.environ import EnvironmentFilter

    from .sources import QueryResult, Source, SourceQuery

    Variables = dict[bytes, bytes]


VARIABLE_BYTES_MAX = Limit(128 * 1024 - 1, "envconsul_variable_bytes")
"""Bytes in one variable, including its name (the Linux limit); a larger variable is an
error, and a running child keeps its environment.
"""


def filtered(variables: Variables, rules: EnvironmentFilter) -> Variables:
    """Return the variables that pass the ``exec.env`` rules, plus the custom ones."""
    if not any(rules):
        return variables
    texts = {_decoded(name): _decoded(value) for name, value in variables.items()}
    return {encoded(name): encoded(value) for name, value in rules(texts).items()}


def encoded(text: str) -> bytes:
    """Encode a string as UTF-8, restoring undecodable bytes from surrogates."""
    return text.encode("utf-8", "surrogateescape")


def collect(
    sources: Sequence[Source],
    results: Mapping[SourceQuery, QueryResult],
    *,
    sanitize: bool,
    upcase: bool,
    dropped: Callable[[str], None],
) -> Variables:
    """Return the environment variables that ``sources`` derive from query ``results``.

    If ``upcase`` is true, names are converted to upper case. If ``sanitize`` is true,
    invalid characters in names are replaced with underscores.

    A key whose format gives an empty name has no variable, which ``dropped`` reports.
    """
    variables: Variables = {}
    for source in sources:
        for name, value in source.variables(results[source.query]):
            if upcase:
                name = name.upper()
            if sanitize:
                name = sanitized(name)
            if name:
                variables[encoded(name)] = value
            else:
                dropped("a format gives an empty name, so that variable is skipped")
    return variables


def defect_of(variables: Variables) -> str:
    """Return why no process can have one of the variables, or ``""``."""
    for name, value in variables.items():
        if b"=" in name or b"\0" in name:
            reason = "has an invalid name; use -sanitize, or"
        elif b"\0" in value:
            reason = "has a NUL byte; correct its value, or"
        elif VARIABLE_BYTES_MAX.is_below(len(name) + 1 + len(value)):
            reason = f"is over {VARIABLE_BYTES_MAX} bytes; shorten it, or"
        else:
            continue
        return f"the variable {_decoded(name)!r} {reason} add it to -exec-env-denylist"
    return ""


def _decoded(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")
