"""A health check passes where Consul's does, and never while its target is down."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from check_corpus.run import NAMESPACES, count_requests, observe

DATA = Path(__file__).parents[2] / "data" / "checks"
PROGRAM = [str(Path(sys.executable).with_name("pyconsul"))]


@pytest.fixture
def expected():
    if not shutil.which("unshare") or subprocess.call([*NAMESPACES, "true"]):
        pytest.skip("cannot create a network namespace")
    if not Path("/proc/net/if_inet6").exists():
        pytest.skip("no IPv6")
    statuses = json.loads((DATA / "consul-1.22.json").read_text())
    for file, status in (("passes", "passing"), ("fails", "critical")):
        for name in (DATA / f"{file}-only-here.txt").read_text().splitlines():
            assert statuses[name] != status
            statuses[name] = status
    return statuses


def differences(results, expected):
    assert results.keys() == expected.keys()
    return [
        (name, status, output)
        for name, (status, output) in results.items()
        if status != expected[name] or "internal error" in output
    ]


def test_each_target_has_its_recorded_status(expected):
    assert not differences(observe(PROGRAM, expected, 30), expected)


def test_no_twin_that_is_down_passes(expected):
    down = {n: "critical" if s == "passing" else s for n, s in expected.items()}
    assert not differences(observe(PROGRAM, down, 30, is_down=True), down)


@pytest.mark.usefixtures("expected")
@pytest.mark.parametrize("is_down", [False, True])
def test_only_the_recorded_targets_get_several_requests(is_down):
    recorded = json.loads((DATA / "requests.json").read_text())
    counts = count_requests(is_down=is_down)
    assert {name: count for name, count in counts.items() if count > 1} == {
        name: pair[is_down] for name, pair in recorded.items()
    }
