"""The pacer bounds the young generation, and collects everything only after growth."""

import asyncio
import contextlib
import gc
import sys
import weakref

import pytest

from pyconsul.lib import garbage
from pyconsul.lib.garbage import CollectionPacer

pytestmark = pytest.mark.skipif(
    not gc.get_threshold()[2], reason="the collector is incremental"
)
THRESHOLDS = (2000, 1, 3)


class Cycle:
    def __init__(self):
        self.me = self


@contextlib.contextmanager
def pacer():
    before = gc.get_threshold()
    gc.set_threshold(*THRESHOLDS)
    try:
        with contextlib.closing(CollectionPacer()) as running:
            yield running
        assert gc.get_threshold() == THRESHOLDS
    finally:
        gc.set_threshold(*before)


def replace_objects(objects):
    for at in range(len(objects)):
        objects[at] = [at]


def test_objects_that_replace_others_do_not_accumulate(monkeypatch):
    monkeypatch.setattr(garbage, "_CHECK_S", 0)
    monkeypatch.setattr(garbage, "_BUSY_S", 0)
    objects = [[] for _ in range(20_000)]

    async def young_after_a_check():
        replace_objects(objects)
        assert len(gc.get_objects(0)) > 15_000  # CPython has not counted them.
        for _ in range(2):  # The pacer's timer is due in every iteration.
            await asyncio.sleep(0)
        return len(gc.get_objects(0))

    async def run():
        with pacer():
            for _ in range(THRESHOLDS[2] + 1):  # The first check measures the heap.
                gc.collect(1)
            assert await young_after_a_check() < THRESHOLDS[0]
            assert await young_after_a_check() < THRESHOLDS[0]
            with garbage.collection_paused():
                assert await young_after_a_check() > 15_000

    asyncio.run(run())


@pytest.mark.parametrize(
    ("sizes", "is_freed"),
    [
        ([100, 110, 124], False),
        ([100, 110, 126], True),
        ([100, 50, 70], True),
        ([0, 0], True),
    ],
)
def test_an_old_cycle_is_freed_once_the_heap_has_grown(sizes, is_freed, monkeypatch):
    heap = sizes[:1]
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: heap[-1])

    async def run():
        with pacer() as running:
            cycle = Cycle()
            gc.collect(1)
            reference = weakref.ref(cycle)
            del cycle
            for size in sizes[1:]:
                assert reference() is not None
                heap.append(size)
                for _ in range(THRESHOLDS[2] + 1):
                    gc.collect(1)
                running.collect_if_due()
            return reference() is None

    assert asyncio.run(run()) == is_freed
