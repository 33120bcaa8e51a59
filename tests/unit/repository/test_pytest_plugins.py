"""The plugins of tests/support, in a parallel pytest run."""

import os
import subprocess
import sys
from pathlib import Path

import run_conformance
import run_fast
from file_times import QUICK, is_in_part
from system_features import needs_proc

TESTS = Path(__file__).parents[2]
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
        "smoke",
        "e2e",
        "interop",
        "deployment",
        "windows",
    }


def test_the_patterns_of_make_lowest_match_files():
    for line in (TESTS / "lowest.txt").read_text().splitlines():
        assert not line.startswith("tests") or any(TESTS.parent.glob(line)), line


def test_make_test_has_each_directory_and_the_rest_has_all_other_files():
    root = TESTS.parent
    paths = (path for top in QUICK for path in (root / top).rglob("test_*.py"))
    names = {str(path.relative_to(root)) for path in paths} | {"tests/unit/test_new.py"}
    fast = {name for name in names if is_in_part(name, "fast")}
    assert {name for name in names if is_in_part(name, "rest")} == names - fast
    assert set(map(os.path.dirname, fast)) == set(map(os.path.dirname, names))
    always = {"test_new.py", "test_layering.py", "test_four_uses.py"}
    assert always <= set(map(os.path.basename, fast))
    for name in run_conformance.FAST:
        assert (run_conformance.CASES / f"{name}.json").exists()


def test_the_total_of_make_test_counts_errors_and_crashes():
    results = [
        (0, "3 passed, 1 skipped, 9 deselected in 61.20s (0:01:01)\n"),
        (1, "FAILED a\n1 failed, 2 passed, 2 errors in 0.10s\n"),
        (0, "5 passed, 0 failed\n"),
        (-9, ""),
    ]
    *report, total, hint = run_fast.summary(results, 62).splitlines()
    assert (report, total) == (
        ["FAILED a", ""],
        "10 passed, 4 failed, 1 skipped in 62s",
    )
    assert "make test-full" in hint


@needs_proc
def test_make_test_skips_only_for_a_missing_third_party_package(tmp_path):
    (tmp_path / "test_a.py").write_text("import absent.part")
    (tmp_path / "test_b.py").write_text(
        "def test_late(): import absent\ndef test_own(): import pyconsul_absent"
    )
    variables = {
        "PYTHONPATH": str(TESTS / "support"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    done = subprocess.run(
        [sys.executable, "-mpytest", "-pfile_times", "-pstrict_skips", "--part=fast"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
    )
    assert "1 failed, 2 skipped" in done.stdout
