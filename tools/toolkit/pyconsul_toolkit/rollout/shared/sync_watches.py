"""The sessions by which a revert finds each ``kv sync -watch`` that could undo it.

A session's name has the prefix, and its index at the last complete run. A key inside
the prefix would reach the applications, and one outside would outlive a killed sync.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

_NAME = re.compile(r"kv sync -watch at ([0-9]{1,20}) of (.*)", re.DOTALL)


def session_name(prefix: str, index: int) -> str:
    """Return the name for a sync that has compared the keys as of ``index``."""
    return f"kv sync -watch at {index} of {prefix}"


def lagging_watch(
    sessions: Iterable[tuple[str, str]], keys: Sequence[str], index: int
) -> str:
    """Describe a sync that has not compared ``keys`` since ``index``, or return ``""``.

    ``sessions`` has the name and the node of each session.
    """
    for name, node in sessions:
        found = _NAME.fullmatch(name)
        if found is None or int(found[1]) > index:
            continue
        if any(key.startswith(found[2]) for key in keys):
            return f"'pyconsul kv sync -watch' of \"{found[2] or '/'}\" on node {node}"
    return ""
