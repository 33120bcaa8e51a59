"""Time slices that count steps, so that a test does not depend on the CPU's speed."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest

from pyconsul.lib import timeslice


def limit_slices(monkeypatch: pytest.MonkeyPatch, steps: int = 1) -> None:
    """End each time slice after ``steps`` steps, however long they take."""
    ticks = itertools.count(step=timeslice.SLICE_S / (steps - 0.5))
    monkeypatch.setattr(timeslice, "time", SimpleNamespace(perf_counter=ticks.__next__))
