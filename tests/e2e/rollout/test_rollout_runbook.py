"""The runbook's incidents, and the upgrade of a fleet from earlier releases."""

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from deployment.releases import RELEASES
from rollouts.incidents import INCIDENTS, PREFIX_BLOCK, Stage
from scale import soak_only

PACKAGES = "client", "support", "tools/toolkit", "tools/envconsul", "tools/template"
READS = {
    "envconsul": PREFIX_BLOCK,
    "template": {"env_template": {"MODE": {"contents": '{{ key "app/MODE" }}'}}},
}


@pytest.fixture
def stage(agent, tmp_path):
    with closing(Stage(agent, tmp_path)) as stage:
        yield stage


@pytest.fixture
def older_release(tmp_path, release):
    """Return the start of a command that runs that release's code, from Git."""
    root = Path(__file__).parents[3]
    argv = "git", "-C", root, "archive", "--prefix=older/", RELEASES[release], *PACKAGES
    archive = subprocess.run(argv, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("the Git history lacks the previous release")
    subprocess.run(("tar", "x"), input=archive.stdout, cwd=tmp_path, check=True)
    path = ":".join(str(tmp_path / "older" / name) for name in PACKAGES)
    return "env", f"PYTHONPATH={path}"


@pytest.mark.parametrize("incident", INCIDENTS)
def test_an_incident_is_repaired(stage, incident):
    incident(stage)


@pytest.mark.parametrize(
    ("tool", "release"),
    [
        ("envconsul", "0.3"),
        ("template", "0.4"),
        pytest.param("envconsul", "0.4", marks=soak_only()),
        pytest.param("template", "0.3", marks=soak_only()),
    ],
)
def test_a_fleet_is_upgraded_during_a_failed_rollout(
    agent, stage, older_release, tool, release
):
    program = sys.executable, "-c", f"from pyconsul_{tool}.cli import main; main()"
    settings = {"reads": READS[tool], "promote": "manual"}
    stage.start("a", "b", program=(*older_release, *program), **settings)
    stage.sync("crash")
    stage.rollout("wait", 2)
    stage.hosts["b"].end()
    stage.start("b", program=program, **settings)
    assert ("Health" in stage.records()["a"]) == (release != "0.3")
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
