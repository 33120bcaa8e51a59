"""Run ``pyconsul`` in a test's directory, against an agent that can be Consul."""

from __future__ import annotations

import os
import subprocess
import sys

from manual_policies import for_any_name, policy
from secured_agent import SecuredAgent

ALERTS = ("docs/how-to/use/alerts.md",)
SYNC = ("docs/how-to/tools/kv-sync.md",)
OPERATOR = ("docs/how-to/tools/rollouts.md", '"rollouts/"')


def start_pyconsul(agent, folder, *words, **options):
    """Start a command whose state files, such as undo records, are in ``folder``."""
    address = f"127.0.0.1:{agent.ports['http']}"
    environ = {"CONSUL_HTTP_ADDR": address, "XDG_STATE_HOME": str(folder)}
    if isinstance(agent, SecuredAgent):
        rules = policy(*(ALERTS if words[:2] == ("watch", "alerts") else OPERATOR))
        if words[:3] == ("kv", "sync", "-watch"):
            rules = policy(*SYNC)
        rules = for_any_name(for_any_name(rules), "write")
        environ["CONSUL_HTTP_TOKEN"] = agent.new_token(rules)
    return subprocess.Popen(
        [sys.executable, "-m", "pyconsul.cli.main", *words],
        cwd=folder,
        env=os.environ | environ,
        stdin=subprocess.DEVNULL,
        **options,
    )


def run_pyconsul(agent, folder, *words):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with start_pyconsul(agent, folder, *words, **pipes) as process:
        try:
            output = process.communicate(timeout=300)
        finally:
            process.kill()
    return subprocess.CompletedProcess(words, process.returncode, *output)
