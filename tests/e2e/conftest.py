"""Real agents on free ports, stopped when a test ends."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from replicate_world import places, world
from running_agent import RunningAgent, free_port
from secured_agent import TOOL_PAGES, SecuredAgent, tool_rules

__all__ = ["RunningAgent", "agent", "agents", "free_port", "places", "world"]


@pytest.fixture
def agents(tmp_path: Path) -> Iterator[Callable[..., RunningAgent]]:
    """Start agents with the flags given; all are stopped afterwards."""
    running: list[RunningAgent] = []

    def start(
        *flags: str, node: str = "n1", kind: type[RunningAgent] = RunningAgent
    ) -> RunningAgent:
        agent = kind(tmp_path, *flags, node=node)
        running.append(agent)
        return agent

    yield start
    for agent in running:
        agent.stop(signal.SIGKILL if os.name == "nt" else signal.SIGTERM)


@pytest.fixture
def agent(agents, request, monkeypatch) -> RunningAgent:
    """A ``-dev`` agent, which denies by default in the directory of a tool.

    There, ``CONSUL_HTTP_TOKEN`` has the policy that the tool's page prints. The marker
    ``grants`` adds the permissions that the manual names for an optional feature, and
    ``open_agent`` disables ACLs.
    """
    tool = request.path.parent.name
    if tool not in TOOL_PAGES or request.node.get_closest_marker("open_agent"):
        return agents("-dev")
    secured = agents("-dev", kind=SecuredAgent)
    grants = [one for mark in request.node.iter_markers("grants") for one in mark.args]
    token = secured.new_token(tool_rules(tool, *grants))
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", token)
    return secured
