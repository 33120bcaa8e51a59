"""The plugins of tests/support, in a parallel pytest run."""

import os
import subprocess
import sys
from pathlib import Path

from system_features import needs_proc

TESTS = Path(__file__).parents[1]
EXAMPLE = """
import pytest
from scale import scaled, soak_only

@pytest.fixture(scope="session")
def broken_teardown():
    yield
    raise RuntimeError

def test_unlisted(): pytest.skip("haproxy is not installed")
def test_optional(): pytest.skip("CONSUL_NEW is not set")

@pytest.mark.xfail
def test_known_fault(): assert False

@soak_only()
def test_soak(): assert False

def test_scale(broken_teardown): assert scaled(2, 100) == 6
"""


@needs_proc
def test_unlisted_skips_and_failed_teardowns_fail_the_run(tmp_path):
    (tmp_path / "test_a.py").write_text(EXAMPLE)
    (tmp_path / "test_b.py").write_text("import pytest; pytest.importorskip('absent')")
    plugins = ["-pxdist.plugin", "-pfile_times", "-pscale", "-pstrict_skips"]
    variables = {
        "PYTHONPATH": str(TESTS / "support"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    options = ["-n1", "--strict-skips", "--scale=3", f"--basetemp={tmp_path}/tmp"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *options],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 1, done.stderr
    assert "1 failed, 1 passed, 2 skipped, 1 xfailed, " in done.stdout
    assert "ERROR test_a.py::test_scale" in done.stdout
    assert "ERROR test_b.py" in done.stdout
    assert "FAILED test_a.py::test_unlisted" in done.stdout


@needs_proc
def test_the_shards_run_each_file_once_and_report_a_failure(tmp_path):
    (tmp_path / "test_a.py").write_text("def test_good(): pass")
    (tmp_path / "test_bb.py").write_text("def test_bad(): assert False")
    variables = {
        "PYTHONPATH": str(TESTS / "support"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    done = subprocess.run(
        [sys.executable, TESTS / "run_shards.py", "2", "-pfile_times"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 1, done.stderr
    assert done.stdout.count("\n1 passed in") == done.stdout.count("\n1 failed in") == 1


def test_every_test_file_belongs_to_a_stage_of_ci():
    directories = {
        path.relative_to(TESTS).parts[0] for path in TESTS.rglob("test_*.py")
    }
    assert directories <= {
        "unit",
        "simulation",
        "e2e",
        "interop",
        "deployment",
        "windows",
    }


def test_the_patterns_of_make_lowest_match_files():
    for line in (TESTS / "lowest.txt").read_text().splitlines():
        assert not line.startswith("tests") or any(TESTS.parent.glob(line)), line
