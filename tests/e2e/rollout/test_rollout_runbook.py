"""The runbook's incidents, and the upgrade of a fleet from pyconsul 0.3."""

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from rollout_incidents import INCIDENTS, Stage

RELEASE_0_3 = "b698270b"
PACKAGES = "client", "support", "tools/toolkit", "tools/envconsul"


@pytest.fixture
def stage(agent, tmp_path):
    with closing(Stage(agent, tmp_path)) as stage:
        yield stage


@pytest.fixture
def older_envconsul(tmp_path):
    """Return the command line of that release's envconsul, from the Git history."""
    root = Path(__file__).parents[3]
    argv = "git", "-C", root, "archive", "--prefix=older/", RELEASE_0_3, *PACKAGES
    archive = subprocess.run(argv, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("the Git history lacks the previous release")
    subprocess.run(("tar", "x"), input=archive.stdout, cwd=tmp_path, check=True)
    path = ":".join(str(tmp_path / "older" / name) for name in PACKAGES)
    return "env", f"PYTHONPATH={path}", sys.executable, "-m", "pyconsul_envconsul.cli"


@pytest.mark.parametrize("incident", INCIDENTS)
def test_an_incident_is_repaired(stage, incident):
    incident(stage)


def test_a_fleet_is_upgraded_during_a_failed_rollout(agent, stage, older_envconsul):
    stage.start("a", "b", program=older_envconsul, promote="manual")
    stage.sync("crash")
    stage.rollout("wait", 2)
    stage.hosts["b"].end()
    stage.start("b", promote="manual")
    assert [name for name, each in stage.records().items() if "Health" in each] == ["b"]
    stage.run(stage.next_command(2))
    stage.until_all_run("one")
    assert (stage.ran("a") + stage.ran("b")).count("crash") == 1

    # The older host takes part in a trial, follows a release, and keeps its record.
    stage.sync("two")
    stage.until_ledger('"Awaits":"promotion"')
    assert sorted(stage.ran(name)[-1] for name in "ab") == ["one", "two"]
    stage.sync("three")
    stage.rollout("release")
    stage.until_all_run("three")
    stage.sync("crash")
    stage.rollout("wait", 2)
    assert (stage.ran("a") + stage.ran("b")).count("crash") == 2
    status = json.loads(stage.rollout("status -format=json", 2))
    assert status["LastRelease"]["Command"] == "release"

    # The monitors still find the failure when no host is left.
    stage.close()
    checks = json.loads(agent.run("doctor", "-format=json").stdout)["Checks"]
    assert "has failed" in checks["rollouts"]["Findings"][0]["Message"]
