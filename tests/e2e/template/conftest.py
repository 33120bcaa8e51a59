"""Start the template tool against the agent."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from running_agent import RunningAgent
from template_process import Start, starter


@pytest.fixture
def start(tmp_path: Path, agent: RunningAgent) -> Iterator[Start]:
    """Start the daemon against the agent; it is stopped afterwards."""
    yield from starter(tmp_path, agent.ports["http"])
