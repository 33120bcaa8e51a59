"""Restore a state store from a snapshot."""

from __future__ import annotations

from pyconsul.state.store import StateStore


def restored(state):
    store = StateStore()
    store.restore([state])
    return store
