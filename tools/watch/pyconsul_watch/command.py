"""Decide whether a handler's arguments can safely be joined for the shell. No I/O.

Consul joins them with spaces, which splits quoted arguments (observed: Consul 1.10.11
``consul watch``). pyconsul joins them only if that preserves the argument boundaries.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_support.platform import shell


def joining_splits_arguments(words: Sequence[str]) -> bool:
    """Return whether joining the arguments with spaces would change their meaning to a
    shell.

    The result is true if the shell would split an argument, such as ``a b``, or if a
    quote is never closed. A quote that opens in one argument and closes in a later one
    is accepted, because it shows that the user expects the arguments to be joined.
    """
    if len(words) < 2:
        return False
    if _split(" ".join(words)) is None:
        return True
    return any(len(parts) != 1 for word in words if (parts := _split(word)) is not None)


def _split(text: str) -> list[str] | None:
    try:
        return shell.split(text)
    except ValueError:
        return None
