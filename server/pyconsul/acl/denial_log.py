"""The log hears which right a refused request lacked, and how to ask why."""

from __future__ import annotations

import logging
import shlex
import time
from typing import Final

from pyconsul.acl.authorizer import Authorizer

_log = logging.getLogger("acl")
AGAIN_S: Final = 60.0
"""How long the same refusal is not told again: clients try in a loop."""
_TOLD_MAX: Final = 1_000


def why(right: object) -> str:
    """Return the end of a log line that says how to find out more about a right."""
    command = f"pyconsul acl explain {shlex.quote(str(right))}"
    return f"to see why, with its token: {command}"


def tell(who: Authorizer, what: str, accessor: str = "") -> None:
    """Log the right that ``who`` lacked for ``what``, unless that was said just now."""
    missing = who.refused
    if missing is None:
        return
    now = time.monotonic()
    key = accessor, missing
    if now - who.told.get(key, -AGAIN_S) < AGAIN_S:
        return
    if len(who.told) >= _TOLD_MAX:
        who.told.clear()
    who.told[key] = now
    _log.warning(
        "permission denied: %s missing=%s%s; %s",
        what,
        missing,
        f" accessorID={accessor}" if accessor else "",
        why(missing),
    )
