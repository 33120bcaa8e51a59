"""Make the unit tests independent of the machine's speed and of their order."""

import itertools
import logging
import resource
from types import SimpleNamespace

import pytest
from slice_clock import limit_slices

from pyconsul.testing import handles
from pyconsul_support.platform.host import raise_open_files_limit

PATIENCE_S = 90.0
READING_S = 0.000_01
BUDGET_CLOCKS = (
    "pyconsul.lib.filter_cost.thread_time",
    "pyconsul.lib.request_queue.perf_counter",
    "pyconsul.ui.kv.search.thread_time",
    "pyconsul.ui.kv.history.thread_time",
    "pyconsul.ui.refresh_budget.process_time",
)


@pytest.fixture(scope="module", autouse=True)
def _isolated():
    root = logging.getLogger()
    handlers, level = set(root.handlers), root.level
    with pytest.MonkeyPatch.context() as patch:
        count_steps_instead_of_time(patch)
        patch.setattr(handles, "START_S", PATIENCE_S)
        patch.setattr(handles.Agent.wait_for, "__defaults__", (bool, PATIENCE_S))
        yield
    # A tool's main() configures the root logger.
    root.setLevel(level)
    for handler in set(root.handlers) - handlers:
        root.removeHandler(handler)


@pytest.fixture(scope="module", autouse=True)
def _enough_descriptors():
    """Some tests hold both ends of hundreds of connections, and macOS allows 256."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    raise_open_files_limit(1024)
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def count_steps_instead_of_time(patch):
    """Otherwise a pause of a few milliseconds would defer or reject a request."""
    read = itertools.count(1, READING_S).__next__
    limit_slices(patch, 100)
    for clock in BUDGET_CLOCKS:
        patch.setattr(clock, read)
    clocks = SimpleNamespace(perf_counter=read, thread_time=read)
    patch.setattr("pyconsul.calls.views.selection.time", clocks)
