"""How all tests start the project's programs, and what none depends on."""

from __future__ import annotations

import atexit
import gc
import os
import shutil
import signal
import sys
import tempfile
from unittest.mock import Mock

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

# Many tests put a Unix socket into tmp_path, and its path has at most 103 bytes.
if len(tempfile.gettempdir()) > 20 and "PYTEST_DEBUG_TEMPROOT" not in os.environ:
    _short = os.environ["PYTEST_DEBUG_TEMPROOT"] = tempfile.mkdtemp(dir="/tmp")
    _pid = os.getpid()
    atexit.register(lambda: os.getpid() == _pid and shutil.rmtree(_short, True))

# Collection creates millions of objects that stay alive. See pytest_collection_finish.
gc.set_threshold(500_000, 100, 100)
gc.unfreeze = _unfreeze = Mock(wraps=gc.unfreeze)

pytest_plugins = ["file_times", "log_check", "scale", "strict_skips"]

# How long an example takes is a matter of what else the machine does.
settings.register_profile(
    "any machine", deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("any machine")
settings.register_profile("quick", settings.default, max_examples=25, derandomize=True)


@pytest.hookimpl(trylast=True)
def pytest_configure(config: pytest.Config) -> None:
    """Select the quick tests if the command line has neither a path nor ``-m``."""
    if config.args_source is config.ArgsSource.TESTPATHS and not config.option.markexpr:
        config.option.markexpr = "not long"
    if not config.pluginmanager.get_plugin("scale").is_thorough():
        settings.load_profile("quick")
        # Hypothesis would parse every imported module for constants to draw, so its
        # examples would also depend on the selection and the order of the tests.
        if providers := sys.modules.get("hypothesis.internal.conjecture.providers"):
            providers.is_local_module_file = lambda _: False


def pytest_collection_finish() -> None:
    """Keep the garbage collector from scanning the collected tests again and again."""
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)


def pytest_runtest_setup() -> None:
    """Freeze the collected tests again after a stopped agent has unfrozen them."""
    if _unfreeze.called:
        _unfreeze.reset_mock()
        gc.freeze()
