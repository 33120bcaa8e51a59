"""Consul's commands ask our agent, and ours ask Consul's: the recorded answers.

Text, exit status and what the agent has afterwards are those of the conformance kit.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from real_consul import needs_consul
from scale import soak_only

pytestmark = [pytest.mark.interop, needs_consul]

TESTS = Path(__file__).parent.parent
# The commands that call an agent. The first group has formats beyond the HTTP API.
AREAS = [
    "event exec lock snapshot",
    pytest.param(
        "catalog config kv maint members operator services watch", marks=soak_only()
    ),
]


@pytest.mark.timeout(400)
@pytest.mark.parametrize("part", ["server", "command"])
@pytest.mark.parametrize("areas", AREAS)
def test_commands_and_agents_understand_each_other(part: str, areas: str) -> None:
    command = [sys.executable, str(TESTS / "run_conformance.py"), f"--consul={part}"]
    command += [f"--area=cli-{area}" for area in areas.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
