"""Terraform's Consul provider reads back the config entries that it wrote."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from foreign import needs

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
PLAN = Path(__file__).parents[1] / "data" / "terraform" / "config_entries.tf"

pytestmark = [
    pytest.mark.interop,
    needs("terraform"),
    pytest.mark.skipif(PLUGINS is None, reason="missing: terraform-provider-consul"),
]


def test_the_second_plan_has_no_changes(agent, tmp_path):
    shutil.copy(PLAN, tmp_path)
    environ = os.environ | {
        "CHECKPOINT_DISABLE": "1",
        "CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}",
    }

    def terraform(*words):
        done = subprocess.run(
            ["terraform", *words, "-no-color"],
            cwd=tmp_path,
            env=environ,
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    terraform("init", f"-plugin-dir={PLUGINS}")
    terraform("apply", "-auto-approve")
    assert agent.get("/v1/config/service-defaults/api")["MaxInboundConnections"] == 100
    assert "No changes" in terraform("plan", "-detailed-exitcode")
