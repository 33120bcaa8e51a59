"""Consul's commands ask our agent, and ours ask Consul's: the recorded answers.

Text, exit status and what the agent has afterwards are those of the conformance kit.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from real_consul import needs_consul

pytestmark = [pytest.mark.interop, needs_consul]

TESTS = Path(__file__).parent.parent
# Those that ask an agent.
AREAS = (
    "catalog config event exec kv lock maint members operator services snapshot watch"
)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("part", ["server", "command"])
def test_commands_and_agents_understand_each_other(part: str) -> None:
    command = [sys.executable, str(TESTS / "run_conformance.py"), f"--consul={part}"]
    command += [f"--area=cli-{area}" for area in AREAS.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
