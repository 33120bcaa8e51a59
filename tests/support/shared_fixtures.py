"""Fixtures that a test file selects by importing them.

Each is registered under the name that the tests use, such as ``anyio_backend``.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from certificates import server_files
from running_agent import RunningAgent
from secured_agent import SecuredAgent
from template_process import Start, starter

from pyconsul.net.tls import TlsFiles
from pyconsul.testing import Agent, run_agent


@pytest.fixture(name="anyio_backend")
def asyncio_only():
    return "asyncio"


@pytest.fixture(name="anyio_backend", params=["asyncio", "trio"])
def asyncio_and_trio(request):
    return request.param


@pytest.fixture(name="files", scope="module")
def server_tls_files(tmp_path_factory: pytest.TempPathFactory) -> TlsFiles:
    return server_files(tmp_path_factory.mktemp("tls"), "dc1")[0]


@pytest.fixture(name="agent", scope="module")
def agent_per_module() -> Iterator[Agent]:
    with run_agent() as agent:
        yield agent


@pytest.fixture(name="agent")
def secured_dev_agent(agents):
    return agents("-dev", kind=SecuredAgent)


@pytest.fixture(name="start")
def start_template_without_agent(tmp_path):
    yield from starter(tmp_path)


@pytest.fixture(name="start")
def start_template_with_key(tmp_path: Path, agent: RunningAgent) -> Iterator[Start]:
    """Start the daemon against the agent; it is stopped afterwards."""
    agent.put("/v1/kv/a", b"1")
    yield from starter(tmp_path, agent.ports["http"])
