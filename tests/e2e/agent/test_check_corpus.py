"""A health check passes wherever Consul's does."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from check_corpus.run import NAMESPACES, observe

DATA = Path(__file__).parents[2] / "data" / "checks"


def test_each_target_has_its_recorded_status():
    if not shutil.which("unshare") or subprocess.call([*NAMESPACES, "true"]):
        pytest.skip("cannot create a network namespace")
    if not Path("/proc/net/if_inet6").exists():
        pytest.skip("no IPv6")
    expected = json.loads((DATA / "consul-1.22.json").read_text())
    for name in (DATA / "passes-only-here.txt").read_text().splitlines():
        assert expected[name] != "passing"
        expected[name] = "passing"
    results = observe([str(Path(sys.executable).with_name("pyconsul"))], expected, 30)
    assert results.keys() == expected.keys()
    assert not [
        (name, status, output)
        for name, (status, output) in results.items()
        if status != expected[name] or "internal error" in output
    ]
