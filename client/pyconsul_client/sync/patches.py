"""Finds gevent's patches, and the functions that they have replaced.

gunicorn can patch after this module is imported, so each call looks for gevent again.
"""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any


def active_gevent() -> Any:
    """Return gevent if it has patched this process, or else ``None``."""
    # Another thread can be in the middle of importing the module.
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_anything_patched", None)
    return sys.modules["gevent"] if is_patched and is_patched() else None


def unpatched(module: ModuleType, name: str) -> Any:
    """Return a function of the standard library as it was before gevent's patches."""
    function = getattr(module, name)
    if gevent := active_gevent():
        return gevent.monkey.get_original(module.__name__, name)
    return function
