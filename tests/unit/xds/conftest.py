"""Fake servers whose clock is also the agent's wall clock."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from xds_fakes import Servers

from pyconsul.agent.mesh import leaf_certs


@pytest.fixture
def servers(monkeypatch: pytest.MonkeyPatch) -> Servers:
    async def call_directly(function, *args):
        return function(*args)

    found = Servers()
    monkeypatch.setattr(asyncio, "to_thread", call_directly)
    monkeypatch.setattr(leaf_certs, "_make_request", lambda uri, names: ("key", uri))
    monkeypatch.setattr(leaf_certs, "time", SimpleNamespace(time_ns=found.now))
    return found
