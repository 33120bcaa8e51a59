"""Run ``pyconsul`` in a test's directory, against an agent that can be Consul."""

from __future__ import annotations

import os
import subprocess
import sys


def start_pyconsul(agent, folder, *words, **options):
    """Start a command whose state files, such as undo records, are in ``folder``."""
    address = f"127.0.0.1:{agent.ports['http']}"
    return subprocess.Popen(
        [sys.executable, "-m", "pyconsul.cli.main", *words],
        cwd=folder,
        env=os.environ | {"CONSUL_HTTP_ADDR": address, "XDG_STATE_HOME": str(folder)},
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
