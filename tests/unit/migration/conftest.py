import os

import pytest


@pytest.fixture
def no_syncs(monkeypatch):
    """Skip the waits for the disk, which ``power_cuts`` models instead."""

    def fsync(descriptor):
        os.fstat(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)
