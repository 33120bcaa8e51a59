"""Upgrades and comparisons include the latest release."""

import re

from deployment.releases import PREVIOUS, ROOT


def test_the_table_ends_with_the_previous_version_of_the_changelog():
    changelog = (ROOT / "CHANGES.md").read_text(encoding="utf-8")
    _, previous, *_ = dict.fromkeys(re.findall(r"^## (\d+\.\d+)", changelog, re.M))

    assert previous == PREVIOUS, "add its commit to tests/deployment/releases.py"
