"""Recover the environment that a tool was started with, to pass to its child.

In the C locale, Python sets ``LC_CTYPE`` before any application code runs (PEP 538).
The child must not inherit that added variable.
"""

from __future__ import annotations

import os

_NAME = b"LC_CTYPE"
_COERCED = (b"C.UTF-8", b"C.utf8", b"UTF-8")


def inherited_environment() -> dict[bytes, bytes]:
    """Return this process's environment without an ``LC_CTYPE`` added by Python."""
    found = dict(os.environb)
    if found.get(_NAME) not in _COERCED or found.get(b"LC_ALL"):
        return found
    try:
        with open("/proc/self/environ", "rb") as file:
            given = file.read()
    except OSError:
        return found  # Without /proc, the original environment is unknown.
    if not any(item.startswith(_NAME + b"=") for item in given.split(b"\0")):
        del found[_NAME]
    return found
