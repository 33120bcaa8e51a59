"""Decide whether a handler's arguments can safely be joined for the shell. No I/O.

Consul joins them with spaces, which splits quoted arguments (observed: Consul 1.10.11
``consul watch``). pyconsul joins them only if that preserves the argument boundaries.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence


def joining_splits_arguments(words: Sequence[str]) -> bool:
    """Return whether joining the arguments for a shell would change their boundaries.

    If one argument opens a quote and a later one closes it, the user meant them to be
    joined. If a quote is never closed, they cannot be joined.
    """
    if len(words) < 2:
        return False
    if _split(" ".join(words)) is None:
        return True
    return any(len(found) != 1 for word in words if (found := _split(word)) is not None)


def _split(text: str) -> list[str] | None:
    try:
        return shlex.split(text)
    except ValueError:
        return None
