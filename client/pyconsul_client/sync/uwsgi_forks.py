"""Support for uWSGI, which by default forks without telling Python."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def can_fork_unannounced() -> bool:
    """Return whether this process is the one from which uWSGI forks its workers."""
    uwsgi: Any = sys.modules.get("uwsgi")
    return hasattr(uwsgi, "mule_id") and uwsgi.worker_id() == uwsgi.mule_id() == 0


class _Hook:
    def __init__(self, *functions: Callable[[], object] | None) -> None:
        self._functions = functions

    def __call__(self) -> None:
        for function in filter(None, self._functions):
            function()


def call_in_workers(function: Callable[[], object]) -> None:
    """Make uWSGI call ``function`` in each new worker, before the existing hook."""
    if can_fork_unannounced():
        uwsgi: Any = sys.modules["uwsgi"]
        if not isinstance(existing := getattr(uwsgi, "post_fork_hook", None), _Hook):
            uwsgi.post_fork_hook = _Hook(function, existing)
