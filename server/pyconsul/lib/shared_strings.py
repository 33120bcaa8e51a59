"""Share one object between equal strings that occur often, such as tags."""

from __future__ import annotations

from pyconsul_support.bounded import memoize


@memoize()
def shared(text: str) -> str:
    """Return a cached string that equals ``text``."""
    return text
