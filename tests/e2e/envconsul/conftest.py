"""Start envconsul against the agent."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from envconsul_process import Start, starter


@pytest.fixture
def start(tmp_path: Path, agent: Any) -> Iterator[Start]:
    """Start envconsul against the agent; it is stopped afterwards."""
    yield from starter(tmp_path, agent)
