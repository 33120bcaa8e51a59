"""Pytest fixtures, enabled with ``pytest_plugins = ["pyconsul.testing.plugin"]``.

``consul_agent`` and ``consul_cluster`` are created for each test and run in a thread.
``consul_child_agent`` and ``consul_child_cluster`` are also created for each test, but
run each agent in a child process. ``consul_any_agent`` repeats a test with a leader,
a follower and a client agent. ``consul_session_agent`` is shared by all tests, so the
tests must use distinct names for their keys and services.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from pyconsul.testing.children import prepare
from pyconsul.testing.handles import KINDS, Agent, Cluster
from pyconsul.testing.harness import run_agent, run_cluster

_CHILDREN = frozenset(("consul_child_agent", "consul_child_cluster"))


def pytest_collection_finish(session: pytest.Session) -> None:
    """Start the fork server early if a collected test uses a child process fixture."""
    for item in session.items:
        if isinstance(item, pytest.Function) and _CHILDREN & {*item.fixturenames}:
            if not session.config.option.collectonly:
                prepare()
            return


@pytest.fixture
def consul_agent() -> Iterator[Agent]:
    """Provide a new agent for each test, running in a thread."""
    with run_agent() as agent:
        yield agent


@pytest.fixture
def consul_child_agent() -> Iterator[Agent]:
    """Provide a new agent for each test, running in a child process."""
    with run_agent(process=True) as agent:
        yield agent


@pytest.fixture(scope="session")
def consul_session_agent() -> Iterator[Agent]:
    """Provide one agent that all tests share, running in a thread."""
    with run_agent() as agent:
        yield agent


@pytest.fixture
def consul_cluster() -> Iterator[Cluster]:
    """Provide a new three-server cluster for each test, running in a thread."""
    with run_cluster() as cluster:
        yield cluster


@pytest.fixture
def consul_child_cluster() -> Iterator[Cluster]:
    """Provide each test with a new three-server cluster of child processes."""
    with run_cluster(process=True) as cluster:
        yield cluster


@pytest.fixture(params=KINDS)
def consul_any_agent(request: pytest.FixtureRequest) -> Iterator[Agent]:
    """Run a test three times: with a leader, a follower and a client agent."""
    with run_cluster(servers=3, clients=1) as cluster:
        yield cluster.agent(request.param)
