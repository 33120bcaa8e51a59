"""Log the ACL permission that a denied request lacked.

The log message includes a command that explains the denial.
"""

from __future__ import annotations

import logging
import shlex
import time
from typing import Final

from pyconsul.acl.authorizer import Authorizer
from pyconsul_support.bounded import BoundedDict

_log = logging.getLogger("acl")
REPEAT_AFTER_S: Final = 60.0
"""The minimum number of seconds between log messages for the same ACL denial.

Without this interval, a client that retries in a loop would flood the log.
"""
_END_CHARS: Final = 8192
"""A log entry keeps at most this many characters of each end of a long message."""
_logged_at = BoundedDict[int, float]()
"""The time at which each denial was last logged, by the hash of the denial."""


def explain_hint(permission: object) -> str:
    """Return a hint that is appended to the log message of an ACL denial.

    The hint has the CLI command that explains why the permission was denied.
    """
    text = str(permission)
    if len(text) > 2 * _END_CHARS:  # Quoting takes 10 ms for each megabyte.
        text = f"{text[:_END_CHARS]}...{text[-_END_CHARS:]}"
    command = f"pyconsul acl explain {shlex.quote(text)}"
    return f"for details, run with the same token: {command}"


def log_denial(authz: Authorizer, what: str, accessor: str = "") -> None:
    """Log the ACL permission that the authorizer ``authz`` last denied.

    ``what`` describes the denied request, and ``accessor`` is the accessor ID of its
    token. Nothing is logged if the same denial was logged recently.
    """
    missing = authz.last_denied
    if missing is None:
        return
    now = time.monotonic()
    key = hash((authz.serial, accessor, missing))
    if now - _logged_at.get(key, -REPEAT_AFTER_S) < REPEAT_AFTER_S:
        return
    _logged_at.put(key, now)
    _log.warning(
        "permission denied: %s missing=%s%s; %s",
        what,
        missing,
        f" accessorID={accessor}" if accessor else "",
        explain_hint(missing),
    )
