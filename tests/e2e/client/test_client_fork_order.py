"""A view restarts in a forked child only after Python has reset its own locks."""

import subprocess
import sys

from pyconsul.testing import run_agent

SCRIPT = """
import os, signal, sys, time
from pyconsul_client import SyncClient

client = SyncClient(sys.argv[1])
# The view connects during this delay, before the hooks of later imports run.
os.register_at_fork(after_in_child=lambda: time.sleep(0.5))
client.view(client.queries.kv_key("a"), str).wait_ready(timeout=30)
if not (child := os.fork()):
    signal.alarm(15)
    client.kv.put("a", "from the child")
    os._exit(0)
sys.exit(os.waitpid(child, 0)[1] != 0)
"""


def test_a_child_can_resolve_the_name_of_its_agent():
    with run_agent() as agent:
        address = f"localhost:{agent.ports['http']}"
        subprocess.run([sys.executable, "-c", SCRIPT, address], check=True, timeout=60)
        assert agent.request("GET", "/v1/kv/a?raw") == "from the child"
