"""How all tests start the project's programs, and what none depends on."""

from __future__ import annotations

import gc
import os
import signal
import sys

import programs
import pytest
from hypothesis import HealthCheck, settings

# Without bytecode every worker, and every program a test starts, would compile all
# that it imports.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# A shell without job control has what runs in the background ignore it, and
# processes inherit that: tests that interrupt programs would wait for ever.
signal.signal(signal.SIGINT, signal.default_int_handler)

programs.install()

pytest_plugins = ["log_check"]

# How long an example takes is a matter of what else the machine does.
settings.register_profile(
    "any machine", deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("any machine")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark seeds, so that ``make test`` and ``make lowest`` each run half of them."""
    for item in items:
        seed = getattr(getattr(item, "callspec", None), "params", {}).get("seed")
        if isinstance(seed, int) and item.nodeid.startswith("tests/unit/"):
            item.add_marker("odd_seed" if seed % 2 else "even_seed")


def pytest_collection_finish() -> None:
    """Keep the garbage collector from scanning the collected tests again and again."""
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)
