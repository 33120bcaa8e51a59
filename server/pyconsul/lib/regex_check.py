"""Regular expressions that others run: what is wrong with them, if anything."""

from __future__ import annotations

from pyconsul_client.formats.goregex import NoEngineError, RegexError, compile_regex


def pattern_problem(pattern: str) -> str:
    """Return what is wrong with Go's syntax, ``""`` if nothing is, or nobody knows."""
    if not pattern:
        return ""
    try:
        compile_regex(pattern)
    except NoEngineError:
        return ""
    except RegexError as error:
        return str(error)
    return ""
