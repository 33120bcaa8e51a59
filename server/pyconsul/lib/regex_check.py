"""Syntax validation of regular expressions that other programs will run."""

from __future__ import annotations

from pyconsul_client.formats.goregex import NoEngineError, RegexError, compile_regex


def pattern_problem(pattern: str) -> str:
    """Return the error in a Go regular expression, or ``""`` if it is valid.

    The result is also ``""`` if no engine is installed that can check the pattern.
    """
    if not pattern:
        return ""
    try:
        compile_regex(pattern)
    except NoEngineError:
        return ""
    except RegexError as error:
        return str(error)
    return ""
