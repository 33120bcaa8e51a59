"""Run Terraform with its Consul provider against an agent."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

# conda-forge installs providers in PREFIX/plugins, next to PREFIX/bin.
PLUGINS = next(
    (
        plugins
        for directory in os.get_exec_path()
        if (plugins := Path(directory).parent / "plugins")
        .joinpath("registry.terraform.io/hashicorp/consul")
        .is_dir()
    ),
    None,
)
PLANS = Path(__file__).parents[1] / "data" / "terraform"

needs_provider = pytest.mark.skipif(
    PLUGINS is None or shutil.which("terraform") is None,
    reason="missing: terraform, terraform-provider-consul",
)


def initialize(plan, agent, directory, token=""):
    """Copy a plan into a directory, and return a function that runs Terraform there."""
    shutil.copy(PLANS / plan, directory)
    environ = os.environ | {
        "CHECKPOINT_DISABLE": "1",
        "CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}",
        "CONSUL_HTTP_TOKEN": token,
    }

    def terraform(*words):
        done = subprocess.run(
            ["terraform", *words, "-no-color"],
            cwd=directory,
            env=environ,
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    terraform("init", f"-plugin-dir={PLUGINS}")
    return terraform
