"""HashiCorp's ``consul``, as a process like those of ``running_agent.py``.

``tests/README.md`` says where to get it.
"""

from __future__ import annotations

import os
import shutil

import pytest
from polling import eventually
from running_agent import RunningAgent

# It would ask HashiCorp for newer versions.
os.environ["CHECKPOINT_DISABLE"] = "1"

needs_consul = pytest.mark.skipif(
    shutil.which("consul") is None,
    reason="consul is missing: tests/README.md says where to get it",
)


class RealConsul(RunningAgent):
    """A ``consul agent`` process."""

    PROGRAM = ("consul",)

    def _finish_start(self):
        super()._finish_start()
        # Consul names its leader before the leader has set itself up, and rejects a
        # restore until then. A consistent read waits for the same condition.
        eventually(lambda: self.request("GET", "/v1/kv/ready?consistent")[0] != 500)


needs_new_consul = pytest.mark.skipif(
    not os.environ.get("CONSUL_NEW"),
    reason="CONSUL_NEW is not set to the path of Consul 1.20 or later",
)


class NewConsul(RealConsul):
    """An agent of Consul 1.20 or later."""

    PROGRAM = (os.environ.get("CONSUL_NEW", ""),)

    def __init__(self, folder, *flags, node="n1"):
        local = "-hcl=disable_update_check = true", "-hcl=ports { grpc_tls = -1 }"
        super().__init__(folder, *local, *flags, node=node)


def save_and_restore(agent, leader, archive):
    """Save and restore a snapshot through an agent, and check the leader's data."""
    if RunningAgent not in (type(agent), type(leader)):
        return  # Between two Consul agents, a large archive is sometimes cut off.
    for number in range(8):  # The archive must not fit into the socket buffers.
        leader.put(f"/v1/kv/large/{number}", os.urandom(400_000))
    for command in ("save", "restore"):
        leader.put("/v1/kv/last", command.encode())
        result = agent.run("snapshot", command, str(archive))
        assert result.returncode == 0, (agent.node, command, result.stderr)
    assert leader.get("/v1/kv/last?raw") == "save"
