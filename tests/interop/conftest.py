"""Interop tests use the agents of the end-to-end tests."""

from __future__ import annotations

import importlib.util
import sys
from pathlib import Path

import pytest
from real_kubernetes import api_server

_PATH = Path(__file__).parent.parent / "e2e" / "conftest.py"
# That file imports its neighbours, which pytest finds only if it also runs tests/e2e.
sys.path.append(str(_PATH.parent))
_SPEC = importlib.util.spec_from_file_location("pyconsul_e2e_fixtures", _PATH)
assert _SPEC is not None
assert _SPEC.loader is not None
_MODULE = importlib.util.module_from_spec(_SPEC)
sys.modules[_SPEC.name] = _MODULE
_SPEC.loader.exec_module(_MODULE)

agents = _MODULE.agents
agent = _MODULE.agent


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory):
    with api_server(tmp_path_factory.mktemp("kubernetes")) as api:
        yield api
