"""Syntax validation of regular expressions that other programs will run."""

from __future__ import annotations

from pyconsul_client.formats.goregex import NoEngineError, RegexError, compile_regex


def pattern_problem(pattern: str) -> str:
    """Validate a Go regular expression and return the error message, if any.

    Returns ``""`` if the pattern is valid, or if no installed regex engine can check
    it.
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
