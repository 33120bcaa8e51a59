"""Run the commands of the upgrade guide, and the upgrade demo."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from cluster import Namespaces
from scale import soak_only
from typed_docs import ROOT, blocks, script, typed


@pytest.mark.skipif(not Namespaces.possible(), reason="needs network namespaces")
def test_the_upgrade_guide(tmp_path):
    text = "".join(script(blocks("docs/how-to/operate/upgrade.md")))
    done = typed(tmp_path, text + "pyconsul operator upgrade check")
    assert done.returncode == 0, (done.stdout, done.stderr)
    before, _, after = done.stdout.partition("\nhello\n")
    assert "Status: idle" in before
    peers = re.findall(r"^(s\d) .* (true|false) +3$", before, re.MULTILINE)
    assert dict(peers) == {f"s{n}": str(n > 3).lower() for n in range(1, 7)}
    versions = re.findall(r"^(s\d) +(\S+) +(?:leader|voter) ", after, re.MULTILINE)
    assert versions == [("s1", "1.1.0"), ("s2", "1.1.0"), ("s3", "1.1.0")]
    assert "Status: idle" in after


@soak_only()  # The guide's test replaces servers in the same way.
@pytest.mark.timeout(300)
def test_the_upgrade_demo_loses_no_write():
    done = subprocess.run(
        [sys.executable, ROOT / "demo" / "upgrade.py"],
        capture_output=True,
        text=True,
        check=False,
    )
    # The exit status also depends on the write pause, which a busy machine prolongs.
    assert "\nlost writes:         0\n" in done.stdout, (done.stdout, done.stderr)
    assert re.search(r"await-server-removal +voters: (new-\d\*? ?){3}\n", done.stdout)
    assert re.search(r"confirmed writes: +[1-9]\d\d", done.stdout)
